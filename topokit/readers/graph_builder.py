"""Collect the named nodes and edges that any reader finds, and validate and number them."""

from __future__ import annotations

import re
from collections.abc import Callable, Hashable, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from fractions import Fraction
from functools import lru_cache
from math import isfinite
from typing import Any, NamedTuple
from unicodedata import normalize

import networkx as nx
import numpy as np
from scipy import sparse

from topokit.errors import GraphError, count, join_with_and
from topokit.graphs.attributes import OWN_ATTRIBUTES, RoundAttributes, keep_edge_attributes
from topokit.graphs.links import (
    ADJACENCY_DIRECTION_NOTE,
    ONE_WAY_HEADER_NOTE,
    ZERO_WEIGHT_NOTE,
    Links,
    WeightedEdges,
    add_node_aliases,
    is_zero_weight,
    name_from_attributes,
    ordered_node_labels,
    relabel,
    renumber_rounds,
)
from topokit.matrix import Graph
from topokit.node_names import name_as_integer, names_give_an_order
from topokit.readers.edge_rows import ReadOptions
from topokit.readers.matrix_files import NUMBER_PATTERN, Matrices
from topokit.readers.rate_matrices import RateMatrix
from topokit.readers.rates import (
    DELIVERY_HEADER_ADVICE,
    SYMMETRIC_LOSS_NOTE,
    RateCell,
    compute_link_losses,
    has_both_directions,
    has_symmetric_losses,
    rate_column_for_name,
    read_delivery_rates,
    require_enough_reverse_rows,
)
from topokit.text.columns import IGNORED_ROLE, LINKS_TABLE_ADVICE, MEASUREMENT_ROLES, InputColumn, parse_heading
from topokit.text.files import MISSING_VALUE_WORDS, read_number

ID_ATTRIBUTES = {"id", "index", "key", "label", "name"}  # edge attributes whose numbers are no quantities
# Node ids that programs generate, such as "n0"; the real name is then an attribute.
GENERATED_ID_PATTERN = re.compile("n?[0-9]+")


class NamedEdge(NamedTuple):
    """An edge between two named nodes, with its place in the file for messages, and its weight or None."""

    source: Hashable
    target: Hashable
    place: str
    weight: Any = None


