"""The links that exist, from a graph, a schedule or a user's function. They need not be connected."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import Any

import networkx as nx

from topokit.building.apply_weights import require_node_count
from topokit.building.find_topology import is_name, user_function_path
from topokit.building.inputs import Inputs
from topokit.building.named import Name, require_nodes
from topokit.building.source import as_schedule
from topokit.errors import InputError, count
from topokit.graphs.adjacency import sparsity_pattern
from topokit.graphs.attributes import OWN_ATTRIBUTES, is_weighted
from topokit.graphs.links import Links
from topokit.graphs.strays import node_labels_or_numbers
from topokit.matrix import Graph
from topokit.node_names import NodeNames
from topokit.registry import TOPOLOGIES
from topokit.schedule import Schedule
from topokit.system.own_code import is_function
from topokit.text.columns import LINKS_TABLE_ADVICE

EDGE_VALUES_IGNORED_NOTE = (
    f"the values on its edges were ignored; if they are latencies or bandwidths, {LINKS_TABLE_ADVICE}"
)


def as_links(what: Any, nodes: int | None, inputs: Inputs) -> Links:
    """Read a graph, and keep it as a networkx graph. Of a mixing matrix or a schedule, only the links count."""
    if is_name(what) or callable(what):
        what = as_schedule(what, nodes)
    content = inputs.read(what, as_graph=True)
    if isinstance(content, Schedule):
        content = links_in_schedule(content)
    require_node_count("the graph", content.nodes, nodes)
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


def renumber_links(links: Links, new_numbers: Sequence[int]) -> Links:
    """Return the links after node k became node ``new_numbers[k]``. The nodes keep their names."""
    graph = links.as_one_graph()
    labels = {}
    if list(new_numbers) != sorted(new_numbers):
        labels = dict(enumerate(node_labels_or_numbers(links)))
    renumbered: Graph = graph.__class__(**graph.graph)
    renumbered.add_nodes_from(sorted((new_numbers[node], data) for node, data in graph.nodes(data=True)))
    renumbered.add_edges_from((new_numbers[u], new_numbers[v], data) for u, v, data in graph.edges(data=True))
    nx.set_node_attributes(renumbered, {new_numbers[node]: label for node, label in labels.items()}, "label")
    if links.round_attributes:
        links = replace(links, round_attributes=links.round_attributes.renumbered(dict(enumerate(new_numbers))))
    return replace(links, graph=renumbered)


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


def notes_on_reading_links(links: Links) -> list[str]:
    """Return how the links were read, for a design that uses nothing else of them."""
    notes = []
    if links.form:
        direction = "a directed" if links.directed else "an undirected"
        notes.append(f"read as {direction} {links.form} of {count(links.nodes, 'node')}")
    notes += links.notes
    if is_weighted(links.graph):
        notes.append(EDGE_VALUES_IGNORED_NOTE)
    return notes


def links_of_own_function(
    topology: Any, nodes: int | None, seed: int | None = None, parameters: Sequence[str] = ()
) -> Links | None:
    """Call a user's function, or its ``module:function``. Return None for other input, and for mixing matrices.

    Examples
    --------
    >>> links_of_own_function(nx.empty_graph, 3).nodes, links_of_own_function("ring", 3)
    (3, None)
    """
    if not (is_function(topology) or (isinstance(topology, str) and user_function_path(topology))):
        return None
    name = Name.read(topology)
    entry = name.entry
    if entry in TOPOLOGIES.values():
        return None
    given = {**name.parameters, **entry.read_parameters(parameters)}
    seed = given.pop("seed", seed)
    arguments = entry.arguments(given, seed)
    built = entry.build(require_nodes(name, nodes), **arguments)
    if isinstance(built, nx.Graph):
        _hide_labels_unless_text(built)
        built = Links(built)
    if not isinstance(built, Links):
        return None
    return replace(as_links(built, None, Inputs()), name=entry.label(arguments))


def _hide_labels_unless_text(graph: Graph) -> None:
    """Leave numbers and tuples to a user's weighting. As in other designs of a function, they are only positions."""
    if all(isinstance(data.get("label"), str) for data in graph.nodes.values()):
        return
    for data in graph.nodes.values():
        if "label" in data:
            data[OWN_ATTRIBUTES] = {"label": data.pop("label")}
