"""Named graphs: hard cases (bottlenecks, trees), and graphs used in published experiments."""

from __future__ import annotations

from collections.abc import Callable

import networkx as nx
import numpy as np

from topokit.errors import count
from topokit.matrix import IntArray
from topokit.registry import Promise, graph_topology
from topokit.topologies.common import complete_edges, max_tree_degree, path_edges, sorted_edges_of

MIN_CLIQUE_SIZE = 3  # with cliques of only two nodes, the graph would be a path


def _cliques_and_path_promise(nodes: int, size: int, cliques: int) -> Promise:
    """Return the guarantees of a graph that consists of a path and cliques of `size` nodes."""
    return Promise(degree=size, exact=False, mean_degree=2 + cliques * size**2 / nodes)


def _make_fixed_size_check(size: int) -> Callable[[int], str | None]:
    """Return the size check of a graph that exists for one number of nodes only."""

    def obstacle(nodes: int) -> str | None:
        if nodes != size:
            return f"has {size} nodes"
        return None

    return obstacle


@graph_topology(
    "petersen",
    summary="the Petersen graph: 10 nodes of degree 3, any two at most 2 steps apart",
    source="Petersen 1898",
    obstacle=_make_fixed_size_check(10),
    weights="uniform",
    sizes="n = 10",
    degree="3",
    exact="never",
    promise=lambda nodes: Promise(degree=3, exact=False),
    instead=("random-regular",),
    ranked=False,
)
def petersen_graph(nodes: int = 10) -> IntArray:
    """Build the Petersen graph: the ring 0 ... 4, the star 5, 7, 9, 6, 8, and the spokes i - (i + 5).

    With uniform weights 1/4 the spectral gap is 1/2.

    Examples
    --------
    >>> sorted(petersen_graph()[0])
    [1, 4, 5]
    """
    return sorted_edges_of(nx.petersen_graph())


def _barbell_size_error(nodes: int, path: int = 0) -> str | None:
    min_nodes = 2 * MIN_CLIQUE_SIZE + path
    if nodes >= min_nodes and (nodes - path) % 2 == 0:
        return None
    parity = "odd" if path % 2 else "even"
    requirement = f"needs an {parity} number of nodes, at least {min_nodes}"
    if path:
        return f"with {count(path, 'node')} between its cliques {requirement}"
    return requirement


@graph_topology(
    "barbell",
    summary="two cliques joined by an edge, or by a path: the bottleneck that slows gossip most",
    source="folklore",
    obstacle=_barbell_size_error,
    sizes="n - path even, >= 6",
    degree="(n - path)/2",
    exact="never",
    promise=lambda nodes, path=0: _cliques_and_path_promise(nodes, (nodes - path) // 2, cliques=2),
    instead=("lollipop",),
    least={"path": 0},
    ranked=False,
)
def barbell_graph(nodes: int, path: int = 0) -> IntArray:
    """Build two cliques of (n - path)/2 nodes, joined by an edge or a path.

    Parameters
    ----------
    path : int, default 0
        Number of nodes of a path between the cliques; 0 joins them by an edge.

    Examples
    --------
    >>> graph = barbell_graph(6)
    >>> sorted(graph[2]), sorted(graph[3])
    ([0, 1, 3], [2, 4, 5])
    """
    size = (nodes - path) // 2
    clique = complete_edges(size)
    return np.concatenate((clique, path_edges(size - 1, size + path), clique + size + path))


def _lollipop_clique_size(nodes: int, clique: int | None) -> int:
    if clique is None:
        return (2 * nodes + 1) // 3
    return clique


def _lollipop_size_error(nodes: int, clique: int | None = None) -> str | None:
    if clique is None:
        if nodes <= MIN_CLIQUE_SIZE:
            return f"needs more than {MIN_CLIQUE_SIZE} nodes"
    elif nodes <= clique:
        return f"with a clique of {clique} needs more than {clique} nodes"
    return None


@graph_topology(
    "lollipop",
    summary="a clique with a path hanging from it: the graph on which random walks are slowest",
    source="Brightwell, Winkler 1990",
    obstacle=_lollipop_size_error,
    sizes="n >= 4, n > clique",
    degree="clique",
    exact="never",
    promise=lambda nodes, clique=None: _cliques_and_path_promise(
        nodes, _lollipop_clique_size(nodes, clique), cliques=1
    ),
    least={"clique": MIN_CLIQUE_SIZE},
    ranked=False,
)
def lollipop_graph(nodes: int, clique: int | None = None) -> IntArray:
    """Build a clique of the first nodes, with the remaining nodes on a path that starts at the clique's last node.

    Parameters
    ----------
    clique : int, optional
        Number of nodes of the clique, at least 3 and less than `nodes`. Default: floor((2n + 1)/3), from which a
        random walk takes longest to reach the end of the path.

    Examples
    --------
    >>> graph = lollipop_graph(6)
    >>> sorted(graph[3]), sorted(graph[5])
    ([0, 1, 2, 4], [4])
    """
    size = _lollipop_clique_size(nodes, clique)
    return np.concatenate((complete_edges(size), path_edges(size - 1, nodes - 1)))


@graph_topology(
    "tree",
    summary="a complete tree: node i exchanges with its parent (i - 1) // arity and with its children",
    source="folklore",
    degree="arity + 1",
    exact="n = 2",
    promise=lambda nodes, arity=2: Promise(degree=max_tree_degree(nodes, arity), exact=nodes == 2, mean_degree=2),
    least={"arity": 1},
    ranked=False,
)
def tree_graph(nodes: int, arity: int = 2) -> IntArray:
    """Build the complete tree, filled level by level: node i > 0 has the parent (i - 1) // arity.

    Parameters
    ----------
    arity : int, default 2
        Number of children of every node, as long as there are nodes left; 1 is a path.

    Examples
    --------
    >>> sorted(tree_graph(7)[1])
    [0, 3, 4]
    """
    child = np.arange(1, nodes)
    return np.stack(((child - 1) // arity, child), axis=1)


@graph_topology(
    "davis-women",
    summary="18 women and the 14 events they attended: a small bipartite social network",
    source="Davis, Gardner, Gardner 1941; gossip on it: Vogels, Karimireddy, Jaggi 2020 (arXiv 2008.01425)",
    obstacle=_make_fixed_size_check(32),
    sizes="n = 32",
    degree="14",
    exact="never",
    promise=lambda nodes: Promise(degree=14, exact=False),
    ranked=False,
)
def davis_women_graph(nodes: int = 32) -> IntArray:
    """Build the social network of Davis's southern women: 0 to 17 are the women, 18 to 31 the events.

    The order is that of ``networkx.davis_southern_women_graph``. The events are numbered as in the study.

    Examples
    --------
    >>> davis_women_graph().number_of_edges()
    89
    """
    return sorted_edges_of(nx.convert_node_labels_to_integers(nx.davis_southern_women_graph()))


@graph_topology(
    "karate-club",
    summary="34 members of a karate club and their friendships: a small social network with two factions",
    source="Zachary 1977",
    obstacle=_make_fixed_size_check(34),
    sizes="n = 34",
    degree="17",
    exact="never",
    promise=lambda nodes: Promise(degree=17, exact=False),
    ranked=False,
)
def karate_club_graph(nodes: int = 34) -> IntArray:
    """Build the friendship graph of Zachary's karate club, without edge weights.

    Examples
    --------
    >>> karate_club_graph().number_of_edges()
    78
    """
    return sorted_edges_of(nx.karate_club_graph())
