"""Read a user's graph from files written by spreadsheets, networkx, SciPy, Gephi, yEd, igraph and Pajek.

Every reader produces the same list of edges between named nodes, which is validated and numbered in one place.
"""

from __future__ import annotations

import io
import re
from collections import Counter
from collections.abc import Callable, Hashable, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from fractions import Fraction
from functools import partial
from itertools import compress
from math import isfinite
from pathlib import Path
from typing import Any
from unicodedata import normalize

import networkx as nx
import numpy as np
from scipy import sparse

from topokit.errors import GraphError, InputError, count, listed, located
from topokit.graphs.links import NO_LINK, ROWS_SEND, Edges, Links, is_zero, node_order, relabel, renumbered
from topokit.matrix import Graph
from topokit.node_names import integer_of
from topokit.readers import matrix_files
from topokit.readers.adjacency_lists import require_spaces
from topokit.readers.edge_rows import EdgeTable, attributes_in, is_directed
from topokit.readers.edge_tables import MEASURED, Reading, edge_table, is_matrix, table_with_header
from topokit.readers.matrix_files import NUMBER, Matrices, named_numbers
from topokit.readers.objects import converted, needs_conversion
from topokit.readers.pajek import Pajek
from topokit.readers.table_extras import explained, refuse, totals_row
from topokit.readers.traces import LASTING, rounds_of_table
from topokit.system.garbage import collector_paused
from topokit.text.columns import IGNORED, summary
from topokit.text.files import MISSING, Table, as_text, read_bytes, read_json, read_number

__all__ = ["READERS", "links_of_file", "links_of_object", "read_graph", "relabel"]

IDENTIFIERS = {"id", "index", "key", "label", "name"}  # edge attributes whose numbers are no quantities
GENERATED = re.compile("n?[0-9]+")  # node ids that programs generate, such as "n0"; the real name is then an attribute
TUPLE = re.compile(r"(?m)^\([0-9]+, [0-9]+[0-9, ]*\) \(")  # as networkx writes the nodes of a grid


def read_graph(path: str | Path, *, directed: bool | None = None, header: str | None = None) -> Graph:
    r"""Read a graph from a file that networkx, SciPy, Gephi, yEd, igraph, Pajek or a person has written.

    Parameters
    ----------
    path : str or Path
        The suffix, optionally followed by ``.gz``, selects the format: a table of edges ``source,target,weight`` or a
        matrix (``.csv``, ``.tsv``, ``.txt``, ``.dat``, ``.edgelist``, ``.edges``; in UTF-8, UTF-16 or a Windows
        encoding), ``.adjlist``, ``.graphml``, ``.gml``, ``.net`` (Pajek), ``.json`` (node-link, neighbours or
        records), or a matrix (``.npy``, ``.npz``, ``.mtx``, ``.mat``). An adjacency matrix has the edge u -> v where
        A[u, v] is not 0. A mixing matrix, known by its sums of 1, has the edge j -> i where W[i, j] is not 0.
    directed : bool, optional
        Whether the edges of an edge table are directed. Other formats specify this themselves, and a matrix is
        undirected if it is symmetric. Default: Gephi's column ``Type`` if present, directed below the header
        ``sender,receiver``, and otherwise undirected.
    header : str, optional
        The roles of a table's columns; see `topokit.as_schedule`.

    Returns
    -------
    networkx.Graph or networkx.DiGraph
        A graph with nodes 0 to n - 1 (see `relabel`) and their names in the attribute ``label``. If the file has
        weights, edges have the attribute ``weight``: a float, or a Fraction if it is written as one ("1/3"). An edge u
        -> v means that u sends to v. Duplicate edges are merged, and self-loops without a weight are dropped, as
        are edges of weight 0. Warnings about ambiguous input are in ``graph["notes"]``.

    Examples
    --------
    >>> import tempfile
    >>> with tempfile.TemporaryDirectory() as folder:
    ...     file = Path(folder, "triangle.csv")
    ...     _ = file.write_text("source,target\na,b\nb,c\nc,a\n")
    ...     graph = read_graph(file)
    >>> list(graph.edges), graph.nodes[2]
    ([(0, 1), (0, 2), (1, 2)], {'label': 'c'})
    """
    suffix = _graph_suffix(path)
    if directed is not None and READERS[suffix] not in (_read_table, _read_adjlist, _read_json):
        raise GraphError(f"{path}: a {suffix} file already specifies whether it is directed; omit the option")
    try:
        data = read_bytes(path)
    except InputError as error:
        raise GraphError(str(error)) from None
    return links_of_file(path, data, Reading(directed, header, is_graph=True, merges=True)).merged()


