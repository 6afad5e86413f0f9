"""Read a user's graph from files written by spreadsheets, networkx, SciPy, Gephi, yEd, igraph and Pajek.

Every reader produces the same list of edges between named nodes, which is validated and numbered in `GraphBuilder`.
"""

from __future__ import annotations

import io
import re
from collections import Counter
from collections.abc import Callable
from functools import partial
from itertools import chain, compress, product
from numbers import Real
from pathlib import Path
from typing import Any

import networkx as nx

from topokit.errors import GraphError, InputError, count, prefixing_errors
from topokit.graphs.attributes import (
    NODE_ID,
    OWN_ATTRIBUTES,
    all_attributes,
    graph_attributes,
)
from topokit.graphs.links import (
    Links,
    relabel,
)
from topokit.matrix import Graph
from topokit.readers import matrix_files
from topokit.readers.adjacency_lists import describe_name_mismatch, require_space_separated_names
from topokit.readers.edge_rows import EdgeTable, ReadOptions, infer_directed, read_edge_attributes
from topokit.readers.edge_tables import build_edge_table, read_table_with_comment_header
from topokit.readers.edges_or_matrix import is_matrix
from topokit.readers.graph_builder import ID_ATTRIBUTES, GraphBuilder, NamedEdge
from topokit.readers.matrix_files import Matrices, matrix_from_named_rows
from topokit.readers.objects import is_table_or_edge_data, to_table_or_graph
from topokit.readers.pajek import PajekParser
from topokit.readers.rate_matrices import RateMatrix, is_rate_matrix_header, read_rate_matrix
from topokit.readers.rates import find_rate_attribute, rate_column_for_name
from topokit.readers.round_attributes import ListedEdge, add_edges_by_round, find_round_attributes
from topokit.readers.traces import DURATION_ROLES, split_table_into_rounds
from topokit.system.garbage import garbage_collector_paused
from topokit.text.cells import Table
from topokit.text.columns import IGNORED_ROLE, describe_column_roles
from topokit.text.files import decode_text, read_bytes, read_json, refusing_deep_nesting
from topokit.text.pairs import ENDPOINT_ROLES, is_edge_header, is_marked_absent

__all__ = ["READERS", "links_of_file", "links_of_object", "read_graph", "relabel"]

