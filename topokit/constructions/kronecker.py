"""Rounds that are Kronecker products: parallel copies of a round, and the rounds of hyper-cuboids."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from math import prod

import numpy as np

from topokit.kinds.kind import means_within, round_of_parts
from topokit.matrix import IntArray, MixingMatrix


def kronecker_with_identities(outer: int, W: MixingMatrix, inner: int) -> MixingMatrix:
    """Return I_outer (x) W (x) I_inner, which runs copies of a round in parallel. Exact weights stay exact."""
    node_ids = np.arange(outer * W.nodes * inner).reshape(outer, W.nodes, inner)
    if W.filter is not None and outer == 1:
        return MixingMatrix.from_filter(node_ids.size, replace(W.filter, shift=W.filter.shift * inner))
    entry_of_original = np.tile(np.arange(W.nonzeros).repeat(inner), outer)
    target = node_ids[:, W.target].ravel()
    source = node_ids[:, W.source].ravel()
    return W.between(node_ids.size, target, source, entry_of_original)


def cliques_along_digit(size: int, side: int, stride: int) -> IntArray:
    """Group the numbers 0 to `size` - 1 that differ only in one mixed-radix digit, with one group per row.

    The digit has the radix `side` and the place value `stride`.
    """
    return np.arange(size).reshape(-1, side, stride).swapaxes(1, 2).reshape(-1, side)


def hyper_cuboid_rounds(sides: Sequence[int], stride: int = 1) -> tuple[MixingMatrix, ...]:
    """Build the rounds of a hyper-cuboid with the given sides, starting with the lowest digit.

    With `stride` above 1, that many interleaved copies run in parallel: node i belongs to copy ``i % stride``.
    """
    nodes = stride * prod(sides)
    rounds = []
    for t, side in enumerate(sides):
        groups = cliques_along_digit(nodes, side, stride * prod(sides[:t]))
        rounds.append(round_of_parts(nodes, means_within(groups)))
    return tuple(rounds)
