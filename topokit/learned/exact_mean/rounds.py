"""Rounds with exact fractions whose product is the mean: along a tree, on an even ring, and along factors."""

from __future__ import annotations

from collections.abc import Sequence

import networkx as nx
import numpy as np

from topokit.convergence.proofs.exact import LONG_PERIOD_ROUNDS
from topokit.kinds import Cyclic
from topokit.kinds.faults import find_property_violation
from topokit.learned.exact_mean.broadcast import Broadcast
from topokit.matrix import Graph, IntArray, MixingMatrix
from topokit.matrix.tree_mean import tree_mean_rounds
from topokit.schedule import Claims, Schedule
from topokit.version import __version__

TREE_MEAN_NAME = "tree-mean"
ALTERNATING_PAIRS_NAME = "alternating-pairs"
FACTOR_MEANS_NAME = "factor-means"
MERGED_GROUPS_NAME = "merged-groups"
MAX_VERIFIED_NODE_ROUNDS = 40_000  # rounds times nodes; multiplying so many in exact arithmetic takes seconds


def tree_mean_schedule(nodes: int, broadcast: Broadcast) -> Schedule:
    """Gather the mean at the roots of a broadcast by running it backwards, and then broadcast it.

    On the way to the roots, each node holds the mean of the nodes that it has heard from, and its message is weighted
    by their number. The rounds are row-stochastic: only a whole period preserves the mean.

    Examples
    --------
    >>> schedule = tree_mean_schedule(3, Broadcast((0, 1), [{2: 1}]))
    >>> (schedule.round(2) @ (schedule.round(1) @ (schedule.round(0) @ [0, 3, 9]))).round(9).tolist()
    [4.0, 4.0, 4.0]
    """
    rounds = tree_mean_rounds(nodes, broadcast.roots, broadcast.senders, broadcast.gather)
    return exact_schedule(TREE_MEAN_NAME, rounds)


def is_even_ring(graph: Graph) -> bool:
    """Return whether a connected graph is a ring with an even number of nodes."""
    return len(graph) % 2 == 0 and all(degree == 2 for _, degree in graph.degree)


def alternating_pairs_schedule(ring: Graph) -> Schedule:
    """Average a ring of 2k nodes in k symmetric rounds, in which each node alternates between its two neighbours.

    The neighbour's weight is 1/2, 2/3, ..., (k - 1)/k, and finally 1/2.

    Examples
    --------
    >>> schedule = alternating_pairs_schedule(nx.cycle_graph(6))
    >>> schedule.period, schedule.claims.exact_averaging
    (3, True)
    """
    nodes = len(ring)
    order = np.array([node for node, _ in nx.find_cycle(ring, 0)])
    weights = [(t, t + 1) for t in range(1, nodes // 2)]
    weights.append((1, 2))
    rounds = []
    for t, (numerator, denominator) in enumerate(weights):
        own = np.roll(order, t % 2)
        partner = own.reshape(-1, 2)[:, ::-1].ravel()
        numerators = np.repeat([denominator - numerator, numerator], nodes)
        target = np.tile(own, 2)
        source = np.concatenate([own, partner])
        rounds.append(MixingMatrix.from_quotients(nodes, target, source, numerators, denominator))
    return exact_schedule(ALTERNATING_PAIRS_NAME, rounds)


def factor_means_schedule(node_at: IntArray, factors: Sequence[Schedule]) -> Schedule:
    """Average a Cartesian product along each axis of `node_at` in turn, with the exact rounds of that axis' factor.

    Examples
    --------
    >>> ring = alternating_pairs_schedule(nx.cycle_graph(6))
    >>> torus = factor_means_schedule(np.arange(36).reshape(6, 6), [ring, ring])
    >>> torus.period, torus.claims.exact_averaging
    (6, True)
    """
    rounds = []
    for axis, factor in enumerate(factors):
        copies = np.moveaxis(node_at, axis, -1).reshape(-1, factor.nodes)  # each row is a copy of the factor
        for W in factor.rounds:
            assert W.numerator is not None
            assert W.denominator is not None
            target = copies[:, W.target].ravel()
            source = copies[:, W.source].ravel()
            numerators = np.tile(W.numerator, len(copies))
            denominators = np.tile(W.denominator, len(copies))
            rounds.append(MixingMatrix.from_quotients(node_at.size, target, source, numerators, denominators))
    return exact_schedule(FACTOR_MEANS_NAME, rounds)


def exact_schedule(name: str, rounds: Sequence[MixingMatrix]) -> Schedule:
    """Return the schedule of rounds that are exact by construction. If that is quick, their product is checked."""
    provenance = {"topology": name, "topokit": __version__}
    is_doubly_stochastic = find_property_violation(rounds, "doubly_stochastic") is None
    rule = Cyclic(rounds, mixing="doubly-stochastic" if is_doubly_stochastic else "row-stochastic")
    if len(rounds) <= LONG_PERIOD_ROUNDS and len(rounds) * rule.nodes <= MAX_VERIFIED_NODE_ROUNDS:
        checked = Schedule.of(rule, provenance=provenance)
        if checked.claims.exact_averaging is not None:  # otherwise, the check has reached its limit on the work
            return checked
    claims = Claims(
        symmetric=find_property_violation(rounds, "symmetric") is None,
        doubly_stochastic=is_doubly_stochastic,
        nonnegative=True,
        period=len(rounds),
        exact_averaging=True,
        period_contraction=0.0,
    )
    return Schedule(rule, provenance, claims, unchecked=("exact_averaging", "period_contraction"))