GML_NUMPY_FLOAT_PATTERN = re.compile(r"(?m)(?<= )NP\.FLOAT64\(([^()\n]*)\)$")  # as networkx writes a float of NumPy 2
TUPLE_NODES_PATTERN = re.compile(r"(?m)^\([0-9]+, [0-9]+[0-9, ]*\) \(")  # as networkx writes the nodes of a grid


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
        ``sender,receiver`` and for lines such as ``a -> b``, and otherwise undirected.
    header : str, optional
        The roles of a table's columns; see `topokit.as_schedule`.

    Returns
    -------
    networkx.Graph or networkx.DiGraph
        A graph with nodes 0 to n - 1 (see `relabel`) and their names in the attribute ``label``. If the file has
        weights, edges have the attribute ``weight``: a float, or a Fraction if it is written as one ("1/3"). An edge u
        -> v means that u sends to v. Duplicate edges are merged, and self-loops without a weight are dropped, as
        are edges of weight 0. Measured delivery or loss rates become the attribute ``loss`` of each link (see
        `topokit.with_failures`), and a node's second name, such as its id, ``alias``. Notes on how the file was read
        are in ``graph["notes"]``. Other attributes, and columns with a heading, keep their names, but are dropped if
        rounds are merged.

    Raises
    ------
    GraphError
        If the file is missing or malformed, its suffix is unknown, an edge has two weights, or you pass `directed` for
        a format that specifies it.

    See Also
    --------
    topokit.design_graph : Give mixing weights to a graph.
    topokit.as_schedule : Convert a name, a file, a graph or matrices to a schedule.

    Notes
    -----
    Tables of edges, links, loss rates and label counts follow the same rules:

    - **Cells** are separated by tabs, semicolons, ``|`` or commas, whichever most lines have, or else by spaces, as in
      ``a b 0,25``. Empty rows and ``#`` comments are skipped. What pandas, NumPy, networkx and R write by default is
      read, with its row numbers.
    - **A sign**, as in ``a - b`` or ``a -> b: 0.5``, links two nodes. Quote names that contain a sign or spaces.
    - **The header** is the first row with known headings, such as ``source,target``, ``from,to`` or ``node``, in any
      letter case. The rows above it are titles. A first line whose words occur nowhere else, such as ``parent,child``,
      is also a header, and so are class numbers such as ``0,1,2`` or ``-1,1``. A first line such as ``alice,0,1`` above
      other names may be a header or a node, so it is refused. A first line that counts the nodes and edges is skipped.
      Above numbered nodes, ``0,1`` is an edge, so name a frame's columns before ``to_csv(index=False)``. A first line
      ``0,1,2`` may be a header or an edge, and is refused.
    - **Roles** come from the words of the headings, or from ``--header``, which names each column's role, with ``-`` to
      ignore one. ``--header source=a,target=b,-=note`` names columns by their headings, and the others are read as
      usual. ``comm_round`` and ``iter`` hold rounds, and ``total`` and ``sample_count`` are left out. A heading with an
      unknown word, such as ``disk_latency_ms``, gives no role. Without a header, the columns are
      ``source,target,weight`` (or ``loss``), or a node's name and its counts. If no heading names the nodes, they are
      the first two unknown columns. Other unknown columns are classes in label counts, and are otherwise ignored with a
      note. A row whose ``connected`` is false is no link. For label counts in JSON, ``--header label,node,count`` says
      that the outer keys are the labels.
    - **Values never give a column its role, but they can make a file ambiguous.** An example is a column of label
      counts that is the sum of the others.

    If no name in the file occurs on both sides of a sign, ``A - 1,2`` is the two nodes ``A - 1`` and ``2``.

    These tables of edges, links or label counts are refused as ambiguous:

    - A line such as ``hub - Room 1``, in which 1 may be a weight; write ``hub - "Room 1"``.
    - An edge list without a header whose first column may only number the rows, or whose weight may be a second
      neighbour, as in ``1 -> 2, 4``.
    - An edge list whose first line is ``0,1,2``, which may be the header that pandas writes.
    - An edge list with both directions of most edges, but not of all.
    - An unknown column that may say which nodes are linked or when, and an empty latency.
    - A heading such as ``build_step`` or ``disk_latency_ms``, whose last word suggests a role that nothing else
      supplies, if its cells fit that role.
    - Label counts of five or more rows with a column that is the sum of the others, or that stands beside percentages
      which sum to 100.
    - Label counts in JSON that are complete and not symmetric, with the same numbers as keys on both levels.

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
    suffix = _require_graph_suffix(path)
    if directed is not None and READERS[suffix] not in (_read_table, _read_adjlist, _read_json):
        raise GraphError(f"{path}: a {suffix} file already specifies whether it is directed; omit the option")
    try:
        data = read_bytes(path)
    except InputError as error:
        raise GraphError(str(error)) from None
    options = ReadOptions(directed, header, is_graph=True, merges=True, returns_weights=True, keeps_attributes=True)
    graph = links_of_file(path, data, options).as_one_graph()
    _unpack_own_attributes(graph)
    return graph


def _unpack_own_attributes(graph: Graph) -> None:
    """Make the file's other attributes ordinary ones, unless topokit would take them for names, weights or rates.

    The same holds for rounds, such as those in a column that ``header`` ignores.
    """
    rounds = find_round_attributes([data.get(OWN_ATTRIBUTES, {}) for data in graph.edges.values()])
    for data, name in product(graph.edges.values(), rounds):
        data.get(OWN_ATTRIBUTES, {}).pop(name, None)
    items = chain(graph.nodes.values(), graph.edges.values(), [graph.graph])
    for data in items:
        data.pop(NODE_ID, None)
        for name, value in data.pop(OWN_ATTRIBUTES, {}).items():
            if str(name).lower() not in ("weight", "value", *ID_ATTRIBUTES) and not rate_column_for_name(str(name)):
                data.setdefault(name, value)


