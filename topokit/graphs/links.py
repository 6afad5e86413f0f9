"""A user's links before they get mixing weights: one graph, or one graph for each round."""

from __future__ import annotations

from collections.abc import Collection, Hashable, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import chain
from numbers import Number
from typing import Any, TypeAlias

import networkx as nx
import numpy as np

from topokit.errors import GraphError, count
from topokit.graphs.adjacency import GraphLike, find_one_way_edge, sparsity_pattern
from topokit.graphs.attributes import (
    NODE_ID,
    OWN_ATTRIBUTES,
    RoundAttributes,
    graph_attributes,
)
from topokit.matrix import Graph
from topokit.node_names import canonical_name, have_repeats, name_as_integer
from topokit.text.files import read_number

WeightedEdges: TypeAlias = list[tuple[Any, Any, Any]]  # source, target, and the user's weight or None

ADJACENCY_DIRECTION_NOTE = "in an adjacency matrix, A[u, v] is the edge from u to v"
ZERO_WEIGHT_NOTE = "a weight of 0 was read as no link"
ONE_WAY_HEADER_NOTE = "the header makes the links one-way; for two-way links, pass --undirected"


@dataclass(frozen=True)
class Links:
    """Links between the nodes 0 to n - 1, and how they were read.

    Attributes
    ----------
    graph
        All links of all rounds. It holds the nodes' names, and says whether the links are directed.
    rounds
        The edges of each round, or nothing if the graph does not change.
    form
        What the input was read as, such as "edge list". It is empty if there was nothing to decide.
    provenance
        Entries for the schedule's provenance. ``columns`` has the ``used`` and ``ignored`` columns of a table, and
        is ``unordered`` if only its lines order the nodes. If the rounds have a length, ``trace`` has their
        ``round_seconds``, and the ``start`` of the first one in seconds, which count from 1970 if the file is
        ``dated``. ``loss_rates`` is "read" if the links have any. For ``removed`` and ``listing``, see
        `NodeNames`.
    node_headings
        The headings of the source and the target, if the links come from a table with a header.
    round_attributes
        The user's attributes in each round, if there are any.
    had_self_loops
        Whether self-loops were dropped from `graph`.
    notes_for_built_in_rules
        Those of the `notes` that do not apply to a user's own weighting.
    """

    graph: GraphLike
    rounds: Sequence[WeightedEdges] = ()
    form: str = ""
    notes: Sequence[str] = ()
    name: str = "graph"
    provenance: Mapping[str, Any] = field(default_factory=dict)
    node_headings: Sequence[str] = ()
    round_attributes: RoundAttributes | None = None
    had_self_loops: bool = False
    notes_for_built_in_rules: Sequence[str] = ()

    @property
    def has_columns(self) -> bool:
        """Whether the links were read from a table, which ``header`` can describe."""
        return "columns" in self.provenance

    @property
    def has_times(self) -> bool:
        """Whether the rounds have a length."""
        return "trace" in self.provenance

    @property
    def nodes(self) -> int:
        """Number of nodes."""
        if isinstance(self.graph, nx.Graph):
            return len(self.graph)
        return int(sparsity_pattern(self.graph).shape[0])

    @property
    def directed(self) -> bool:
        """Whether the links are one-way."""
        if isinstance(self.graph, nx.Graph):
            return self.graph.is_directed()
        return find_one_way_edge(sparsity_pattern(self.graph)) is not None

    @property
    def losses(self) -> list[tuple[int, int, float]]:
        """The nodes and the loss rate of each link, if the rates were measured."""
        if not isinstance(self.graph, nx.Graph):
            return []
        edges: Any = self.graph.edges(data="loss")
        return [(u, v, loss) for u, v, loss in edges if loss is not None]

    def as_one_graph(self) -> Graph:
        """Return the links of a file as one graph, with the notes in ``graph["notes"]``."""
        assert isinstance(self.graph, nx.Graph)
        notes = list(self.notes)
        self.graph.graph["notes"] = notes
        if not self.rounds:
            return self.graph
        notes.append(f"the links of {count(len(self.rounds), 'round')} were merged into one graph")
        graph = self.graph.copy()
        weights: dict[tuple[int, int], set[Any]] = {}
        for u, v, weight in chain.from_iterable(self.rounds):
            link = (u, v) if graph.is_directed() or u < v else (v, u)
            weights.setdefault(link, set()).add(weight)
        if all(len(values) == 1 for values in weights.values()):  # weights that change by round cannot be merged
            graph.add_weighted_edges_from((u, v, weight) for (u, v), (weight,) in weights.items() if weight is not None)
        return graph


