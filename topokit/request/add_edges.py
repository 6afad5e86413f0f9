"""The function `add_edges`, which makes the request of ``topokit design --add-edges``."""

from __future__ import annotations

from dataclasses import replace
from typing import Any, Unpack

import networkx as nx

from topokit.errors import InputError
from topokit.graphs.edge_weights import warn_if_weighted
from topokit.inputs import Keywords, check_input_keywords
from topokit.names import ScheduleLike
from topokit.node_names import canonical_name
from topokit.registry import WeightsLike
from topokit.request.caller import Caller
from topokit.request.model import Request
from topokit.request.new_links import AddedEdges, with_allowed_pairs
from topokit.request.recommender import answer
from topokit.schedule.arguments import checks_argument_types
from topokit.system.search import Tell


class _AddEdgesCaller(Caller):
    """Names the value of ``--add-edges`` as the parameter ``count``. Without a value, it is the function itself."""

    def name(self, option: str, value: str = "") -> str:
        return super().name("count" if option == "add_edges" and value else option, value)


@checks_argument_types
def add_edges(
    graph: ScheduleLike,
    count: int,
    *,
    nodes: int | None = None,
    weights: WeightsLike | None = None,
    max_degree: int | None = None,
    allowed: Any = None,
    seed: int = 0,
    time_limit: float | None = None,
    progress: Tell | None = None,
    **keywords: Unpack[Keywords],
) -> AddedEdges:
    """Search for the links whose addition gives a graph the largest spectral gap.

    All given links stay, and your graph is not changed. A disconnected graph gets connected.

    Parameters
    ----------
    graph : networkx.Graph, str, Path, or edges
        One undirected graph of at most 4,000 nodes, in any form that `topokit.as_schedule` accepts.
    count : int
        Maximum number of links to add. A link that does not raise the gap is left out.
    nodes : int, optional
        Number of nodes. Required for the name of a topology.
    weights : str or function, default "laplacian"
        The rule for the weights, as in `topokit.design`. The search maximizes the gap with ``"laplacian"``,
        ``"metropolis-hastings"`` or optimal weights. For other rules, it uses Laplacian weights. Your own function
        gets the new links without attributes.
    max_degree : int, optional
        Maximum number of links of each node, including the given ones.
    allowed : list of pairs, networkx.Graph, Network, str or Path, optional
        The pairs that may be linked, by the names of their nodes. A file is an edge list or a links file, whose
        bandwidths and latencies are not used. Default: all pairs.
    seed : int, default 0
        Seed of the search.
    time_limit : float, optional
        Seconds for which the search restarts. Without a limit, the result depends only on the arguments.
    progress : callable, optional
        Called for every better graph.
    **keywords
        The keywords of `topokit.as_schedule` for the input, such as ``without``. The search assumes reliable links.

    Returns
    -------
    AddedEdges
        The new links in ``added``, the ``schedule``, and the gap and the rounds before and after. The links are pairs
        of the nodes of a networkx graph, or of their labels if `topokit.read_graph` has numbered them.

    Raises
    ------
    InputError
        If the graph is directed or changes by round, or a node already has more than `max_degree` links.
    GraphError
        If no links within the limits connect the graph.

    See Also
    --------
    topokit.analyze : Compute all metrics of a schedule, including its bottleneck.
    topokit.recommend : Rank weights and rounds on the links that exist.

    Notes
    -----
    This is the local search of `topokit.learned.learn`, with the given edges fixed. Its time grows with the cube of
    the nodes. With Laplacian or Metropolis-Hastings weights and up to 100 nodes, one link is the best of all pairs.
    Otherwise, better links may exist.

    Examples
    --------
    >>> import networkx as nx
    >>> result = add_edges(nx.path_graph("abcde"), 1)
    >>> result.added, result.rounds_before, result.rounds_after
    ([('a', 'e')], 33, 9)
    """
    if count < 1:
        raise InputError(f"count must be at least 1, got {count}")
    request = Request.of(
        graph,
        nodes,
        add_edges=count,
        weights=weights,
        max_degree=max_degree,
        seed=seed,
        time_limit=time_limit,
        workers=1,  # more would need a guard for the main module in the user's script
        caller=_AddEdgesCaller(progress=progress),
        **check_input_keywords(keywords),
    )
    if allowed is not None:
        request = with_allowed_pairs(request, allowed)
    if weights is None and request.links is not None:
        warn_if_weighted(request.links.graph, "add_edges")
    result = answer(request)
    assert result.added is not None
    added = result.added.added
    if isinstance(graph, nx.Graph):  # a schedule has only text and integers as names
        nodes_by_name = {canonical_name(node): node for node in graph}
        added = [(nodes_by_name.get(canonical_name(u), u), nodes_by_name.get(canonical_name(v), v)) for u, v in added]
    if result.interrupted:
        raise KeyboardInterrupt
    return replace(result.added, added=added, schedule=result.schedule)