def _require_graph_suffix(path: str | Path) -> str:
    suffix = matrix_files.format_suffix(path)
    if suffix not in READERS:
        raise GraphError(
            f"{path}: the name of a graph file must end in {', '.join(READERS)}, not {suffix or 'nothing'!r}"
        )
    return suffix


def links_of_file(path: str | Path, data: bytes, how: ReadOptions, *, is_edges: bool = False) -> Links:
    """Read the content of a graph file. If it `is_edges` for sure, an unknown suffix means a table."""
    if is_edges:
        suffix = matrix_files.format_suffix(path)
        read = READERS.get(suffix, _read_table)
    else:
        read = READERS[_require_graph_suffix(path)]

    def fill_builder(builder: GraphBuilder) -> None:
        content = matrix_files.decompress_if_gzip(data)
        if how.header and is_rate_matrix_header(how.header) and matrix_files.is_matrix_file(path, content):
            builder.add_rate_matrix(read_rate_matrix(content, how.header, matrix_files.format_suffix(path)))
            return
        read(builder, content)
        if read is not _read_table and how.directed not in (None, builder.directed):
            raise GraphError(
                f"a {_require_graph_suffix(path)} file already specifies whether it is directed; omit the option"
            )

    # The rows of a long table form no cycles, but the collector would search them again and again.
    with prefixing_errors(str(path), GraphError), refusing_deep_nesting(), garbage_collector_paused():
        return _build_links(fill_builder, how)


def links_of_object(what: Matrices | RateMatrix | Table | Graph, how: ReadOptions) -> Links:
    """Read a matrix, a table or a networkx graph as its file would be read."""
    return _build_links(partial(_add_object, what=what), how)


def _build_links(fill_builder: Callable[[GraphBuilder], None], options: ReadOptions) -> Links:
    builder = GraphBuilder(options)
    fill_builder(builder)
    return builder.build_links()


def _add_object(builder: GraphBuilder, what: Matrices | RateMatrix | Table | Graph) -> None:
    if isinstance(what, RateMatrix):
        builder.add_rate_matrix(what)
    elif isinstance(what, Matrices):
        builder.add_matrices(what)
    elif isinstance(what, Table):
        _add_table(builder, what)
    else:
        _read_with_networkx(builder, "networkx", lambda: what)


def _read_table(builder: GraphBuilder, data: bytes) -> None:
    _add_table(builder, read_table_with_comment_header(decode_text(data)))


def _read_adjlist(builder: GraphBuilder, data: bytes) -> None:
    text = decode_text(data)
    if TUPLE_NODES_PATTERN.search(text[:10_000]):
        raise GraphError(
            "the names of the nodes contain commas and spaces, as in (0, 1); save the graph with "
            "networkx.write_edgelist or networkx.write_graphml"
        )
    lines = [line for line in text.split("\n") if line.partition("#")[0].strip()]
    kind: Any = nx.DiGraph if builder.options.directed else nx.Graph
    _read_with_networkx(builder, "adjacency list", lambda: nx.parse_adjlist(lines, create_using=kind))
    builder.form = "adjacency list"
    rows = [line.partition("#")[0].split() for line in lines]
    require_space_separated_names(rows, text)
    nodes = [row[0] for row in rows]
    neighbours = [word for row in rows for word in row[1:]]
    mismatch = describe_name_mismatch(nodes, neighbours)
    if mismatch and builder.options.directed is None:
        raise GraphError(mismatch)


