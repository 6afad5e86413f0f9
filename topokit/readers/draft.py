"""Collect the named nodes and edges that any reader finds, and validate and number them."""

from __future__ import annotations

import re
from collections.abc import Hashable, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from fractions import Fraction
from math import isfinite
from typing import Any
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


@dataclass
class Draft:
    """The graph while it is being read: nodes by name, and edges with their weights and places in the file."""

    how: Reading = field(default_factory=Reading)
    directed: bool = False
    form: str = "graph"
    rounds: list[Edges] = field(default_factory=list)
    nodes: dict[Hashable, dict[str, Any]] = field(default_factory=dict)
    edges: list[tuple[Hashable, Hashable, str, Any]] = field(default_factory=list)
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
        self.unread.update(name for name in named if name in MEASURED or read_number(str(named[name])) is not None)
        if u != v and is_zero(weight):
            self.has_zeros = True
            return
        self.edges.append((u, v, place, None if weight is None else _weight(weight, place)))

    def add_rates(self, u: Hashable, v: Hashable, place: str, columns: Sequence[Column], row: int = 0) -> None:
        """Add the delivery rate from u to v, if any of the columns has one."""
        if columns and u != v and self.how.uses_rates:
            self.rated.append(Rated(u, v, columns, row, place))

    def add_rate_matrix(self, found: RateMatrix) -> None:
        """Add an edge for each cell of a matrix of rates."""
        self.form, self.rated, self.roles = "matrix of rates", found.cells, [str(self.how.header)]
        self.nodes = {node: {} for node in found.nodes}
        self.edges = [(each.source, each.target, each.place, None) for each in found.cells]
        self.provenance["columns"] = {"used": {}, "ignored": []}

    def add_matrices(self, found: Matrices) -> None:
        """Add the edges of the only matrix in a file, which is an adjacency matrix or a mixing matrix."""
        if len(found.rounds) > 1:
            raise GraphError(
                f"the file has {len(found.rounds)} matrices, but a graph is one; to use them as the rounds of a "
                "period, pass the file as a schedule, as in `topokit analyze FILE`"
            )
        matrix = sparse.csr_array(found.rounds[0].astype(np.float64))
        mixes = any(np.allclose(matrix.sum(axis=axis), 1, atol=0.02) for axis in (0, 1)) and (matrix.data != 1).any()
        self.add_matrix(matrix.T if mixes else matrix, found.names)
        self.form = "graph" if mixes else "adjacency matrix"
        self.notes += found.notes
        if not mixes and (matrix.data != 1).any():
            self.notes.append(AS_DELIVERY)
        if self.directed and mixes:
            self.notes.append("its sums are 1, so it was read as a mixing matrix: W[i, j] is what i receives from j")
        elif self.directed:
            self.notes.append(ROWS_SEND)

    def add_matrix(self, matrix: Any, names: Sequence[Hashable] | None = None) -> None:
        """Add the edges of a square adjacency matrix, dense or sparse."""
        csr = sparse.csr_array(matrix.astype(np.float64))
        sources, targets, weights = sparse.find(csr)
        self.directed, weighted = bool((csr - csr.T).count_nonzero()), bool((weights != 1).any())
        names = range(csr.shape[0]) if names is None else names
        self.nodes.update((name, {}) for name in names)
        for u, v, weight in zip(sources.tolist(), targets.tolist(), weights.tolist(), strict=True):
            if self.directed or u <= v:
                place = f"entry ({names[u]}, {names[v]})"
                self.add_edge(names[u], names[v], place, {"weight": weight} if weighted else {})

    def finish(self) -> Links:
        """Validate the collected edges, and return them with the nodes numbered 0 to n - 1."""
        if not self.edges:
            raise GraphError("the file contains no edges")
        self.notes += [NO_LINK] if self.has_zeros else []
        names = self._typed_names()
        self.edges = [(names[u], names[v], place, weight) for u, v, place, weight in self.edges]
        self.rated = [each._replace(source=names[each.source], target=names[each.target]) for each in self.rated]
        self._drop_plain_loops()
        losses, left_out = self._keep_working_links() if self.rated else ({}, "")
        graph = self._graph(names)
        nx.set_edge_attributes(graph, losses, "loss")
        warn_of(left_out)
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
        if what := " and ".join(sorted(self.unread & MEASURED)):
            if "*" in self.nodes:
                raise GraphError("* stands for all hosts only in a network; pass this file with --links FILE")
            self.notes.append(f"the {what} of its edges was ignored; pass latencies and bandwidths with --links")
        rates = set(filter(rate_named, self.unread)) if has_losses or not self.how.uses_rates else set()
        unread = sorted(self.unread - MEASURED - IDENTIFIERS - rates)
        if what := listed(map(repr, unread), most=4):
            self.notes.append(
                f"the numbers in {what} were ignored; edge weights must have the name 'weight', rounds 'round', and "
                "the rates of one graph 'delivery' or 'loss'"
            )

    def _numbered(self, graph: Graph, names: Mapping[Hashable, Any]) -> Links:
        """Return the graph and its rounds with numbered nodes. `names` is the result of `_typed_names`."""
        result = relabel(graph)
        order = {name: k for k, name in enumerate(node_order(graph))}
        called = [name_in(graph.nodes[name]) for name in order]
        if all(GENERATED.fullmatch(str(name)) for name in graph) and all(called) and len(set(called)) == len(called):
            nx.set_node_attributes(result, dict(enumerate(called)), "label")
        add_aliases(result, graph)
        rounds = renumbered(self.rounds, {name: order[typed] for name, typed in names.items()})
        notes = self.notes + self.summary
        return Links(result, rounds, self.form, notes, provenance=self.provenance, possible_rates=self.possible_rates)

    def _keep_working_links(self) -> tuple[dict[tuple[Hashable, Hashable], float], str]:
        """Keep one edge for each measured link that works, and return the result of `link_losses`."""
        rows = measured(self.rated, self.notes, is_given=bool(self.roles), may_repeat=IGNORED in self.roles)
        if not (self.roles or self.how.directed):
            require_directions(rows)
        self.directed = bool(self.how.directed) or (self.directed and not has_both_directions(rows))
        losses, note = link_losses(rows, one_way=self.directed)
        self.notes = [each for each in (*self.notes, note) if each and (self.directed or each != ONE_WAY_HEADER)]
        self.notes += [ONE_RATE] if repeats_losses(rows) else []
        self.provenance["loss_rates"] = "read"
        kept: dict[object, tuple[Hashable, Hashable, str, Any]] = {}
        for u, v, place, weight in self.edges:
            if u != v and (u, v) not in losses:
                raise GraphError(f"{place} has no delivery or loss rate, unlike other edges; give every edge one")
            if losses.get((u, v)) != 1:
                kept.setdefault(((u, v) if self.directed else frozenset((u, v)), weight), (u, v, place, weight))
        self.edges = list(kept.values())
        if not self.edges:
            raise GraphError(f"no link works: {note}")
        return losses, note

    def _drop_plain_loops(self) -> None:
        """Drop the self-loops without a weight, such as the ones on the diagonal of an adjacency matrix."""
        kept = [(u, v, place, weight) for u, v, place, weight in self.edges if u != v or weight is not None]
        if dropped := len(self.edges) - len(kept):
            self.notes.append(f"{count(dropped, 'self-loop')} dropped: the rule for the weights sets the self weights")
        self.edges = kept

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
        again: list[str] = []
        for u, v, place, weight in self.edges:
            data = {} if weight is None else {"weight": weight}
            if not graph.has_edge(u, v):
                graph.add_edge(u, v, **data)
                places[u, v] = place
                continue
            before = places.get((u, v)) or places[v, u]
            if graph.edges[u, v] != data:
                raise GraphError(f"{place}: the edge {u} - {v} was given with another weight before, in {before}")
            again.append(f"{u} - {v}" + (f", in {before} and {place}" if before != place else ""))
        if again and not self.rounds:
            self.notes.append(
                f"{count(len(again), 'edge')} given more than once, the first {again[0]}: duplicates were merged"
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
        spelt: dict[str, str] = {}
        for name in names:
            plain = normalize("NFKC", str(name)).casefold().rstrip(".")
            if isinstance(name, str) and (other := spelt.setdefault(plain, name)) != name:
                how = "case" if other.casefold() == name.casefold() else "spelling"
                self.notes.append(f"{other} and {name} differ only in {how}: treated as two nodes")


def _weight(value: Any, place: str) -> Fraction | float:
    """Read a weight, which may be text."""
    with suppress(TypeError, ValueError, OverflowError):
        number = read_number(value) if isinstance(value, str) else float(value)
        if number is not None and isfinite(number) and not isinstance(value, bool):
            return number
    raise GraphError(f"{place}: the weight {value!r} is not a finite number")
