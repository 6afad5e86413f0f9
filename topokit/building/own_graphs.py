"""The graphs that a user's weight function gets, and the warnings on how they differ from the user's input."""

from __future__ import annotations

from collections.abc import Hashable, Iterator, Mapping

import networkx as nx

from topokit.errors import warn_user
from topokit.graphs.attributes import all_attributes, graph_attributes, keep_edge_attributes
from topokit.graphs.links import Links, as_networkx
from topokit.matrix import Graph
from topokit.node_names import name_as_integer


def graph_for_function(graph: Graph) -> Graph:
    """Copy a graph with all its attributes, with a ``label`` for each node, and without self-loops.

    Examples
    --------
    >>> list(graph_for_function(nx.Graph([(1, 0)])).nodes(data="label"))
    [(0, 0), (1, 1)]
    """
    copy: Graph = nx.DiGraph() if graph.is_directed() else nx.Graph()
    copy.graph.update(graph_attributes(graph))
    # The nodes are sorted, because networkx's matrices follow a graph's order.
    copy.add_nodes_from((node, {"label": node} | all_attributes(graph.nodes[node])) for node in sorted(graph))
    copy.add_edges_from((u, v, all_attributes(data)) for u, v, data in graph.edges(data=True) if u != v)
    return copy


def graphs_of_rounds(links: Links) -> Iterator[Graph]:
    """Yield the graph of each round, which has all nodes, and may be disconnected."""
    assert isinstance(links.graph, nx.Graph)
    attributes = links.round_attributes
    originals = iter(attributes.graphs() if attributes else ())
    for edges in links.rounds:
        graph: Graph = nx.DiGraph() if links.directed else nx.Graph()
        graph.add_nodes_from(links.graph.nodes(data=True))
        for u, v, weight in edges:
            if weight is None:
                graph.add_edge(u, v)
            else:
                graph.add_edge(u, v, weight=weight)
        if attributes:
            _copy_attributes(next(originals), graph, attributes.number)
        yield graph


def _copy_attributes(original: Graph, graph: Graph, number: Mapping[Hashable, int]) -> None:
    graph.graph.update(original.graph)
    for name, data in original.nodes(data=True):
        if name in number:  # a node has the same label in all rounds
            graph.nodes[number[name]].update({key: value for key, value in data.items() if key != "label"})
    if graph.is_directed() and not original.is_directed():
        original = original.to_directed(as_view=True)
    keep_edge_attributes(graph, ((number.get(u), number.get(v), data) for u, v, data in original.edges(data=True)))


def with_attributes_of_links(subgraph: Graph, links: Links) -> Graph:
    """Copy a graph that has some of the links, and give it their attributes and those of their nodes."""
    given = graph_for_function(as_networkx(links.graph))
    graph = subgraph.copy()
    graph.graph.update(given.graph)
    graph.add_nodes_from(given.nodes(data=True))
    graph.add_edges_from((u, v, given.edges[u, v]) for u, v in subgraph.edges)
    if links.round_attributes:  # the links of all rounds were merged
        number = links.round_attributes.number
        listed = (edge for original in links.round_attributes.graphs() for edge in original.edges(data=True))
        keep_edge_attributes(graph, ((number.get(u), number.get(v), data) for u, v, data in listed))
    return graph


def warn_of_changes(weighting: str, graph: Graph) -> None:
    """Warn if a function gets other node numbers than the user's, or loses self-loops.

    The texts name no node, so that they are shown once, even if the function gets several graphs.
    """
    for node, data in graph.nodes(data=True):
        attribute = "alias" if name_as_integer(data.get("label", node)) is None else "label"
        if name_as_integer(data.get(attribute, node)) not in (None, node):
            warn_user(
                f"the weighting {weighting} gets the nodes renumbered from 0 to n - 1; to look up a node by your own "
                f"number, use graph.nodes[node][{attribute!r}]"
            )
            break
    if nx.number_of_selfloops(graph):
        warn_of_self_loops(weighting)


def warn_of_self_loops(weighting: str) -> None:
    """Say that a function does not get the self-loops of the user's graph."""
    warn_user(f"the weighting {weighting} gets the graph without its self-loops, so degrees do not count them")