def _add_table(builder: GraphBuilder, table: Table) -> None:
    if builder.options.header is None and is_matrix(table):
        builder.add_matrices(matrix_files.matrices_from_table(table))
    elif table.rows:
        _add_edge_table(builder, build_edge_table(table, builder.options, builder.notes), table.separator)


def _add_edge_table(builder: GraphBuilder, table: EdgeTable, separator: str) -> None:
    builder.form = "edge list"
    builder.directed = infer_directed(table, builder.options.directed, builder.notes)
    has_times = bool(table.time_columns)
    _add_nodes(builder, table, separator)
    options = builder.options
    is_one_graph = options.merges or (options.is_graph and "end" in table.columns_by_role and not table.is_given)
    if is_one_graph and options.round_length is None and DURATION_ROLES.keys() & table.columns_by_role:
        builder.notes.append("the links of all times were merged into one graph; for rounds, pass --round-length")
        has_times = False
    if has_times:
        builder.rounds, builder.provenance, builder.round_graphs = split_table_into_rounds(
            table, options.round_length, builder.directed, builder.notes
        )
        first_rows = dict(zip(reversed(table.pairs), reversed(table.rows), strict=True))
        links = dict.fromkeys((u, v) for edges in builder.rounds for u, v, _ in edges)
        for u, v in links:
            line, _ = first_rows[u, v]
            builder.edges.append(NamedEdge(u, v, f"line {line}"))
    else:
        _add_rows_as_edges(builder, table)
    _record_column_roles(builder, table)


def _add_nodes(builder: GraphBuilder, table: EdgeTable, separator: str) -> None:
    """Add the nodes of all rows. Only a table with times may have rows without nodes."""
    for u, v in dict.fromkeys(table.pairs):
        if u and v:
            builder.nodes.update({u: {}, v: {}})
        elif u or v or not table.time_columns:
            line, cells = table.rows[table.pairs.index((u, v))]
            raise GraphError(f"line {line}: an edge needs source{separator}target, found {separator.join(cells)!r}")


def _add_rows_as_edges(builder: GraphBuilder, table: EdgeTable) -> None:
    """Add the links of a table without times, with their rates and attributes. Attributes may hold rounds."""
    edges = {}
    for row in compress(range(len(table.rows)), table.row_is_link):
        line, _ = table.rows[row]
        edges[row] = ListedEdge(*table.pairs[row], f"line {line}", read_edge_attributes(table, row))
    if table.attribute_texts and (names := find_round_attributes([edge.attributes for edge in edges.values()])):
        add_edges_by_round(builder, list(edges.values()), names)
        return
    for row, (u, v, place, attributes) in edges.items():
        if is_marked_absent(attributes):
            continue
        builder.add_edge(u, v, place, attributes)
        line, _ = table.rows[row]
        if line in table.attribute_texts:
            builder.add_rates(u, v, place, find_rate_attribute(attributes))
            builder.edge_attributes.append((u, v, attributes))
        else:
            builder.add_rates(u, v, place, table.rate_columns, row)
            if table.own_columns:
                builder.edge_attributes.append((u, v, table.own_attributes(row)))


def _record_column_roles(builder: GraphBuilder, table: EdgeTable) -> None:
    builder.given_roles = [column.role for column in table.columns] if table.is_given else []
    if table.has_header:
        builder.node_headings = [table.columns_by_role[role].heading for role in ENDPOINT_ROLES]
    builder.has_zero_weights |= bool(table.zero_weight_cells)
    has_unknown_headings = table.has_header and not is_edge_header([(0, [each.heading for each in table.columns])], 0)
    if len(table.columns) > 2 or table.is_given or has_unknown_headings:
        builder.summary = [describe_column_roles(table.columns)]
    builder.provenance["columns"] = {
        "used": {role: column.heading for role, column in table.columns_by_role.items()},
        "ignored": [column.heading for column in table.columns if column.role == IGNORED_ROLE],
    }