def _graph_suffix(path: str | Path) -> str:
    suffix = matrix_files.suffix_of(path)
    if suffix not in READERS:
        raise GraphError(
            f"{path}: the name of a graph file must end in {', '.join(READERS)}, not {suffix or 'nothing'!r}"
        )
    return suffix


def links_of_file(path: str | Path, data: bytes, how: Reading, *, is_edges: bool = False) -> Links:
    """Read the content of a graph file. If it `is_edges` for sure, an unknown suffix means a table."""
    read = READERS.get(matrix_files.suffix_of(path), _read_table) if is_edges else READERS[_graph_suffix(path)]
    draft = _Draft(how)
    # The rows of a long table form no cycles, but the collector would search them again and again.
    with located(str(path), GraphError), collector_paused():
        read(draft, matrix_files.unpacked(data))
        if read is not _read_table and how.directed not in (None, draft.directed):
            raise GraphError(f"a {_graph_suffix(path)} file already specifies whether it is directed; omit the option")
        return draft.finish()


def links_of_object(what: Matrices | Table | Graph, how: Reading) -> Links:
    """Read an adjacency or mixing matrix, a table or a networkx graph as its file would be read."""
    draft = _Draft(how)
    _add_object(draft, what)
    return draft.finish()


def _add_object(draft: _Draft, what: Matrices | Table | Graph) -> None:
    if isinstance(what, Matrices):
        draft.add_matrices(what)
    elif isinstance(what, Table):
        _add_table(draft, what)
    else:
        _read_by_networkx(draft, "networkx", lambda: what)


@dataclass
class _Draft:
    """The graph while it is being read: nodes by name, and edges with their weights and places in the file."""

    how: Reading = field(default_factory=Reading)
    directed: bool = False
    form: str = "graph"
    rounds: list[Edges] = field(default_factory=list)
    nodes: dict[Hashable, dict[str, Any]] = field(default_factory=dict)
    edges: list[tuple[Hashable, Hashable, str, Any]] = field(default_factory=list)
    unread: set[str] = field(default_factory=set)  # the edge attributes that may have been meant as weights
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
        self._drop_plain_loops()
        names = self._typed_names()
        graph = self._graph(names)
        self._note_spellings(names.values())
        unweighted = [f"{place}: the edge {u} - {v}" for u, v, place, weight in self.edges if weight is None]
        if 0 < len(unweighted) < len(self.edges):
            self.notes.append(f"{unweighted[0]} has no weight, unlike other edges")
        if what := " and ".join(sorted(self.unread & MEASURED)):
            self.notes.append(f"the {what} of its edges was ignored; pass latencies and bandwidths with --links")
        if "loss" in self.unread:
            self.notes.append("the loss of its edges counts only in a table that is passed to --link-failures")
        if what := listed(map(repr, sorted(self.unread - MEASURED - IDENTIFIERS - {"loss"})), most=4):
            self.notes.append(
                f"the numbers in {what} were ignored; edge weights must have the name 'weight', and rounds 'round'"
            )
        result = relabel(graph)
        order = {name: k for k, name in enumerate(node_order(graph))}
        called = [_name_of(graph.nodes[name]) for name in order]
        if all(GENERATED.fullmatch(str(name)) for name in graph) and all(called) and len(set(called)) == len(called):
            nx.set_node_attributes(result, dict(enumerate(called)), "label")
        rounds = renumbered(self.rounds, {name: order[typed] for name, typed in names.items()})
        return Links(result, rounds, self.form, self.notes + self.summary, provenance=self.provenance)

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
        for one, other, place, weight in self.edges:
            u, v = names[one], names[other]
            data = {} if weight is None else {"weight": weight}
            if not graph.has_edge(u, v):
                graph.add_edge(u, v, **data)
                places[u, v] = place
                continue
            before = places.get((u, v)) or places[v, u]
            if graph.edges[u, v] != data:
                raise GraphError(f"{place}: the edge {one} - {other} was given with another weight before, in {before}")
            again.append(f"{one} - {other}" + (f", in {before} and {place}" if before != place else ""))
        if again and not self.rounds:
            self.notes.append(
                f"{count(len(again), 'edge')} given more than once, the first {again[0]}: duplicates were merged"
            )
        return graph

    def _note_spellings(self, names: Iterable[Any]) -> None:
        spelt: dict[str, str] = {}
        for name in names:
            plain = normalize("NFKC", str(name)).casefold().rstrip(".")
            if isinstance(name, str) and (other := spelt.setdefault(plain, name)) != name:
                how = "case" if other.casefold() == name.casefold() else "spelling"
                self.notes.append(f"{other} and {name} differ only in {how}: treated as two nodes")


def _name_of(attributes: dict[str, Any]) -> str | None:
    """Return a node's ``label`` or ``name`` attribute, or None."""
    return next((name for key in ("label", "name") if isinstance(name := attributes.get(key), str) and name), None)


