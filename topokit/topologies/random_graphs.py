"""Static graphs drawn at random, once: the file keeps the graph, the seed tells how to draw it again.

Each is drawn until it is connected, a bounded number of times. Up to 10,000 nodes, random regular and Erdos-Renyi
graphs are those that networkx draws from the seed; beyond, they are drawn as arrays of edges. A seed may also be a
`numpy.random.Generator`, whose streams can differ between versions of NumPy.
"""

from __future__ import annotations

from collections.abc import Callable
from math import log, pi, sqrt
from typing import Any

import networkx as nx
import numpy as np

from topokit.errors import GraphError, InputError
from topokit.graphs.adjacency import adjacency_of_edges, reached_from, sorted_edges
from topokit.matrix import IntArray
from topokit.registry import Promise, graph_topology
from topokit.topologies.common import complete_edges, edges_of

MAX_DRAWS = 200  # of a random graph, until one is connected
NETWORKX_NODES = 10_000  # up to which graphs are those that networkx draws from a seed: it takes minutes for a million

Seed = int | np.random.Generator


def regular_edges(nodes: int, degree: int, rng: np.random.Generator) -> IntArray:
    """Draw the sorted edges of a simple regular graph, of a degree up to n/4; it need not be connected.

    The configuration model joins random pairs of `degree` stubs a node. Pairs that are loops, or there already, are
    then broken up together with as many others, and their stubs joined anew, until no such pair is left.
    """
    edges = sorted_edges(nodes, *(rng.permutation(nodes * degree) // degree).reshape(2, -1))
    while True:
        faulty = edges[:, 0] == edges[:, 1]
        faulty[1:] |= (edges[1:] == edges[:-1]).all(axis=1)
        if not faulty.any():
            return edges
        faulty[rng.integers(len(edges), size=faulty.sum())] = True
        edges[faulty] = rng.permutation(edges[faulty].ravel()).reshape(-1, 2)
        edges = sorted_edges(nodes, edges[:, 0], edges[:, 1])


def binomial_edges(nodes: int, probability: float, rng: np.random.Generator) -> IntArray:
    """Draw every pair of nodes as an edge with the same probability below 1, in time of the number of edges.

    The number of pairs from one edge to the next, in the order (0, 1), (0, 2), (1, 2), (0, 3), ..., is geometric
    (Batagelj, Brandes 2005).
    """
    pairs = nodes * (nodes - 1) // 2
    expected = pairs * probability
    parts, last = [], -1
    while last < pairs:
        steps = rng.geometric(probability, int(expected + 4 * sqrt(expected)) + 16)
        # A step beyond all pairs ends the list; as it is, it could be too large to add up.
        parts.append(last + np.cumsum(np.minimum(steps, pairs + 1)))
        last = int(parts[-1][-1])
    chosen = np.concatenate(parts)
    chosen = chosen[: np.searchsorted(chosen, pairs)]
    # Pair number v (v - 1)/2 + u is (u, v) with u < v; the root is off by rounding at most.
    larger = ((1 + np.sqrt(1 + 8 * chosen.astype(np.float64))) / 2).astype(np.int64)
    larger -= larger * (larger - 1) // 2 > chosen
    larger += larger * (larger + 1) // 2 <= chosen
    return np.stack((chosen - larger * (larger - 1) // 2, larger), axis=1)


def geometric_edges(nodes: int, radius: float, rng: np.random.Generator) -> IntArray:
    """Place nodes in the unit square at random and join those at most `radius` apart."""
    from scipy.spatial import cKDTree

    near = cKDTree(rng.random((nodes, 2))).query_pairs(radius, output_type="ndarray").astype(np.int64)
    return sorted_edges(nodes, near[:, 0], near[:, 1])


def _first_connected(
    draw: Callable[[np.random.Generator], IntArray], seed: Seed, nodes: int, what: str, remedy: str
) -> IntArray:
    rng = np.random.default_rng(seed)
    for _ in range(MAX_DRAWS):
        edges = draw(rng)
        if reached_from(adjacency_of_edges(nodes, edges), 0).all():
            return edges
    raise GraphError(f"none of {MAX_DRAWS} random graphs of {nodes} nodes with {what} was connected{remedy}")


def _no_regular(nodes: int, degree: int = 4, **_: Any) -> str | None:
    if nodes <= degree:
        return f"of degree {degree} needs more than {degree} nodes"
    if nodes * degree % 2:
        return f"of odd degree {degree} needs an even number of nodes"
    return "of degree 1 is connected for 2 nodes only" if degree == 1 and nodes > 2 else None


@graph_topology(
    "random-regular",
    summary="a connected graph drawn at random among those in which every node has the same degree",
    source="Kim, Vu 2003 (generator); Friedman 2008 (its gap is near the best a regular graph can have)",
    obstacle=_no_regular,
    weights="uniform",
    sizes="n > degree, n degree even",
    degree="degree",
    exact="n = degree + 1",
    promise=lambda nodes, degree=4, **_: Promise(degree=degree, exact=degree == nodes - 1),
    least={"degree": 1},
)
def random_regular_graph(nodes: int, degree: int = 4, seed: Seed = 0) -> IntArray:
    """Draw a random regular graph, again until it is connected.

    Parameters
    ----------
    degree : int, default 4
        Number of neighbours of every node.

    Examples
    --------
    >>> set(dict(random_regular_graph(10, degree=3).degree).values())
    {3}
    """

    def draw(rng: np.random.Generator) -> IntArray:
        if nodes <= NETWORKX_NODES or 4 * degree > nodes:
            return edges_of(nx.random_regular_graph(degree, nodes, seed=rng))
        if degree == 2:  # the connected ones are the rings through all nodes
            ring = rng.permutation(nodes)
            return sorted_edges(nodes, ring, np.roll(ring, 1))
        return regular_edges(nodes, degree, rng)

    remedy = ": graphs of degree 3 or more are nearly always connected; for degree 2, use the topology ring"
    return _first_connected(draw, seed, nodes, f"degree {degree}", remedy)


def _no_erdos_renyi(nodes: int, probability: float | None = None, **_: Any) -> str | None:
    if probability is not None and not 0 < probability <= 1:
        raise InputError(f"probability must be above 0 and at most 1, got {probability}")
    return None if nodes >= 2 else "needs at least 2 nodes"


def _connected_binomial(nodes: int, p: float, seed: Seed) -> IntArray:
    def draw(rng: np.random.Generator) -> IntArray:
        if p == 1:
            return complete_edges(nodes)
        if nodes <= NETWORKX_NODES:
            return edges_of(nx.fast_gnp_random_graph(nodes, p, seed=rng))
        return binomial_edges(nodes, p, rng)

    remedy = f"; above ln(n)/n = {log(nodes) / nodes:.4g} most graphs are connected"
    return _first_connected(draw, seed, nodes, f"edge probability {p:.4g}", remedy)


def _erdos_renyi_promise(nodes: int, probability: float | None = None, **_: Any) -> Promise:
    mean = 2 * log(nodes) if probability is None else probability * nodes
    return Promise(nodes - 1, exact=probability == 1 or nodes == 2 or None, mean_degree=mean)


@graph_topology(
    "erdos-renyi",
    summary="every pair of nodes is an edge with the same probability, drawn until connected",
    source="Gilbert 1959; Erdos, Renyi 1959",
    obstacle=_no_erdos_renyi,
    degree="about (n - 1) probability",
    exact="n = 2",
    promise=_erdos_renyi_promise,
)
def erdos_renyi_graph(nodes: int, probability: float | None = None, seed: Seed = 0) -> IntArray:
    """Draw an Erdos-Renyi graph G(n, p), again until it is connected.

    Parameters
    ----------
    probability : float, optional
        Probability of each edge. Default: min(1, 2 ln(n)/n), twice the threshold of connectivity.

    Examples
    --------
    >>> nx.is_connected(erdos_renyi_graph(20, seed=1))
    True
    """
    default = min(1.0, 2 * log(nodes) / nodes)
    return _connected_binomial(nodes, default if probability is None else probability, seed)


@graph_topology(
    "half-random",
    summary="every pair of nodes is an edge with probability 1/2, drawn until connected: dense, and mixes fast",
    source="Ying, Yuan, Chen, Hu, Pan, Yin 2021 (arXiv 2110.13363)",
    degree="about n/2",
    exact="n = 2",
    promise=lambda nodes, **_: Promise(degree=nodes - 1, exact=nodes == 2 or None, mean_degree=nodes / 2),
    ranked=False,
)
def half_random_graph(nodes: int, seed: Seed = 0) -> IntArray:
    """Draw a graph in which half of all pairs exchange, again until it is connected.

    The topology ``erdos-renyi`` with probability 1/2, under the name that comparisons of topologies give it.

    Examples
    --------
    >>> 300 < half_random_graph(40).number_of_edges() < 480
    True
    """
    return _connected_binomial(nodes, 0.5, seed)


def _no_geometric(nodes: int, radius: float | None = None, **_: Any) -> str | None:
    if radius is not None and not radius > 0:
        raise InputError(f"radius must be above 0, got {radius}")
    return None if nodes >= 2 else "needs at least 2 nodes"


def _geometric_promise(nodes: int, radius: float | None = None, **_: Any) -> Promise:
    everyone = radius is not None and radius > sqrt(2)  # the diagonal of the square
    mean = 2 * log(nodes) if radius is None else nodes * min(1, pi * min(radius, 1) ** 2)
    return Promise(degree=nodes - 1, exact=True if everyone or nodes == 2 else None, mean_degree=mean)


@graph_topology(
    "random-geometric",
    summary="nodes at random positions in a square exchange with nearby nodes; redrawn until connected",
    source="Gupta, Kumar 1998 (radius); Boyd, Ghosh, Prabhakar, Shah 2006 (gossip on it)",
    obstacle=_no_geometric,
    degree="about 2 ln n",
    exact="n = 2",
    promise=_geometric_promise,
    ranked=False,
)
def random_geometric_graph(nodes: int, radius: float | None = None, seed: Seed = 0) -> IntArray:
    """Draw a random geometric graph, the usual model of a wireless network, again until it is connected.

    Nodes are placed in the unit square independently and uniformly; those at most `radius` apart are neighbours.

    Parameters
    ----------
    radius : float, optional
        Distance up to which nodes are neighbours. Default: sqrt(2 ln(n)/(pi n)), at which a node far from the border
        has 2 ln n neighbours on average: twice the threshold of connectivity.

    Examples
    --------
    >>> nx.is_connected(random_geometric_graph(50, seed=1))
    True
    """
    r = sqrt(2 * log(nodes) / (pi * nodes)) if radius is None else radius
    threshold = sqrt(log(nodes) / (pi * nodes))
    remedy = f"; well above sqrt(ln(n)/(pi n)) = {threshold:.4g} most graphs are connected"
    return _first_connected(lambda rng: geometric_edges(nodes, r, rng), seed, nodes, f"radius {r:.4g}", remedy)
