"""Exact sequences from the literature, if a graph has their links. Other numberings of its nodes are not tried.

In this module, ``links[i, j]`` is 1 if node i can receive from node j, as in a mixing matrix.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence

import numpy as np
from scipy import sparse

from topokit.constructions.products import cliques_along_digit
from topokit.kinds.kind import means_within, round_of_parts
from topokit.matrix import IntArray, MixingMatrix
from topokit.matrix.factors import divisors

HOPS_NAME = "hops"
MATRIX_POWERS_NAME = "matrix-powers"
COLUMNS_PER_BATCH = 64  # this many columns of a product are in memory at a time
MAX_WALKS = 2**62  # the numbers of walks must fit into int64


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
