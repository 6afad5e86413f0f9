"""Simple rules for rounds on given links: matchings in turn or at random, with one weight for all links."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from topokit.graphs.adjacency import adjacency_of_edges, graph_of_edges, reachable_mask
from topokit.graphs.matchings import decompose_into_matchings
from topokit.learned.rounds.link_weights import mixing_matrix
from topokit.matrix import IntArray
from topokit.schedule import Schedule
from topokit.skew.steady import MAX_PERIOD_ROUNDS
from topokit.version import __version__

RANDOM_PAIRS_PERIOD = 60  # random pairs repeat after this many rounds, long after a deviation has decayed


def edge_colouring_links(nodes: int, edges: IntArray, peers: int) -> list[IntArray]:
    """Return the links of rounds that use the matchings of an edge colouring in turn, `peers` of them at a time.

    Examples
    --------
    >>> [links.tolist() for links in edge_colouring_links(3, np.array([[0, 1], [1, 2]]), peers=1)]
    [[[0, 1]], [[1, 2]]]
    """
    return links_of_matchings(decompose_into_matchings(graph_of_edges(nodes, edges)), peers)


def links_of_matchings(matchings: Sequence[IntArray], peers: int) -> list[IntArray]:
    """Return the links of rounds that use the matchings in turn, `peers` of them at a time."""
    return [np.concatenate(matchings[first : first + peers]) for first in range(0, len(matchings), peers)]


def random_round_links(nodes: int, edges: IntArray, peers: int, seed: int) -> list[IntArray]:
    """Return the links of random rounds. More are drawn until they connect the nodes, which takes longer at a hub."""
    rng = np.random.default_rng(seed)
    rounds: list[IntArray] = []
    while len(rounds) + RANDOM_PAIRS_PERIOD <= MAX_PERIOD_ROUNDS:
        rounds += [_random_round(nodes, edges, peers, rng) for _ in range(RANDOM_PAIRS_PERIOD)]
        if reachable_mask(adjacency_of_edges(nodes, np.concatenate(rounds)), 0).all():
            break
    return rounds


def _random_round(nodes: int, edges: IntArray, peers: int, rng: np.random.Generator) -> IntArray:
    """Take the links in random order, as long as both ends have fewer than `peers`."""
    free = [peers] * nodes
    links = []
    for u, v in rng.permutation(edges).tolist():
        if free[u] and free[v]:
            free[u] -= 1
            free[v] -= 1
            links.append((u, v))
    return np.array(links)


def schedule_with_common_weight(name: str, nodes: int, rounds: Sequence[IntArray], weight: float) -> Schedule:
    """Return the schedule in which every link of the rounds has the same weight."""
    matrices = [mixing_matrix(nodes, links, np.full(len(links), weight)) for links in rounds]
    return Schedule.cyclic(matrices, provenance={"topology": name, "topokit": __version__})
