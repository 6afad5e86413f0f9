"""The function `add_edges`, which makes the request of ``topokit design --add-edges``."""

from __future__ import annotations

from dataclasses import replace
from typing import Any, Unpack

import networkx as nx

from topokit.building.inputs import Inputs, Keywords, check_input_keywords
from topokit.building.source import ScheduleLike
from topokit.errors import InputError
from topokit.graphs.own_nodes import pairs_of_ids, pairs_of_own_nodes
from topokit.registry import WeightsLike
from topokit.request.allowed_pairs import as_graph_or_pairs
from topokit.request.caller import Caller
from topokit.request.given_links import as_links, links_of_own_function
from topokit.request.model import Request
from topokit.request.new_links import AddedEdges, with_allowed_pairs
from topokit.request.recommender import answer
from topokit.system.arguments import checks_keywords, require_integer
from topokit.system.search import Tell


class _AddEdgesCaller(Caller):
    """Names the value of ``--add-edges`` as the parameter ``count``. Without a value, it is the function itself."""

    def name(self, option: str, value: str = "") -> str:
        return super().name("count" if option == "add_edges" and value else option, value)


@checks_keywords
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
        One undirected graph of at most 4,000 nodes, in any form that `topokit.as_schedule` accepts. If a
        directed graph has all its links in both directions, each new link stands for both directions too.
    count : int
        Maximum number of links to add. A link that does not raise the gap is left out.
    nodes : int, optional
        Number of nodes. Required for the name of a topology.
    weights : str or function, optional
        The rule for the weights, as in `topokit.design`. The search maximizes the gap with ``"laplacian"``,
        ``"metropolis-hastings"`` or optimal weights. For other rules, it uses Laplacian weights. Your own function
        gets the new links without attributes. By default, the search uses ``"laplacian"``, and turns to ``"fmmc"`` as
        soon as a node of the best graph so far gets a self weight with which training can diverge. The result has
        one third of these weights and two thirds of Metropolis-Hastings weights, which trains better with momentum.
    max_degree : int, optional
        Maximum number of links of each node, including the given ones.
    allowed : list of pairs, networkx.Graph, Network, str or Path, optional
        The pairs that may be linked, by their nodes, their labels, or their ids if labels repeat. A file is a graph
        or a links file. That needs no bandwidths or units, and a failed measurement allows no pair. A pair has no
        direction. ``header`` describes only `graph`. Default: all pairs.
    seed : int, default 0
        Seed of the search.
    time_limit : float, optional
        Seconds for which the search restarts. Without a limit, the result depends only on the arguments.
    progress : callable, optional
        Called for every better graph.
    **keywords
        The keywords of `topokit.as_schedule` for the input, such as ``without``. The search assumes reliable links,
        so a graph with loss rates needs ``link_failures=0``.

    Returns
    -------
    AddedEdges
        The new links in ``added``, the ``schedule``, and the gap and the rounds before and after. The links are pairs
        of the nodes of a networkx graph, or of their labels if `topokit.read_graph` has numbered them. If labels
        repeat in a file, they are pairs of ids.

    Raises
    ------
    InputError
        If the graph has one-way links or loss rates, or changes by round, or a node already has more than
        `max_degree` links.
    GraphError
        If no links within the limits connect the graph.

    See Also
    --------
    topokit.analyze : Compute all metrics of a schedule, including its bottleneck.
    topokit.recommend : Rank weights and rounds on the links that exist.

    Notes
    -----
    This is the local search of `topokit.learned.learn`, with the given edges fixed. Its time grows with the cube of the
    nodes. It also starts from a fast greedy rule, which links the two ends of the Fiedler vector. For ``"fmmc"``, it
    replaces one or two of these links at a time, while the weights adapt. Without a time limit, the gap that it
    maximizes is never below the greedy rule's. With Laplacian or Metropolis-Hastings weights and up to 100 nodes, one
    link is the best of all pairs. Otherwise, better links may exist.

    Examples
    --------
    >>> import networkx as nx
    >>> result = add_edges(nx.path_graph("abcde"), 1)
    >>> result.added, result.rounds_before, result.rounds_after
    ([('a', 'e')], 43, 11)
    """
    require_integer("count", count)
    if count < 1:
        raise InputError(f"count must be at least 1, got {count}")
    # The seed is also that of a named topology, but a function that is passed as an object keeps its own.
    links = links_of_own_function(graph, nodes, seed if isinstance(graph, str) else None)
    if isinstance(graph, nx.Graph):
        links = as_links(graph, nodes, Inputs.of(keywords))
    request = Request.of(
        graph if links is None else links,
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
        if isinstance(graph, nx.Graph) and links is not None:  # a node may equal the label of another
            allowed = pairs_of_ids(as_graph_or_pairs(allowed, graph), graph, links)
        request = with_allowed_pairs(request, allowed)
    result = answer(request)
    assert result.added is not None
    if result.interrupted:
        raise KeyboardInterrupt
    added = result.added.added
    if isinstance(graph, nx.Graph) and links is not None:  # a schedule has only text and integers as names
        added = pairs_of_own_nodes(result.added.added_ids, graph, links)
    return replace(result.added, added=added, schedule=result.schedule)