@dataclass
class GraphBuilder:
    """The graph while it is being read: nodes by name, and edges with their weights and places in the file."""

    options: ReadOptions = field(default_factory=ReadOptions)
    directed: bool = False
    form: str = "graph"
    rounds: list[WeightedEdges] = field(default_factory=list)
    nodes: dict[Hashable, dict[str, Any]] = field(default_factory=dict)
    edges: list[NamedEdge] = field(default_factory=list)
    rate_cells: list[RateCell] = field(default_factory=list)
    given_roles: Sequence[str] = ()  # those that the user gave to the columns
    unread_attributes: set[str] = field(default_factory=set)  # the edge attributes that may have been meant as weights
    node_headings: Sequence[str] = ()  # see `Links`
    has_zero_weights: bool = False
    notes: list[str] = field(default_factory=list)
    summary: list[str] = field(default_factory=list)  # the last note, on the columns of a table
    provenance: dict[str, Any] = field(default_factory=dict)
    # Only a user's own weighting reads the following.
    graph_attributes: dict[Any, Any] = field(default_factory=dict)
    edge_attributes: list[tuple[Hashable, Hashable, Mapping[Any, Any]]] = field(default_factory=list)
    round_graphs: Callable[[], Iterable[Graph]] | None = None
    had_self_loops: bool = False
    notes_for_built_in_rules: list[str] = field(default_factory=list)

    def add_edge(self, u: Hashable, v: Hashable, place: str, attributes: Mapping[Any, Any]) -> None:
        """Add an edge, reading its weight from the attribute ``weight``, or from ``value`` as in Gephi's GML."""
        self.nodes.setdefault(u, {})
        self.nodes.setdefault(v, {})
        lower_case = {str(name).lower(): value for name, value in attributes.items()}
        weight = lower_case.pop("weight", None)
        if weight is None and NUMBER_PATTERN.fullmatch(str(lower_case.get("value", ""))):
            weight = lower_case.pop("value")
        for name, value in lower_case.items():
            if _is_measurement(name) or read_number(str(value)) is not None:
                self.unread_attributes.add(name)
        if u != v and is_zero_weight(weight):
            self.has_zero_weights = True
            return
        if weight is not None:
            weight = _parse_weight(weight, place)
        self.edges.append(NamedEdge(u, v, place, weight))

    def add_rates(self, u: Hashable, v: Hashable, place: str, columns: Sequence[InputColumn], row: int = 0) -> None:
        """Add the delivery rate from u to v, if any of the columns has one."""
        if columns and u != v:
            self.rate_cells.append(RateCell(u, v, columns, row, place))

    def add_rate_matrix(self, rate_matrix: RateMatrix) -> None:
        """Add an edge for each cell of a matrix of rates."""
        self.form = "matrix of rates"
        self.rate_cells = rate_matrix.cells
        self.given_roles = [str(self.options.header)]
        self.nodes = {node: {} for node in rate_matrix.nodes}
        self.edges = [NamedEdge(cell.source, cell.target, cell.place) for cell in rate_matrix.cells]
        self.provenance["columns"] = {"used": {}, "ignored": []}

    def add_matrices(self, matrices: Matrices) -> None:
        """Add the edges of the only matrix in a file, which is an adjacency matrix or a mixing matrix."""
        if len(matrices.rounds) > 1:
            raise GraphError(
                f"the file has {len(matrices.rounds)} matrices, but a graph is one; to use them as the rounds of a "
                "period, pass the file as a schedule, as in `topokit analyze FILE`"
            )
        matrix = sparse.csr_array(matrices.rounds[0].astype(np.float64))
        sums_to_one = any(np.allclose(matrix.sum(axis=axis), 1, atol=0.02) for axis in (0, 1))
        has_weights = (matrix.data != 1).any()
        is_mixing_matrix = sums_to_one and has_weights
        if is_mixing_matrix:
            self.add_matrix(matrix.T, matrices.names)
            self.form = "graph"
        else:
            self.add_matrix(matrix, matrices.names)
            self.form = "adjacency matrix"
        self.notes += matrices.notes
        if has_weights and not is_mixing_matrix:
            self.notes.append(DELIVERY_HEADER_ADVICE)
        if self.directed and is_mixing_matrix:
            self.notes.append("its sums are 1, so it was read as a mixing matrix: W[i, j] is what i receives from j")
        elif self.directed:
            self.notes.append(ADJACENCY_DIRECTION_NOTE)

    def add_matrix(self, matrix: Any, names: Sequence[Hashable] | None = None) -> None:
        """Add the edges of a square adjacency matrix, dense or sparse."""
        csr = sparse.csr_array(matrix.astype(np.float64))
        sources, targets, weights = sparse.find(csr)
        self.directed = bool((csr - csr.T).count_nonzero())
        weighted = bool((weights != 1).any())
        if names is None:
            names = range(csr.shape[0])
        self.nodes.update((name, {}) for name in names)
        for u, v, weight in zip(sources.tolist(), targets.tolist(), weights.tolist(), strict=True):
            if self.directed or u <= v:
                place = f"entry ({names[u]}, {names[v]})"
                self.add_edge(names[u], names[v], place, {"weight": weight} if weighted else {})

    def build_links(self) -> Links:
        """Validate the collected edges, and return them with the nodes numbered 0 to n - 1."""
        if not self.edges:
            raise GraphError("the file contains no edges")
        if self.has_zero_weights:
            self.notes.append(ZERO_WEIGHT_NOTE)
        names = self._convert_names_to_integers()
        self.edges = [NamedEdge(names[u], names[v], place, weight) for u, v, place, weight in self.edges]
        self.rate_cells = [
            cell._replace(source=names[cell.source], target=names[cell.target]) for cell in self.rate_cells
        ]
        self._drop_unweighted_self_loops()
        losses: dict[tuple[Hashable, Hashable], float] = {}
        was_directed = self.directed
        if self.rate_cells:
            losses = self._keep_working_links()
        # Two directions with weights of their own are no parallel edges, so their rates must not merge them.
        graph = self._build_graph(names, needs_one_weight=self.options.returns_weights or self.directed != was_directed)
        nx.set_edge_attributes(graph, losses, "loss")
        keep_edge_attributes(graph, ((names[u], names[v], data) for u, v, data in self.edge_attributes))
        self._note_similar_names(names.values())
        self._require_all_reverse_rows(graph)
        self._note_missing_weights()
        self._check_unread_attributes(has_losses=bool(losses))
        return self._build_numbered_links(graph, names)

    def _note_for_built_in_rules(self, note: str) -> None:
        self.notes.append(note)
        self.notes_for_built_in_rules.append(note)

    def _note_missing_weights(self) -> None:
        unweighted = [f"{place}: the edge {u} - {v}" for u, v, place, weight in self.edges if weight is None]
        if 0 < len(unweighted) < len(self.edges):
            self.notes.append(f"{unweighted[0]} has no weight, unlike other edges")

    def _check_unread_attributes(self, has_losses: bool) -> None:
        """Note the edge attributes whose numbers were ignored, and refuse a file that can only be a network."""
        measurements = set(filter(_is_measurement, self.unread_attributes))
        if measurements:
            if "*" in self.nodes:
                raise GraphError("* stands for all hosts only in a network; pass this file with --links FILE")
            is_links_file = bool(self.summary) and self.unread_attributes.isdisjoint({"capacity", "delay"})
            advice = f"to predict times from these values, {LINKS_TABLE_ADVICE}"
            if is_links_file:
                advice = "pass latencies and bandwidths with --links"
            names = join_with_and(sorted(measurements))
            verb = "was" if len(measurements) == 1 else "were"
            self._note_for_built_in_rules(f"the {names} of its edges {verb} ignored; {advice}")
        unread = self.unread_attributes - measurements - ID_ATTRIBUTES
        unread.discard("round")  # it is left over only if all edges have the same one
        if has_losses:
            unread -= set(filter(rate_column_for_name, self.unread_attributes))
        ignored = join_with_and(map(repr, sorted(unread)), most=4)
        if ignored:
            self._note_for_built_in_rules(
                f"the numbers in {ignored} were ignored; edge weights must have the name 'weight', rounds 'round', and "
                "the rates of one graph 'delivery' or 'loss'; --weights module:function can read any attribute"
            )

    def _build_numbered_links(self, graph: Graph, names: Mapping[Hashable, Any]) -> Links:
        """Return the graph and its rounds with numbered nodes. `names` comes from `_convert_names_to_integers`."""
        result = relabel(graph)
        order = {name: k for k, name in enumerate(ordered_node_labels(graph))}
        labels = [name_from_attributes(graph.nodes[name]) for name in order]
        has_generated_ids = all(GENERATED_ID_PATTERN.fullmatch(str(name)) for name in graph)
        if has_generated_ids and all(labels) and len(set(labels)) == len(labels):
            nx.set_node_attributes(result, dict(enumerate(labels)), "label")
        add_node_aliases(result, graph)
        if self.form == "edge list" and not names_give_an_order(list(order)):
            self.provenance["columns"] |= {"unordered": True}
        result.graph[OWN_ATTRIBUTES] = self.graph_attributes
        number = {name: order[typed] for name, typed in names.items()}
        return Links(
            result,
            renumber_rounds(self.rounds, number),
            self.form,
            self.notes + self.summary,
            provenance=self.provenance,
            node_headings=self.node_headings,
            round_attributes=RoundAttributes(self.round_graphs, number) if self.round_graphs else None,
            had_self_loops=self.had_self_loops,
            notes_for_built_in_rules=self.notes_for_built_in_rules,
        )

    def _keep_working_links(self) -> dict[tuple[Hashable, Hashable], float]:
        """Keep one edge for each measured link that works, and return the loss rates."""
        rows = read_delivery_rates(self.rate_cells, self.notes, may_repeat=IGNORED_ROLE in self.given_roles)
        if not (self.given_roles or self.options.directed):
            require_enough_reverse_rows(rows)
        if self.options.directed:
            self.directed = True
        elif self.directed and has_both_directions(rows):
            self.directed = False
        losses, note = compute_link_losses(rows, one_way=self.directed)
        self.notes = list(filter(None, (*self.notes, note)))
        if not self.directed:
            self.notes = [text for text in self.notes if text != ONE_WAY_HEADER_NOTE]
        if has_symmetric_losses(rows):
            self.notes.append(SYMMETRIC_LOSS_NOTE)
        self.provenance["loss_rates"] = "read"
        working_edges: dict[object, NamedEdge] = {}
        for edge in self.edges:
            u, v, place, weight = edge
            if u != v and (u, v) not in losses:
                raise GraphError(f"{place} has no delivery or loss rate, unlike other edges; give every edge one")
            if losses.get((u, v)) != 1:
                link = (u, v) if self.directed else frozenset((u, v))
                working_edges.setdefault((link, weight), edge)
        self.edges = list(working_edges.values())
        if not self.edges:
            raise GraphError(f"no link works: {note}")
        return losses

    def _drop_unweighted_self_loops(self) -> None:
        """Drop the self-loops without a weight, such as the ones on the diagonal of an adjacency matrix."""
        remaining = [edge for edge in self.edges if edge.source != edge.target or edge.weight is not None]
        dropped = len(self.edges) - len(remaining)
        if dropped:
            self.had_self_loops = True
            self._note_for_built_in_rules(
                f"{count(dropped, 'self-loop')} dropped: the rule for the weights sets the self weights"
            )
        self.edges = remaining

    def _convert_names_to_integers(self) -> dict[Hashable, Any]:
        """Map each node's name in the file to its name in the graph: an integer if all names are integers."""
        numbers: dict[Hashable, Any] = {name: name_as_integer(name) for name in self.nodes if isinstance(name, str)}
        non_numeric = [name for name in self.nodes if numbers.get(name) is None]
        if not non_numeric:
            return numbers
        if len(self.nodes) > 2 * len(non_numeric):
            self._check_non_numeric_names(non_numeric)
        return {name: name for name in self.nodes}

    def _check_non_numeric_names(self, non_numeric: Sequence[Hashable]) -> None:
        """Check non-numeric names among numbered nodes: reject missing values, and note any other name."""
        missing = [name for name in non_numeric if str(name).lower() in MISSING_VALUE_WORDS]
        example = (missing or non_numeric)[0]
        place = next((place for u, v, place, _ in self.edges if example in (u, v)), "a node")
        if missing:
            raise GraphError(
                f"{place}: {example!r} looks like a missing value, because the other nodes are numbers; complete or "
                "delete the edge"
            )
        self.notes.append(
            f"{place}: {example!r} is not a number, unlike most nodes: all nodes are read as names and renumbered"
        )

    def _build_graph(self, names: Mapping[Hashable, Any], *, needs_one_weight: bool) -> Graph:
        """Build the networkx graph from the collected nodes and edges. Duplicate edges are merged.

        If their weights differ, the edge gets the tuple of them, which only rules that use the weights notice.
        """
        graph: Graph = nx.DiGraph() if self.directed else nx.Graph()
        graph.add_nodes_from((names[name], data) for name, data in self.nodes.items())
        listings: dict[object, list[NamedEdge]] = {}
        for edge in self.edges:
            u, v = edge.source, edge.target
            listings.setdefault((u, v) if self.directed else frozenset((u, v)), []).append(edge)
        conflicts = []
        for listed in listings.values():
            first = listed[0]
            weight = first.weight
            other = next((edge for edge in listed if edge.weight != weight), None)
            if other is not None:  # as for other attributes, a user's weighting gets all values
                conflicts.append(_describe_conflict(first, other))
                if self._may_be_two_directions(listed):
                    raise GraphError(f"{conflicts[-1]}; if each direction has its own weight, pass --directed")
                if needs_one_weight:
                    raise GraphError(conflicts[-1])
                weight = tuple(edge.weight for edge in listed)
            graph.add_edge(first.source, first.target, **({} if weight is None else {"weight": weight}))
        self.notes += conflicts[:1]
        return graph

    def _may_be_two_directions(self, listed: list[NamedEdge]) -> bool:
        """Return whether an edge list names an edge in both directions, and nothing says that it is undirected."""
        is_undecided = self.form == "edge list" and self.options.directed is None
        return is_undecided and len({edge.source for edge in listed}) > 1

    def _require_all_reverse_rows(self, graph: Graph) -> None:
        """Refuse an edge list that has both directions of most links, but only one of some."""
        if self.form != "edge list" or self.directed or self.rounds or self.options.directed is not None:
            return
        places = {(u, v): place for u, v, place, _ in self.edges}
        without_reverse = [(u, v) for u, v in places if (v, u) not in places]
        if 0 < 2 * len(without_reverse) < graph.number_of_edges() - nx.number_of_selfloops(graph):
            u, v = without_reverse[0]
            raise GraphError(
                f"{places[u, v]}: {u} - {v} is listed in one direction, but most links in both; add the reverse row, "
                "or pass --directed for one-way links, or --undirected to use each row in both directions (in Python, "
                "directed=)"
            )

    def _note_similar_names(self, names: Iterable[Any]) -> None:
        first_spellings: dict[str, str] = {}
        for name in names:
            if not isinstance(name, str):
                continue
            normalized = normalize("NFKC", str(name)).casefold().rstrip(".")
            other = first_spellings.setdefault(normalized, name)
            if other != name:
                difference = "case" if other.casefold() == name.casefold() else "spelling"
                self.notes.append(f"{other} and {name} differ only in {difference}: treated as two nodes")


@lru_cache(maxsize=100)
def _is_measurement(name: str) -> bool:
    """Return whether an edge attribute belongs to a network, and is no mixing weight."""
    return name == "capacity" or parse_heading(name, MEASUREMENT_ROLES).role != IGNORED_ROLE


def _describe_conflict(first: NamedEdge, other: NamedEdge) -> str:
    """Say where an edge has two weights. The parallel edges of a multigraph have no places of their own."""
    edge = f"the edge {other.source} - {other.target}"
    if first.place == other.place:
        return f"{edge} has parallel edges with different weights; to use the weights, merge these edges into one"
    return f"{other.place}: {edge} was given with another weight before, in {first.place}"


def _parse_weight(value: Any, place: str) -> Fraction | float:
    """Read a weight, which may be text."""
    with suppress(TypeError, ValueError, OverflowError):
        number = read_number(value) if isinstance(value, str) else float(value)
        if number is not None and isfinite(number) and not isinstance(value, bool):
            return number
    raise GraphError(f"{place}: the weight {value!r} is not a finite number")
