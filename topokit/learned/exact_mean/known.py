"""Known constructions of rounds with exact fractions whose product is the mean.

The rounds along a tree, on an even ring and along factors are built for a graph. The other sequences from the
literature are used if a graph has their links; other numberings of its nodes are not tried.

In this module, ``links[i, j]`` is 1 if node i can receive from node j, as in a mixing matrix.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence

import networkx as nx
import numpy as np
from scipy import sparse

from topokit.constructions.kronecker import cliques_along_digit
from topokit.convergence.proofs.exact import LONG_PERIOD_ROUNDS
from topokit.kinds import Cyclic
from topokit.kinds.faults import find_property_violation
from topokit.kinds.kind import means_within, round_of_parts
from topokit.learned.exact_mean.broadcast import Broadcast
from topokit.matrix import Graph, IntArray, MixingMatrix
from topokit.matrix.factors import divisors
from topokit.matrix.tree_mean import tree_mean_rounds
from topokit.schedule import Claims, Schedule
from topokit.version import __version__

TREE_MEAN_NAME = "tree-mean"
ALTERNATING_PAIRS_NAME = "alternating-pairs"
FACTOR_MEANS_NAME = "factor-means"
MERGED_GROUPS_NAME = "merged-groups"
MAX_VERIFIED_NODE_ROUNDS = 40_000  # rounds times nodes; multiplying so many in exact arithmetic takes seconds

HOPS_NAME = "hops"
MATRIX_POWERS_NAME = "matrix-powers"
COLUMNS_PER_BATCH = 64  # this many columns of a product are in memory at a time
MAX_WALKS = 2**62  # the numbers of walks must fit into int64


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


def uses_only_links(rounds: Sequence[MixingMatrix], links: sparse.csr_array) -> bool:
    """Return whether all messages of the rounds have a link."""
    return all(_has_links(links, W.target, W.source) for W in rounds)


def _has_links(links: sparse.csr_array, target: IntArray, source: IntArray) -> bool:
    return bool(np.all((links[target, source] != 0) | (target == source)))


def find_hops(links: sparse.csr_array, peers: int, *, symmetric: bool = False) -> list[MixingMatrix] | None:
    """Return the fewest rounds that each average over one digit of the nodes' numbers, in any mixed base.

    For the digit with the place value s and the base b, each node takes the mean of b nodes whose distances are
    0, s, ..., (b - 1) s modulo b s. Either all nodes use the same distances, as in the one-peer exponential graph (Ying
    et al. 2021), or the nodes that differ only in this digit form a clique, as in a hyper-cuboid.

    Examples
    --------
    >>> links = sparse.csr_array(sum(np.roll(np.eye(6), hop, axis=1) for hop in (1, 2, 4)))
    >>> [W.source[W.target == 0].tolist() for W in find_hops(links, peers=2)]
    [[0, 1], [0, 2, 4]]
    """
    nodes = links.shape[0]
    target, source = links.nonzero()
    common_hops = np.flatnonzero(np.bincount((source - target) % nodes) == nodes)
    max_base = 1 + min(peers, int(np.diff(links.indptr).min()))
    shortest: dict[int, list[MixingMatrix]] = {1: []}  # the rounds for all digits below each place value
    for place in [1, *divisors(nodes)]:
        if place not in shortest:
            continue
        for base in divisors(nodes // place):
            rival = shortest.get(place * base)
            if base > max_base or (rival is not None and len(rival) <= len(shortest[place]) + 1):
                continue
            W = _clique_round(links, place, base)
            if W is None:
                W = _hop_round(nodes, common_hops, place, base, symmetric)
            if W is not None:
                shortest[place * base] = [*shortest[place], W]
    return shortest.get(nodes)


def _clique_round(links: sparse.csr_array, place: int, base: int) -> MixingMatrix | None:
    nodes = links.shape[0]
    cliques = cliques_along_digit(nodes, base, place)
    if not _has_links(links, cliques.repeat(base, axis=1).ravel(), np.tile(cliques, base).ravel()):
        return None
    return round_of_parts(nodes, means_within(cliques))


def _hop_round(nodes: int, common_hops: IntArray, place: int, base: int, symmetric: bool) -> MixingMatrix | None:
    multiples = common_hops[common_hops % place == 0].tolist()
    hop_by_digit = {0: 0}
    for hop in sorted(multiples, key=lambda hop: min(hop, nodes - hop)):  # this order pairs each hop with its reverse
        hop_by_digit.setdefault(hop // place % base, hop)
    hops = np.array(list(hop_by_digit.values()))
    if hops.size < base or (symmetric and set(hops) != set(-hops % nodes)):
        return None
    target = np.arange(nodes).repeat(base)
    source = (target + np.tile(hops, nodes)) % nodes
    return MixingMatrix.from_quotients(nodes, target, source, 1, base)


def find_matrix_powers(links: sparse.csr_array, peers: int, max_rounds: int) -> list[MixingMatrix] | None:
    """Return the fewest repetitions of a matrix with equal weights that give the mean.

    A de Bruijn graph has one walk of k steps between any two nodes, so the k-th power of its matrix is the mean. A
    Kautz graph has one of k - 1 or k steps, so the last round also includes each node's own value.

    Examples
    --------
    >>> links = sparse.csr_array([[0, 1, 0, 0], [0, 0, 1, 1], [1, 1, 0, 0], [0, 0, 1, 0]])
    >>> len(find_matrix_powers(links, peers=2, max_rounds=5))
    2
    """
    shortest = None
    for graph in _regular_subgraphs(links, peers):
        rounds = _powers_that_give_the_mean(graph, max_rounds)
        if rounds is not None:
            shortest = rounds
            max_rounds = len(rounds) - 1
    return shortest


def _regular_subgraphs(links: sparse.csr_array, peers: int) -> Iterator[sparse.csr_array]:
    """Yield the graph with the self-loops that make it regular, and the de Bruijn and Kautz graphs that it contains."""
    nodes = links.shape[0]
    degrees = np.diff(links.indptr)
    if degrees.max() <= peers and np.array_equal(degrees, links.sum(axis=0)):
        loops = sparse.diags_array(degrees.max() - degrees, dtype=np.int64)
        yield sparse.csr_array(links + loops, dtype=np.int64)
    for base in range(2, min(peers, int(degrees.min()) + 1) + 1):
        if base ** nodes.bit_length() * (base + 1) % nodes:  # no number of walks is a multiple of n
            continue
        node = np.arange(nodes).repeat(base)
        de_bruijn = np.arange(nodes * base) % nodes
        kautz = nodes - 1 - de_bruijn
        for target, source in ((node, de_bruijn), (de_bruijn, node), (node, kautz), (kautz, node)):
            if _has_links(links, target, source):
                yield sparse.csr_array((np.ones_like(node), (target, source)))


def _powers_that_give_the_mean(graph: sparse.csr_array, max_rounds: int) -> list[MixingMatrix] | None:
    nodes = graph.shape[0]
    degree = int(graph.sum()) // nodes
    with_own_value = sparse.csr_array(graph + sparse.eye_array(nodes, dtype=np.int64))
    walks = np.eye(nodes, 1, dtype=np.int64)  # those from node 0, which rule out most graphs
    for repeats in range(max_rounds):
        if degree**repeats * (degree + 1) > MAX_WALKS:
            break
        for last in (graph, with_own_value):
            if not np.ptp(last @ walks) and _has_constant_product([graph] * repeats + [last]):
                return [_with_equal_weights(graph)] * repeats + [_with_equal_weights(last)]
        walks = graph @ walks
    return None


def _has_constant_product(graphs: Sequence[sparse.csr_array]) -> bool:
    nodes = graphs[0].shape[0]
    for first in range(0, nodes, COLUMNS_PER_BATCH):
        walks = np.eye(nodes, min(COLUMNS_PER_BATCH, nodes - first), -first, dtype=np.int64)
        for graph in graphs:
            walks = graph @ walks
        if np.ptp(walks):
            return False
    return True


def _with_equal_weights(graph: sparse.csr_array) -> MixingMatrix:
    nodes = graph.shape[0]
    entries = graph.tocoo()
    return MixingMatrix.from_quotients(nodes, entries.row, entries.col, entries.data, int(graph.sum()) // nodes)