def _weight(value: Any, place: str) -> Fraction | float:
    """Read a weight, which may be text."""
    with suppress(TypeError, ValueError, OverflowError):
        number = read_number(value) if isinstance(value, str) else float(value)
        if number is not None and isfinite(number) and not isinstance(value, bool):
            return number
    raise GraphError(f"{place}: the weight {value!r} is not a finite number")


def _read_table(draft: _Draft, data: bytes) -> None:
    _add_table(draft, table_with_header(_text_of_nodes(data)))


def _read_adjlist(draft: _Draft, data: bytes) -> None:
    text = _text_of_nodes(data)
    lines = [line for line in text.split("\n") if line.partition("#")[0].strip()]
    kind: Any = nx.DiGraph if draft.how.directed else nx.Graph
    _read_by_networkx(draft, "adjacency list", lambda: nx.parse_adjlist(lines, create_using=kind))
    draft.form = "adjacency list"
    require_spaces([line.partition("#")[0].split() for line in lines], text)


def _text_of_nodes(data: bytes) -> str:
    text = as_text(data)
    if TUPLE.search(text[:10_000]):
        raise GraphError(
            "the names of the nodes contain commas and spaces, as in (0, 1); save the graph with "
            "networkx.write_graphml, or number its nodes with networkx.convert_node_labels_to_integers"
        )
    return text


def _add_table(draft: _Draft, table: Table) -> None:
    with explained(table.rows):
        if draft.how.header is None and is_matrix(table):
            draft.add_matrices(matrix_files.table_matrices(table))
            return
        refuse(totals_row(table.rows))  # its label would become a node
        draft.notes += table.notes
        if table.rows:
            _read_edges(draft, edge_table(table, draft.how, draft.notes), table.separator)


def _read_edges(draft: _Draft, table: EdgeTable, separator: str) -> None:
    draft.form = "edge list"
    draft.directed = is_directed(table, draft.how.directed, draft.notes)
    has_clock = bool(table.clocks)
    for u, v in dict.fromkeys(table.pairs):
        if u and v:
            draft.nodes.update({u: {}, v: {}})
        elif u or v or not has_clock:
            line, cells = table.rows[table.pairs.index((u, v))]
            raise GraphError(f"line {line}: an edge needs source{separator}target, found {separator.join(cells)!r}")
    how = draft.how
    is_one_graph = how.merges or (how.is_graph and "end" in table.used and not table.is_given)
    if is_one_graph and how.round_length is None and LASTING.keys() & table.used:
        draft.notes.append("the links of all times were merged into one graph; for rounds, pass --round-length")
        has_clock = False
    if has_clock:
        draft.rounds, draft.provenance = rounds_of_table(table, how.round_length, draft.directed, draft.notes)
        rows = dict(zip(reversed(table.pairs), reversed(table.rows), strict=True))
        links = dict.fromkeys((u, v) for edges in draft.rounds for u, v, _ in edges)
        draft.edges += [(u, v, f"line {rows[u, v][0]}", None) for u, v in links]
    else:
        for row in compress(range(len(table.rows)), table.linked):
            draft.add_edge(*table.pairs[row], f"line {table.rows[row][0]}", attributes_in(table, row, separator))
    _note_columns(draft, table)


def _note_columns(draft: _Draft, table: EdgeTable) -> None:
    draft.has_zeros |= bool(table.zeros)
    if len(table.columns) > 2 or table.is_given:
        draft.summary = [summary(table.columns)]
    draft.provenance["columns"] = {
        "used": {role: column.heading for role, column in table.used.items()},
        "ignored": [column.heading for column in table.columns if column.role == IGNORED],
    }


def _read_by_networkx(draft: _Draft, what: str, read: Callable[[], Graph]) -> None:
    try:
        graph = read()
    except (nx.NetworkXError, LookupError, ValueError, TypeError, AttributeError, SyntaxError) as error:
        told = isinstance(error, (nx.NetworkXError, ValueError, SyntaxError)) and str(error)
        reason = (
            f"{error} is missing" if isinstance(error, KeyError) else told or "some of its fields have the wrong type"
        )
        raise GraphError(f"the file is not a {what} graph that can be used: {reason}") from None
    draft.directed = graph.is_directed()
    draft.nodes.update((node, dict(attributes)) for node, attributes in graph.nodes(data=True))
    defaults = graph.graph.get("edge_default", {}) if what == "GraphML" else {}
    for u, v, attributes in graph.edges(data=True):
        draft.add_edge(u, v, f"the edge {u} - {v}", defaults | attributes)


