"""Rounds that gather the mean at the roots of a tree, and send it back to all nodes."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping, Sequence

import numpy as np

from topokit.matrix import MixingMatrix


def tree_mean_rounds(
    nodes: int,
    roots: Sequence[int],
    broadcast: Sequence[Mapping[int, int]],
    gather: Sequence[Mapping[int, int]] | None = None,
) -> list[MixingMatrix]:
    """Return row-stochastic rounds with exact fractions, whose product is the mean.

    The `roots` must all be linked. For each round from them, `broadcast` has the sender of each node that it reaches.
    The mean is gathered by running it backwards, or else `gather`, which is a broadcast against the links' direction.

    Examples
    --------
    >>> [W.to_dense().tolist() for W in tree_mean_rounds(2, [0], [{1: 0}])]
    [[[0.5, 0.5], [0.0, 1.0]], [[1.0, 0.0], [1.0, 0.0]]]
    """
    sizes = [1] * nodes  # the number of initial values in each node's mean
    rounds = []
    for senders in reversed(broadcast if gather is None else gather):
        children = defaultdict(list)
        for child, parent in senders.items():
            children[parent].append(child)
        rounds.append(weighted_mean_round({parent: [parent, *own] for parent, own in children.items()}, sizes))
        for child, parent in senders.items():
            sizes[parent] += sizes[child]
    if len(roots) > 1:
        rounds.append(weighted_mean_round(dict.fromkeys(roots, roots), sizes))
    for senders in broadcast:
        copies = {child: [parent] for child, parent in senders.items()}
        rounds.append(weighted_mean_round(copies, sizes))
    return rounds


def weighted_mean_round(sources: Mapping[int, Sequence[int]], sizes: Sequence[int]) -> MixingMatrix:
    """Return the round in which some nodes take the mean of their sources, weighted by size. The others are idle."""
    entries = []
    for target, group in sources.items():
        total = sum(sizes[source] for source in group)
        entries += [(target, source, sizes[source], total) for source in group]
    idle = np.delete(np.arange(len(sizes)), list(sources))
    ones = np.ones_like(idle)
    columns = np.hstack([np.transpose(entries), [idle, idle, ones, ones]])
    return MixingMatrix.from_quotients(len(sizes), *columns)
