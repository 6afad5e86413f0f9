"""Collect the named nodes and edges that any reader finds, and validate and number them."""

from __future__ import annotations

import re
from collections.abc import Hashable, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from fractions import Fraction
from math import isfinite
from typing import Any, NamedTuple
from unicodedata import normalize

import networkx as nx
import numpy as np
from scipy import sparse

from topokit.errors import GraphError, count, listed, warn_of
from topokit.graphs.links import (
    NO_LINK,
    ONE_WAY_HEADER,
    ROWS_SEND,
    Edges,
    Links,
    add_aliases,
    is_zero,
    name_in,
    node_order,
    relabel,
    renumbered,
)
from topokit.matrix import Graph
from topokit.node_names import integer_of
from topokit.readers.edge_tables import MEASURED, Reading
from topokit.readers.matrix_files import NUMBER, Matrices
from topokit.readers.rate_matrices import RateMatrix
from topokit.readers.rates import (
    AS_DELIVERY,
    ONE_RATE,
    Rated,
    has_both_directions,
    link_losses,
    measured,
    rate_named,
    repeats_losses,
    require_directions,
)
from topokit.text.columns import IGNORED, Column
from topokit.text.files import MISSING, read_number

IDENTIFIERS = {"id", "index", "key", "label", "name"}  # edge attributes whose numbers are no quantities
GENERATED = re.compile("n?[0-9]+")  # node ids that programs generate, such as "n0"; the real name is then an attribute


class DraftEdge(NamedTuple):
    """An edge between two named nodes, with its place in the file for messages, and its weight or None."""

    source: Hashable
    target: Hashable
    place: str
    weight: Any = None