def _read_with_networkx(builder: GraphBuilder, format_name: str, parse_graph: Callable[[], Graph]) -> None:
    try:
        graph = parse_graph()
    except (nx.NetworkXError, LookupError, ValueError, TypeError, AttributeError, SyntaxError) as error:
        if isinstance(error, KeyError):
            reason = f"{error} is missing"
        elif isinstance(error, (nx.NetworkXError, ValueError, SyntaxError)) and str(error):
            reason = str(error)
        else:
            reason = "some of its fields have the wrong type"
        raise GraphError(f"the file is not a {format_name} graph that can be used: {reason}") from None
    builder.directed = graph.is_directed()
    builder.nodes.update((node, dict(attributes)) for node, attributes in graph.nodes(data=True))
    builder.graph_attributes = graph_attributes(graph)
    defaults = {}
    if format_name == "GraphML":
        defaults = builder.graph_attributes.pop("edge_default", {})
        if node_defaults := builder.graph_attributes.pop("node_default", {}):
            for node_data in builder.nodes.values():
                node_data[OWN_ATTRIBUTES] = node_defaults
    edges = [ListedEdge(u, v, f"the edge {u} - {v}", defaults | data) for u, v, data in graph.edges(data=True)]
    if names := find_round_attributes([edge.attributes for edge in edges]):
        add_edges_by_round(builder, edges, names)
        return
    for u, v, place, attributes in edges:
        if is_marked_absent(attributes):
            continue
        builder.edge_attributes.append((u, v, all_attributes(attributes)))
        builder.add_edge(u, v, place, attributes)
        builder.add_rates(u, v, place, find_rate_attribute(attributes))


def _read_graphml(builder: GraphBuilder, data: bytes) -> None:
    from xml.etree import ElementTree

    try:
        elements = ElementTree.fromstring(data).iter()
    # LookupError and ValueError come from an unknown or unsupported encoding.
    except (ElementTree.ParseError, LookupError, ValueError) as error:
        raise GraphError(f"the file is not well-formed XML: {error}") from None
    _read_with_networkx(builder, "GraphML", lambda: nx.read_graphml(io.BytesIO(data), node_type=str))
    # yEd marks all edges as directed, and draws undirected edges without arrows.
    arrows = [(element.get("source"), element.get("target")) for element in elements if element.tag.endswith("}Arrows")]
    if len(arrows) == len(builder.edges) and set(arrows) == {("none", "none")}:
        builder.directed = False


def _read_gml(builder: GraphBuilder, data: bytes) -> None:
    text = GML_NUMPY_FLOAT_PATTERN.sub(r"\1", decode_text(data))
    if "multigraph" not in text:  # otherwise networkx rejects parallel edges
        text = re.sub(r"(?m)^(\s*graph\s*\[)", r"\1\n multigraph 1", text, count=1)
    labels = re.findall(r'(?m)^\s*label\s+("[^"]*"|\S+)\s*$', text)
    # networkx writes each node's name as a unique `label`, next to a generated `id`.
    has_one_label_per_node = len(set(labels)) == len(re.findall(r"(?m)^\s*node\b", text))

    def parse_graph() -> Graph:
        graph: Graph = nx.parse_gml(text, label="id")
        node_labels = {data["label"] for data in graph.nodes.values() if isinstance(data.get("label"), str | Real)}
        # Other programs also label the graph and its edges, and may repeat labels. The ids then tell the nodes apart.
        if not has_one_label_per_node or len(node_labels) < len(graph):
            return graph
        names = {node: data.pop("label") for node, data in graph.nodes(data=True)}
        nx.set_node_attributes(graph, {node: node for node in names}, "alias")
        return nx.relabel_nodes(graph, names)

    _read_with_networkx(builder, "GML", parse_graph)


