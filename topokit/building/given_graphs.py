"""Read a file, a matrix or a schedule as a graph, of which only the links and the nodes' names count."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import networkx as nx

from topokit.building.inputs import Inputs
from topokit.errors import InputError
from topokit.graphs.adjacency import sparsity_pattern
from topokit.graphs.links import Links
from topokit.matrix import Graph
from topokit.node_names import NodeNames
from topokit.schedule import Schedule


def read_as_graph(what: Any, inputs: Inputs) -> Links:
    """Read anything but a topology's name, and keep its links as a networkx graph."""
    content = inputs.read(what, as_graph=True)
    if isinstance(content, Schedule):
        content = links_in_schedule(content)
    if isinstance(content.graph, nx.Graph):
        return content
    graph_class: Any = nx.DiGraph if content.directed else nx.Graph
    return replace(content, graph=nx.from_scipy_sparse_array(sparsity_pattern(content.graph), create_using=graph_class))


def links_in_schedule(schedule: Schedule) -> Links:
    """Return the links of a schedule that repeats one round."""
    if schedule.period != 1:
        raise InputError(f"expected the links that exist as one graph, but the rounds of {schedule.name} differ")
    name = schedule.origin.topology or "graph"
    return Links(graph_of_first_round(schedule), name=name, provenance=removed_and_listing_provenance(schedule.names))


def removed_and_listing_provenance(names: NodeNames) -> dict[str, Any]:
    """Return the entries on the nodes' names that a graph's attributes do not hold; see `NodeNames`."""
    provenance = {}
    if names.removed:
        provenance["removed"] = list(names.removed)
    if names.listing:
        provenance["listing"] = list(names.listing)
    return provenance


def graph_of_first_round(schedule: Schedule) -> Graph:
    """Return the links of a schedule's first round, with the nodes' names and positions."""
    W = schedule.round(0)
    graph: Graph = nx.DiGraph()
    graph.add_nodes_from(range(schedule.nodes))
    nx.set_node_attributes(graph, dict(enumerate(schedule.labels or ())), "label")
    if schedule.positions is not None:
        nx.set_node_attributes(graph, dict(enumerate(schedule.positions)), "pos")
    for aliases in schedule.names.name_lists[1:]:
        nx.set_node_attributes(graph, dict(enumerate(aliases)), "alias")
    graph.add_edges_from(zip(W.source.tolist(), W.target.tolist(), strict=True))
    return without_edge_values(graph, "")


def without_edge_values(graph: Graph, name: str) -> Graph:
    """Copy a graph without self-loops and without values on its edges. It is directed only if it has one-way links."""
    is_one_way = not all(graph.has_edge(v, u) for u, v in graph.edges)
    bare: Graph = nx.DiGraph(name=name) if is_one_way else nx.Graph(name=name)
    bare.add_nodes_from(sorted(graph.nodes(data=True)))
    bare.add_edges_from((u, v) for u, v in graph.edges if u != v)
    return bare