def _read_graphml(draft: _Draft, data: bytes) -> None:
    from xml.etree import ElementTree

    try:
        elements = ElementTree.fromstring(data).iter()
    # LookupError and ValueError come from an unknown or unsupported encoding.
    except (ElementTree.ParseError, LookupError, ValueError) as error:
        raise GraphError(f"the file is not well-formed XML: {error}") from None
    _read_by_networkx(draft, "GraphML", lambda: nx.read_graphml(io.BytesIO(data), node_type=str))
    # yEd marks all edges as directed, and draws undirected edges without arrows.
    arrows = [(each.get("source"), each.get("target")) for each in elements if each.tag.endswith("}Arrows")]
    if len(arrows) == len(draft.edges) and set(arrows) == {("none", "none")}:
        draft.directed = False


def _read_gml(draft: _Draft, data: bytes) -> None:
    text = as_text(data)
    if "multigraph" not in text:  # otherwise networkx rejects parallel edges
        text = re.sub(r"(?m)^(\s*graph\s*\[)", r"\1\n multigraph 1", text, count=1)
    labels = re.findall(r'(?m)^\s*label\s+("[^"]*"|\S+)\s*$', text)
    # networkx writes each node's name as a unique `label`, next to a generated `id`.
    named = len(set(labels)) == len(re.findall(r"(?m)^\s*node\b", text))
    _read_by_networkx(draft, "GML", lambda: nx.parse_gml(text, label="label" if named else "id"))


def _read_pajek(draft: _Draft, data: bytes) -> None:
    """Read a Pajek file. networkx's own reader supports neither mixed edge types nor edge lists."""
    file = Pajek()
    for number, line in enumerate(as_text(data).split("\n"), 1):
        file.read(line, f"line {number}")
    labels, matrix = file.labels, file.matrix
    if len(set(labels.values())) < len(labels):
        labels = {vertex: vertex for vertex in labels}
    draft.nodes.update((label, {}) for label in labels.values())
    if matrix:
        if labels and len(labels) != len(matrix):
            raise GraphError(f"there are {len(labels)} vertices, but the matrix has {count(len(matrix), 'row')}")
        numbers = named_numbers([(k, ["", *row]) for k, row in enumerate(matrix, 1)])
        draft.add_matrix(numbers, list(labels.values()) or None)
    draft.directed |= any(one_way for one_way, *_ in file.edges)
    for one_way, one, other, place, weight in file.edges:
        u, v = labels.get(one, one), labels.get(other, other)
        draft.add_edge(u, v, place, weight)
        if draft.directed and not one_way and u != v:
            draft.add_edge(v, u, place, weight)


def _read_json(draft: _Draft, data: bytes) -> None:
    if matrix_files.NESTED.match(as_text(data)):
        _read_table(draft, data)
        return
    document = read_json(as_text(data), finite=False)
    lists = [key for key in ("edges", "links") if isinstance(document, dict) and isinstance(document.get(key), list)]
    if not lists and needs_conversion(document):
        _add_object(draft, converted(document, draft.how.directed, has_roles=False))
        return
    if not lists or not isinstance(document.get("nodes"), list):
        raise GraphError(
            "node-link data must be an object with a list 'nodes' and a list 'edges'; save a matrix or a list of "
            "edges alone, as a JSON list of rows or as CSV"
        )
    if len(lists) > 1:
        raise GraphError("the file has both 'edges' and 'links'; keep one")
    if not isinstance(directed := document.get("directed", False), bool):
        raise GraphError(f"'directed' must be true or false, not {directed!r}")
    # Old versions of networkx refer to nodes by their position in the list, not by id.
    counted = lists == ["links"] and document.get("graph") == []

    def read() -> Graph:
        plain = document | {"graph": {}, "multigraph": True}
        graph: Graph = nx.node_link_graph(plain, edges=lists[0], name="position" if counted else "id")
        names = graph if counted else [node.get("id", k) for k, node in enumerate(document["nodes"])]
        for name, times in Counter([*names, *graph]).items():
            if times != 2:
                raise ValueError(f"'nodes' declares the node {name!r} {count(times - 1, 'time')}; expected once")
        return nx.relabel_nodes(graph, dict(graph.nodes(data="id"))) if counted else graph

    _read_by_networkx(draft, "node-link", read)


def _read_matrix(suffix: str, draft: _Draft, data: bytes) -> None:
    draft.add_matrices(matrix_files.read_matrices(data, suffix))


READERS: dict[str, Callable[[_Draft, bytes], None]] = {
    **dict.fromkeys((*matrix_files.TEXT, ".edgelist", ".edges"), _read_table),
    ".graphml": _read_graphml,
    ".gml": _read_gml,
    ".net": _read_pajek,
    ".json": _read_json,
    ".adjlist": _read_adjlist,
    **{suffix: partial(_read_matrix, suffix) for suffix in matrix_files.BINARY},
}
