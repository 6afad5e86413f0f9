"""Weights for links that change by round. A round may be disconnected or empty: idle nodes keep their values."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import pairwise

import numpy as np

from topokit.errors import GraphError, located
from topokit.graphs.links import Edges
from topokit.graphs.messages import Messages
from topokit.matrix import MixingMatrix
from topokit.registry import WEIGHTS
from topokit.sizes import TRACE_NODES
from topokit.weights.given import matrix_of_edges

LOCAL = ("metropolis-hastings", "metropolis-boyd", "neighbour-mean", "push-sum")  # only an edge's ends set its weight
RULES = (*LOCAL, "max-degree", "max-degree-plus-one", "uniform", "balanced", "given")  # these need no connected graph
BATCH = 100  # the rounds that get their weights at once


def weighted_rounds(nodes: int, rounds: Sequence[Edges], rule: str, *, directed: bool) -> list[MixingMatrix]:
    """Apply a rule to the edges of each round.

    Examples
    --------
    >>> print(*weighted_rounds(3, [[(0, 1, None)]], "metropolis-hastings", directed=False)[0].fractions())
    1/2 1/2 1/2 1/2 1
    """
    if rule not in RULES:
        raise GraphError(f"{rule} weights need one fixed graph; for several rounds, use {', '.join(RULES)} or fmmc")
    TRACE_NODES.check(nodes * len(rounds))
    matrices: list[MixingMatrix] = []
    for first in range(0, len(rounds), BATCH):
        batch = rounds[first : first + BATCH]
        if rule in LOCAL and (together := _side_by_side(nodes, batch, rule, directed)):
            matrices += together
            continue
        for t, edges in enumerate(batch, first):
            with located(f"round {t}", GraphError):
                if rule == "given":
                    matrices.append(matrix_of_edges(nodes, edges, directed))
                else:
                    matrices.append(WEIGHTS[rule].build(_messages(nodes, edges, directed)))
    return matrices


def _side_by_side(nodes: int, rounds: Sequence[Edges], rule: str, directed: bool) -> list[MixingMatrix]:
    """Weight rounds as the disjoint parts of one graph, which saves the fixed cost of each small matrix.

    Return nothing if one round has no exact weights, so that the others can still get theirs.
    """
    shifted = [(t * nodes + u, t * nodes + v, None) for t, edges in enumerate(rounds) for u, v, _ in edges]
    W = WEIGHTS[rule].build(_messages(nodes * len(rounds), shifted, directed))
    if W.numerator is None or W.denominator is None:
        return []
    starts = np.searchsorted(W.target, nodes * np.arange(len(rounds) + 1))
    target, source = W.target % nodes, W.source % nodes
    target.flags.writeable = source.flags.writeable = False
    parts = (slice(start, end) for start, end in pairwise(starts))
    return [MixingMatrix(nodes, target[k], source[k], W.weight[k], W.numerator[k], W.denominator[k]) for k in parts]


def _messages(nodes: int, edges: Edges, directed: bool) -> Messages:
    """Return the messages of a round, without duplicates and self-loops."""
    pairs = {u * nodes + v for u, v, _ in edges if u != v}
    if not directed:
        pairs |= {v * nodes + u for u, v, _ in edges if u != v}
    source, target = np.divmod(np.array(sorted(pairs), dtype=np.int64), nodes)
    return Messages(nodes, target, source, directed)