def _read_pajek(builder: GraphBuilder, data: bytes) -> None:
    """Read a Pajek file. networkx's own reader supports neither mixed edge types nor edge lists."""
    parser = PajekParser()
    for number, line in enumerate(decode_text(data).split("\n"), 1):
        parser.read(line, f"line {number}")
    labels = parser.labels
    matrix = parser.matrix
    if len(set(labels.values())) < len(labels):
        labels = {vertex: vertex for vertex in labels}
    builder.nodes.update((label, {"alias": vertex}) for vertex, label in labels.items())
    if matrix:
        if parser.first_mode_vertices:
            matrix = parser.matrix_of_both_modes()
        if labels and len(labels) != len(matrix):
            raise GraphError(f"there are {len(labels)} vertices, but the matrix has {count(len(matrix), 'row')}")
        numbers = matrix_from_named_rows([(k, ["", *row]) for k, row in enumerate(matrix, 1)])
        builder.add_matrix(numbers, list(labels.values()) or None)
    builder.directed |= any(edge.directed for edge in parser.edges)
    for edge in parser.edges:
        u = labels.get(edge.source, edge.source)
        v = labels.get(edge.target, edge.target)
        builder.add_edge(u, v, edge.place, edge.attributes)
        if builder.directed and not edge.directed and u != v:
            builder.add_edge(v, u, edge.place, edge.attributes)


def _read_json(builder: GraphBuilder, data: bytes) -> None:
    if matrix_files.NESTED_LIST_PATTERN.match(decode_text(data)):
        _read_table(builder, data)
        return
    document = read_json(decode_text(data), finite=False)
    edge_keys = [
        key for key in ("edges", "links") if isinstance(document, dict) and isinstance(document.get(key), list)
    ]
    if not edge_keys and is_table_or_edge_data(document):
        _add_object(builder, to_table_or_graph(document, builder.options.directed, has_roles=False))
        return
    if not edge_keys or not isinstance(document.get("nodes"), list):
        raise GraphError(
            "node-link data must be an object with a list 'nodes' and a list 'edges'; save a matrix or a list of "
            "edges alone, as a JSON list of rows or as CSV"
        )
    if len(edge_keys) > 1:
        raise GraphError("the file has both 'edges' and 'links'; keep one")
    directed = document.get("directed", False)
    if not isinstance(directed, bool):
        raise GraphError(f"'directed' must be true or false, not {directed!r}")
    # Old versions of networkx refer to nodes by their position in the list, not by id.
    by_position = edge_keys == ["links"] and document.get("graph") == []

    def parse_graph() -> Graph:
        plain = document | {"graph": {}, "multigraph": True}
        graph: Graph = nx.node_link_graph(plain, edges=edge_keys[0], name="position" if by_position else "id")
        if isinstance(document.get("graph"), dict):
            graph.graph.update(document["graph"])
        if by_position:
            names = list(graph)
        else:
            declared = document["nodes"]
            names = [node.get("id", k) for k, node in enumerate(declared)]
        # Each node occurs once in the graph, and must occur once among the declared names.
        for name, times in Counter([*names, *graph]).items():
            if times != 2:
                raise ValueError(f"'nodes' declares the node {name!r} {count(times - 1, 'time')}; expected once")
        if by_position:
            return nx.relabel_nodes(graph, dict(graph.nodes(data="id")))
        return graph

    _read_with_networkx(builder, "node-link", parse_graph)


def _read_matrix(suffix: str, builder: GraphBuilder, data: bytes) -> None:
    builder.add_matrices(matrix_files.read_matrices(data, suffix))


READERS: dict[str, Callable[[GraphBuilder, bytes], None]] = {
    **dict.fromkeys((*matrix_files.TEXT_SUFFIXES, ".edgelist", ".edges"), _read_table),
    ".graphml": _read_graphml,
    ".gml": _read_gml,
    ".net": _read_pajek,
    ".json": _read_json,
    ".adjlist": _read_adjlist,
    **{suffix: partial(_read_matrix, suffix) for suffix in matrix_files.BINARY_READERS},
}