@dataclass
class Draft:
    """The graph while it is being read: nodes by name, and edges with their weights and places in the file."""

    how: Reading = field(default_factory=Reading)
    directed: bool = False
    form: str = "graph"
    rounds: list[Edges] = field(default_factory=list)
    nodes: dict[Hashable, dict[str, Any]] = field(default_factory=dict)
    edges: list[DraftEdge] = field(default_factory=list)
    rated: list[Rated] = field(default_factory=list)
    roles: Sequence[str] = ()  # those that the user gave to the columns
    unread: set[str] = field(default_factory=set)  # the edge attributes that may have been meant as weights
    possible_rates: Sequence[str] = ()  # see `Links`
    has_zeros: bool = False
    notes: list[str] = field(default_factory=list)
    summary: list[str] = field(default_factory=list)  # the last note, on the columns of a table
    provenance: dict[str, Any] = field(default_factory=dict)

    def add_edge(self, u: Hashable, v: Hashable, place: str, attributes: Mapping[Any, Any]) -> None:
        """Add an edge, reading its weight from the attribute ``weight``, or from ``value`` as in Gephi's GML."""
        self.nodes.setdefault(u, {})
        self.nodes.setdefault(v, {})
        named = {str(name).lower(): value for name, value in attributes.items()}
        weight = named.pop("weight", None)
        if weight is None and NUMBER.fullmatch(str(named.get("value", ""))):
            weight = named.pop("value")
        for name, value in named.items():
            if name in MEASURED or read_number(str(value)) is not None:
                self.unread.add(name)
        if u != v and is_zero(weight):
            self.has_zeros = True
            return
        if weight is not None:
            weight = _weight(weight, place)
        self.edges.append(DraftEdge(u, v, place, weight))

    def add_rates(self, u: Hashable, v: Hashable, place: str, columns: Sequence[Column], row: int = 0) -> None:
        """Add the delivery rate from u to v, if any of the columns has one."""
        if columns and u != v and self.how.uses_rates:
            self.rated.append(Rated(u, v, columns, row, place))

    def add_rate_matrix(self, found: RateMatrix) -> None:
        """Add an edge for each cell of a matrix of rates."""
        self.form = "matrix of rates"
        self.rated = found.cells
        self.roles = [str(self.how.header)]
        self.nodes = {node: {} for node in found.nodes}
        self.edges = [DraftEdge(cell.source, cell.target, cell.place) for cell in found.cells]
        self.provenance["columns"] = {"used": {}, "ignored": []}

    def add_matrices(self, found: Matrices) -> None:
        """Add the edges of the only matrix in a file, which is an adjacency matrix or a mixing matrix."""
        if len(found.rounds) > 1:
            raise GraphError(
                f"the file has {len(found.rounds)} matrices, but a graph is one; to use them as the rounds of a "
                "period, pass the file as a schedule, as in `topokit analyze FILE`"
            )
        matrix = sparse.csr_array(found.rounds[0].astype(np.float64))
        sums_to_one = any(np.allclose(matrix.sum(axis=axis), 1, atol=0.02) for axis in (0, 1))
        has_weights = (matrix.data != 1).any()
        is_mixing_matrix = sums_to_one and has_weights
        if is_mixing_matrix:
            self.add_matrix(matrix.T, found.names)
            self.form = "graph"
        else:
            self.add_matrix(matrix, found.names)
            self.form = "adjacency matrix"
        self.notes += found.notes
        if has_weights and not is_mixing_matrix:
            self.notes.append(AS_DELIVERY)
        if self.directed and is_mixing_matrix:
            self.notes.append("its sums are 1, so it was read as a mixing matrix: W[i, j] is what i receives from j")
        elif self.directed:
            self.notes.append(ROWS_SEND)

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

    def finish(self) -> Links:
        """Validate the collected edges, and return them with the nodes numbered 0 to n - 1."""
        if not self.edges:
            raise GraphError("the file contains no edges")
        if self.has_zeros:
            self.notes.append(NO_LINK)
        names = self._typed_names()
        self.edges = [DraftEdge(names[u], names[v], place, weight) for u, v, place, weight in self.edges]
        self.rated = [each._replace(source=names[each.source], target=names[each.target]) for each in self.rated]
        self._drop_plain_loops()
        losses: dict[tuple[Hashable, Hashable], float] = {}
        dropped_pairs_note = ""
        if self.rated:
            losses, dropped_pairs_note = self._keep_working_links()
        graph = self._graph(names)
        nx.set_edge_attributes(graph, losses, "loss")
        warn_of(dropped_pairs_note)
        self._note_spellings(names.values())
        self._note_single_directions(graph)
        self._note_missing_weights()
        self._check_unread_attributes(has_losses=bool(losses))
        return self._numbered(graph, names)

    def _note_missing_weights(self) -> None:
        unweighted = [f"{place}: the edge {u} - {v}" for u, v, place, weight in self.edges if weight is None]
        if 0 < len(unweighted) < len(self.edges):
            self.notes.append(f"{unweighted[0]} has no weight, unlike other edges")

    def _check_unread_attributes(self, has_losses: bool) -> None:
        """Note the edge attributes whose numbers were ignored, and refuse a file that can only be a network."""
        measurements = " and ".join(sorted(self.unread & MEASURED))
        if measurements:
            if "*" in self.nodes:
                raise GraphError("* stands for all hosts only in a network; pass this file with --links FILE")
            self.notes.append(
                f"the {measurements} of its edges was ignored; pass latencies and bandwidths with --links"
            )
        unread = self.unread - MEASURED - IDENTIFIERS
        if has_losses or not self.how.uses_rates:  # the rates were used, or have their own note
            unread -= set(filter(rate_named, self.unread))
        ignored = listed(map(repr, sorted(unread)), most=4)
        if ignored:
            self.notes.append(
                f"the numbers in {ignored} were ignored; edge weights must have the name 'weight', rounds 'round', and "
                "the rates of one graph 'delivery' or 'loss'"
            )

    def _numbered(self, graph: Graph, names: Mapping[Hashable, Any]) -> Links:
        """Return the graph and its rounds with numbered nodes. `names` is the result of `_typed_names`."""
        result = relabel(graph)
        order = {name: k for k, name in enumerate(node_order(graph))}
        labels = [name_in(graph.nodes[name]) for name in order]
        has_generated_ids = all(GENERATED.fullmatch(str(name)) for name in graph)
        if has_generated_ids and all(labels) and len(set(labels)) == len(labels):
            nx.set_node_attributes(result, dict(enumerate(labels)), "label")
        add_aliases(result, graph)
        rounds = renumbered(self.rounds, {name: order[typed] for name, typed in names.items()})
        notes = self.notes + self.summary
        return Links(result, rounds, self.form, notes, provenance=self.provenance, possible_rates=self.possible_rates)

    def _keep_working_links(self) -> tuple[dict[tuple[Hashable, Hashable], float], str]:
        """Keep one edge for each measured link that works, and return the result of `link_losses`."""
        rows = measured(self.rated, self.notes, is_given=bool(self.roles), may_repeat=IGNORED in self.roles)
        if not (self.roles or self.how.directed):
            require_directions(rows)
        if self.how.directed:
            self.directed = True
        elif self.directed and has_both_directions(rows):
            self.directed = False
        losses, note = link_losses(rows, one_way=self.directed)
        self.notes = list(filter(None, (*self.notes, note)))
        if not self.directed:
            self.notes = [text for text in self.notes if text != ONE_WAY_HEADER]
        if repeats_losses(rows):
            self.notes.append(ONE_RATE)
        self.provenance["loss_rates"] = "read"
        working_edges: dict[object, DraftEdge] = {}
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
        return losses, note

    def _drop_plain_loops(self) -> None:
        """Drop the self-loops without a weight, such as the ones on the diagonal of an adjacency matrix."""
        remaining = [edge for edge in self.edges if edge.source != edge.target or edge.weight is not None]
        dropped = len(self.edges) - len(remaining)
        if dropped:
            self.notes.append(f"{count(dropped, 'self-loop')} dropped: the rule for the weights sets the self weights")
        self.edges = remaining

    def _typed_names(self) -> dict[Hashable, Any]:
        """Map each node's name in the file to its name in the graph: an integer if all names are integers."""
        numbers: dict[Hashable, Any] = {name: integer_of(name) for name in self.nodes if isinstance(name, str)}
        others = [name for name in self.nodes if numbers.get(name) is None]
        if not others:
            return numbers
        if len(self.nodes) > 2 * len(others):
            self._check_strays(others)
        return {name: name for name in self.nodes}

    def _check_strays(self, strays: Sequence[Hashable]) -> None:
        """Check non-numeric names among numbered nodes: reject missing values, and note any other name."""
        missing = [name for name in strays if str(name).lower() in MISSING]
        stray = (missing or strays)[0]
        place = next((place for u, v, place, _ in self.edges if stray in (u, v)), "a node")
        if missing:
            raise GraphError(
                f"{place}: {stray!r} looks like a missing value, because the other nodes are numbers; complete or "
                "delete the edge"
            )
        self.notes.append(
            f"{place}: {stray!r} is not a number, unlike most nodes: all nodes are read as names and renumbered"
        )

    def _graph(self, names: Mapping[Hashable, Any]) -> Graph:
        """Build the networkx graph from the collected nodes and edges. Duplicate edges are merged."""
        graph: Graph = nx.DiGraph() if self.directed else nx.Graph()
        graph.add_nodes_from((names[name], data) for name, data in self.nodes.items())
        places: dict[Any, str] = {}
        duplicates: list[str] = []
        for u, v, place, weight in self.edges:
            data = {} if weight is None else {"weight": weight}
            if not graph.has_edge(u, v):
                graph.add_edge(u, v, **data)
                places[u, v] = place
                continue
            before = places.get((u, v)) or places[v, u]
            if graph.edges[u, v] != data:
                raise GraphError(f"{place}: the edge {u} - {v} was given with another weight before, in {before}")
            if before == place:
                duplicates.append(f"{u} - {v}")
            else:
                duplicates.append(f"{u} - {v}, in {before} and {place}")
        if duplicates and not self.rounds:
            self.notes.append(
                f"{count(len(duplicates), 'edge')} given more than once, the first {duplicates[0]}: duplicates were "
                "merged"
            )
        return graph

    def _note_single_directions(self, graph: Graph) -> None:
        """Warn if an edge list seems to list directions, because most pairs have both, but some have only one."""
        if self.form != "edge list" or self.directed or self.rounds or self.how.directed is not None:
            return
        places = {(u, v): place for u, v, place, _ in self.edges}
        single = [place for (u, v), place in places.items() if (v, u) not in places]
        if 0 < 2 * len(single) < graph.number_of_edges():
            self.notes.append(
                f"{count(len(single), 'row')} without a reverse, the first in {single[0]}, became two-way links; to "
                "leave out pairs that work in one direction only, add a column delivery"
            )
            warn_of(self.notes[-1])

    def _note_spellings(self, names: Iterable[Any]) -> None:
        first_spellings: dict[str, str] = {}
        for name in names:
            if not isinstance(name, str):
                continue
            normalized = normalize("NFKC", str(name)).casefold().rstrip(".")
            other = first_spellings.setdefault(normalized, name)
            if other != name:
                difference = "case" if other.casefold() == name.casefold() else "spelling"
                self.notes.append(f"{other} and {name} differ only in {difference}: treated as two nodes")


def _weight(value: Any, place: str) -> Fraction | float:
    """Read a weight, which may be text."""
    with suppress(TypeError, ValueError, OverflowError):
        number = read_number(value) if isinstance(value, str) else float(value)
        if number is not None and isfinite(number) and not isinstance(value, bool):
            return number
    raise GraphError(f"{place}: the weight {value!r} is not a finite number")
