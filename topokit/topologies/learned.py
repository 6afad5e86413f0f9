"""The name ``learned``: the graph that the search of `topokit.learned` finds within a limit."""

from __future__ import annotations

from functools import lru_cache, partial
from typing import TYPE_CHECKING, Any

import numpy as np

from topokit.errors import InputError
from topokit.graphs.adjacency import graph_of_edges
from topokit.matrix import Graph
from topokit.registry import Promise, topology

if TYPE_CHECKING:
    from topokit.learned import LearnedGraph

LEARNED = "learned"
DEFAULT_DEGREE = 4
MAX_FULL_SEARCH_NODES = 32  # on more nodes, all restarts of ``--learn`` take too long for a name in any command
SHORT_SEARCH_NOTE = (
    f"above {MAX_FULL_SEARCH_NODES} nodes, the name learned runs only the first search; `topokit design --learn` "
    "searches longer, and may find a larger gap"
)


def degree_limit(degree: int | None, edges: int | None) -> int | None:
    """Return the limit on each node's neighbours that the parameters stand for, or None if they limit the edges."""
    if degree is not None and edges is not None:
        raise InputError("a learned graph needs exactly one limit, as in learned:degree=3 or learned:edges=44")
    if edges is not None:
        return None
    return DEFAULT_DEGREE if degree is None else degree


def default_restart_count(nodes: int) -> int:
    """Return the number of restarts that the topology ``learned`` runs by default."""
    from topokit.learned.graphs import default_num_restarts

    if nodes > MAX_FULL_SEARCH_NODES:
        return 1
    return default_num_restarts(nodes)


def short_search_notes(result: LearnedGraph) -> list[str]:
    """Return a note if ``--learn`` runs more searches than ``learned`` did, and so could find a better graph."""
    from topokit.learned.graphs import default_num_restarts

    nodes = result.limits.nodes
    is_shorter = default_restart_count(nodes) < default_num_restarts(nodes)
    if is_shorter and result.stopped == "end":
        return [SHORT_SEARCH_NOTE]
    return []


def _learned_size_error(nodes: int, degree: int | None = None, edges: int | None = None, **_: Any) -> str | None:
    if nodes < 2:
        return "needs at least 2 nodes"
    if degree_limit(degree, edges) == 1 and nodes > 2:
        return "with degree 1 can connect only 2 nodes"
    if edges is not None and nodes > edges + 1:
        return f"with {edges} edges can connect at most {edges + 1} nodes"
    return None


def _learned_promise(nodes: int, degree: int | None = None, edges: int | None = None, **_: Any) -> Promise:
    limit = degree_limit(degree, edges)
    if limit is not None:
        return Promise(min(limit, nodes - 1))
    assert edges is not None
    return Promise(min(edges, nodes - 1), mean_degree=min(2 * edges / nodes, nodes - 1))


def _search_graph(
    nodes: int, degree: int | None, edges: int | None, searches: int | None, seed: int, *, for_fmmc: bool
) -> Graph:
    if isinstance(seed, np.random.Generator):
        raise InputError("a learned graph needs an integer seed, not a generator")
    result = _cached_graph_search(
        nodes, degree_limit(degree, edges), edges, searches or default_restart_count(nodes), seed, for_fmmc
    )
    if result.stopped == "interrupt":  # the next call must search again
        _cached_graph_search.cache_clear()
    graph = graph_of_edges(nodes, result.edges)
    graph.graph["provenance"] = {"search": result.provenance()}
    if searches is None:
        notes = short_search_notes(result)
        if notes:
            graph.graph["provenance"]["notes"] = notes
    return graph


@topology(
    LEARNED,
    "static",
    summary="the graph with the largest spectral gap that a search finds, within a limit on the degree or the edges",
    source="Jameel, Jawed, Schmidt-Thieme 2020 (Optimal Topology Search for Fast Model Averaging, PAKDD)",
    obstacle=_learned_size_error,
    weights="laplacian",
    degree="degree",
    promise=_learned_promise,
    instead=(),
    ranked=False,
    searches=True,
    build_for_fmmc=partial(_search_graph, for_fmmc=True),
    least={"degree": 1, "edges": 1, "searches": 1},
)
def learned_graph(
    nodes: int, degree: int | None = None, edges: int | None = None, searches: int | None = None, seed: int = 0
) -> Graph:
    """Search for the graph whose Laplacian weights have the largest spectral gap. This takes seconds.

    Up to 32 nodes, the result is that of `topokit.learned.learn` and ``topokit design --learn``. On more nodes, only
    their first search runs. Ctrl-C ends the search with the best graph so far. If training could diverge with
    Laplacian weights, the default weights are ``fmmc``, and for these the search continues.

    Parameters
    ----------
    degree : int, optional
        Maximum number of neighbours of each node. Default: 4, unless you pass `edges`.
    edges : int, optional
        Maximum number of edges, instead of a limit on the degree.
    searches : int, optional
        Number of searches, each from another start. Default: as many as ``--learn`` up to 32 nodes, and otherwise 1.
    seed : int, default 0
        Seed of the search.

    Examples
    --------
    >>> import networkx as nx
    >>> nx.is_isomorphic(learned_graph(10, degree=3), nx.petersen_graph())
    True
    """
    return _search_graph(nodes, degree, edges, searches, seed, for_fmmc=False)


@lru_cache(maxsize=32)  # all weightings of a graph share one search, as do TELEPORTATION's bound and its schedule
def _cached_graph_search(
    nodes: int, degree: int | None, edges: int | None, searches: int, seed: int, for_fmmc: bool
) -> LearnedGraph:
    # Other topologies do not need to load the search.
    from topokit.learned.graphs import adapt_to_fmmc, learn
    from topokit.learned.limits import Limits

    if for_fmmc:
        return adapt_to_fmmc(_cached_graph_search(nodes, degree, edges, searches, seed, False))
    return learn(Limits(nodes, max_degree=degree, edges=edges), seed=seed, searches=searches)