def is_zero_weight(weight: object) -> bool:
    """Return whether the weight of an edge says that there is no link."""
    if isinstance(weight, str):
        return read_number(weight) == 0
    return weight is not None and isinstance(weight, Number | np.bool_) and weight == 0


def map_texts_to_equal_numbers(nodes: Collection[Any]) -> dict[Any, Any]:
    """Find the names such as "3" whose number is a node too, as after JSON has turned the keys into text."""
    numbers: dict[Any, Any] = {node: node for node in nodes if isinstance(node, Number)}
    if not numbers:
        return {}
    number_of_text = {}
    for node in nodes:
        if isinstance(node, str):
            number = name_as_integer(node)
            if number in numbers:
                number_of_text[node] = numbers[number]
    return number_of_text


def ordered_node_labels(graph: Graph) -> dict[Any, Any]:
    """Return the label of each node, in the order in which `relabel` numbers them."""
    duplicates = map_texts_to_equal_numbers(graph)
    if duplicates:
        text, number = duplicates.popitem()
        raise GraphError(
            f"the graph has both the node {text!r} and the node {number}; if they are one node, pass "
            "networkx.relabel_nodes(graph, str), and otherwise networkx.convert_node_labels_to_integers(graph)"
        )
    nodes = {}
    for name in graph:
        number = name_as_integer(name)
        if number is not None:
            nodes[number] = name
    if len(nodes) < len(graph):
        return {name: name for name in graph}
    return {nodes[number]: number for number in sorted(nodes)}


def relabel(graph: Graph) -> Graph:
    """Renumber the nodes 0 to n - 1, keeping the old names as node attribute ``label`` if they change.

    Integers are sorted, even if they are written as text, and other names keep the graph's order.
    """
    names = ordered_node_labels(graph)
    is_numbered = list(names.values()) == list(range(len(names)))
    result: Graph = graph.__class__()
    number = {name: i for i, name in enumerate(names)}
    if is_numbered:
        result.add_nodes_from((number[u], graph.nodes[u]) for u in names)
    else:
        result.add_nodes_from((number[u], graph.nodes[u] | {"label": names[u]}) for u in names)
    result.add_edges_from((number[u], number[v], data) for u, v, data in graph.edges(data=True))
    return result


def relabel_with_attributes(graph: Graph) -> Graph:
    """Like `relabel`, but keep the attributes of the whole graph for a user's weighting."""
    result = relabel(graph)
    result.graph[OWN_ATTRIBUTES] = graph_attributes(graph)
    return result


def as_networkx(graph: GraphLike) -> Graph:
    """Convert an adjacency matrix, whose values become the attribute ``weight``. Return a networkx graph as it is."""
    if isinstance(graph, nx.Graph):
        return graph
    graph_type: type[Graph] = nx.DiGraph if Links(graph).directed else nx.Graph
    converted: Graph = nx.from_scipy_sparse_array(graph, create_using=graph_type)
    return converted


def name_from_attributes(attributes: Mapping[str, Any]) -> str | None:
    """Return a node's ``label`` or ``name`` attribute, or None."""
    for key in ("label", "name"):
        name = attributes.get(key)
        if isinstance(name, str) and name:
            return name
    return None


def add_node_aliases(numbered: Graph, graph: Graph) -> None:
    """Keep the second name of each node of `graph`, an id or a label, as the attribute ``alias`` after `relabel`.

    If labels repeat, also mark each node with its number.
    """
    labels = [k if data.get("label") is None else data["label"] for k, data in numbered.nodes(data=True)]
    if have_repeats(labels):
        nx.set_node_attributes(numbered, {k: k for k in numbered}, NODE_ID)
    for k, node in enumerate(ordered_node_labels(graph)):
        attributes = numbered.nodes[k]
        names = (attributes.pop("alias", None), name_from_attributes(graph.nodes[node]), node)
        label = canonical_name(attributes.get("label", k))
        others = [name for name in names if name is not None and canonical_name(name) != label]
        if others:
            attributes["alias"] = others[0]


def renumber_rounds(rounds: Sequence[WeightedEdges], number: Mapping[Hashable, int]) -> list[WeightedEdges]:
    """Replace the names of the nodes by their numbers."""
    return [[(number[u], number[v], weight) for u, v, weight in edges] for edges in rounds]
