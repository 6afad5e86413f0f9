"""One small graph, saved as programs and people save it, and files that are refused with the place."""

import gzip
import io
import json
from fractions import Fraction
from pathlib import Path
from tempfile import TemporaryDirectory
from unicodedata import normalize

import networkx as nx
import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from scipy import io as scipy_io
from scipy import sparse

from topokit import as_schedule, design_graph
from topokit.errors import GraphError
from topokit.readers.files import read_graph, relabel
from topokit.schedule.export import to_graphml, to_node_link
from topokit.weights import given_weights, metropolis_hastings_weights


@pytest.fixture
def read(tmp_path):
    """Write a file and read the graph in it."""

    def write_and_read(name, content, **options):
        content = json.dumps(content) if isinstance(content, dict) else content
        (tmp_path / name).write_bytes(content.encode() if isinstance(content, str) else content)
        return read_graph(tmp_path / name, **options)

    return write_and_read


def edges(graph):
    return {(u, v): data.get("weight") for u, v, data in graph.edges(data=True)}


def labels(graph):
    return list(dict(graph.nodes(data="label")).values())


def named_edges(graph):
    return {frozenset((graph.nodes[u]["label"], graph.nodes[v]["label"])) for u, v in graph.edges}


# --- tables -----------------------------------------------------------------------------------------------------------

ROWS = [("source", "target"), ("Zürich", "#7"), ("#7", "Oslo"), ("Oslo", "gpu a")]


@pytest.mark.parametrize("separator", [",", ";", "\t", " "])
def test_edge_lists_read_alike(read, separator):
    def quoted(rows):
        return "".join(separator.join(f'"{cell}"' for cell in row) + "\n" for row in rows)

    plain = quoted(ROWS)
    texts = {
        "plain": plain,
        "no header": quoted(ROWS[1:]),
        "old Mac": plain.replace("\n", "\r"),
        "title, empty rows and a remark": f"# my hosts\n\n{plain}\n",
        "both directions": quoted(ROWS + [row[::-1] for row in ROWS[1:]]),
        "upper case, other order": quoted([("TO", "FROM"), *(row[::-1] for row in ROWS[1:])]),
        "letters in parts": normalize("NFD", plain),
        "padded": plain.replace("\n", f"{separator * 3}\n") if separator != " " else plain,
    }
    files = {what: text.encode() for what, text in texts.items()}
    files |= {encoding: plain.replace("\n", "\r\n").encode(encoding) for encoding in ("utf-8-sig", "utf-16", "cp1252")}
    for what, data in files.items():
        assert named_edges(read("g.csv", data)) == {frozenset(row) for row in ROWS[1:]}, what


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("Source,Target,Weight\r\n0,1,0.5\r\n1,2,1/3\r\n", {(0, 1): 0.5, (1, 2): Fraction(1, 3)}),
        ("\ufeffid;Target;Source;Type;Weight\n7;1;0;Undirected;2\n", {(0, 1): 2.0}),
        ('source,target,weight\n"0","1"\n"1","1",0.25\n', {(0, 1): None, (1, 1): 0.25}),
        ("0;1;0,5\n1;2;0,25\n", {(0, 1): 0.5, (1, 2): 0.25}),
        ("0 1 {'weight': 0.5, 'colour': 'red, or blue'}\n1 2 {}\n", {(0, 1): 0.5, (1, 2): None}),
        ("0,1,1\n1,2,1\n2,0,1\n", {(0, 1): 1, (1, 2): 1, (0, 2): 1}),
        ("0 1 1 0\n1 0 0 0\n1 0 0 1\n0 0 1 0\n", {(0, 1): None, (0, 2): None, (2, 3): None}),
        (",a,b,c\na,0,0.5,\nb,0.5,0,2\nc,,2,0\n", {(0, 1): 0.5, (1, 2): 2.0}),
    ],
)
def test_weights_and_matrices_in_tables(read, text, expected):
    graph = read("g.csv", text)
    assert edges(graph) == expected
    assert not graph.is_directed()


def test_direction_and_names_of_tables(read):
    assert edges(read("g.csv", "0,1\n1,0\n", directed=True)) == {(0, 1): None, (1, 0): None}
    assert read("g.csv", "Source,Target,Type\n0,1,Directed\n1,0,directed\n").is_directed()
    one_way = read("g.csv", ",7,8,9\n7,0,1,0\n8,0,0,1\n9,1,0,0\n")
    assert edges(one_way) == {(0, 1): None, (1, 2): None, (2, 0): None}
    for text, names in (
        ("30,5\n5,100\n", [5, 30, 100]),
        ("z,a\na,m\n", ["z", "a", "m"]),
        ("07,7\n7,9\n", ["07", "7", "9"]),
    ):
        assert labels(read("g.csv", text)) == names


def test_relabel_changes_only_the_node_numbers():
    graph = nx.DiGraph([("b", "a", {"weight": 2})])
    graph.nodes["a"]["rack"] = 3
    result = relabel(graph)
    assert list(result.edges(data=True)) == [(0, 1, {"weight": 2})]
    assert dict(result.nodes(data=True)) == {0: {"label": "b"}, 1: {"label": "a", "rack": 3}}
    assert list(relabel(nx.path_graph(3)).nodes(data=True)) == [(0, {}), (1, {}), (2, {})]


@pytest.mark.parametrize(
    ("text", "notes"),
    [
        (
            "#rack7,a\na,b\n",
            [
                "line 1 begins with # and was skipped as a comment: '#rack7,a'; "
                "if it begins with a name, put the name in quotes"
            ],
        ),
        ("host,peer\na,b\nb,c\n", []),
        (
            "left,right\na,b\nb,c\n",
            ["columns used: left as source, right as target; ignored: none"],
        ),
        ("a,b\nb,a\nb,c\n", []),
        ("a1,b\nb,A1\n", ["a1 and A1 differ only in case: treated as two nodes"]),
        (
            "source,target,Latency\na,b,7\n",
            [
                "the latency of its edges was ignored; pass latencies and bandwidths with --links",
                "columns used: source, target; ignored: Latency",
            ],
        ),
    ],
)
def test_ambiguous_input_gets_a_note(read, text, notes):
    assert read("g.csv", text).graph["notes"] == notes


def test_weights_of_a_file_are_used(read):
    W = given_weights(read("g.csv", "source,target,weight\n0,1,1/3\n1,2,1/3\n"))
    assert W.is_exact
    np.testing.assert_array_equal(W.to_dense(), metropolis_hastings_weights(nx.path_graph(3)).to_dense())
    with pytest.raises(
        GraphError, match=r"every round multiplies errors by 322\.6; mixing weights must be fractions of 1"
    ):
        design_graph(read("g.csv", "source,target,weight\na,b,7\nb,c,160\n"), "given")


# --- programs ---------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("directed", [False, True])
@pytest.mark.parametrize("attribute", ["weight", "Weight", "value"])
def test_what_networkx_and_scipy_write_is_read(read, tmp_path, directed, attribute):
    graph = nx.gnp_random_graph(12, 0.4, seed=4, directed=directed)
    weights = {(u, v): (u + 2 * v) / 8 for u, v in graph.edges}
    nx.set_edge_attributes(graph, weights, attribute)
    nx.write_graphml(graph, tmp_path / "g.graphml")
    nx.write_gml(graph, tmp_path / "g.gml")
    texts = {f"{key}.json": json.dumps(nx.node_link_data(graph, edges=key)) for key in ("edges", "links")}
    for name, text in texts.items():
        (tmp_path / name).write_text(text)
    matrix = nx.to_scipy_sparse_array(graph, weight=attribute, format="csr")
    sparse.save_npz(tmp_path / "g.npz", matrix)
    scipy_io.mmwrite(tmp_path / "g.mtx", matrix)
    (tmp_path / "g.json.gz").write_bytes(gzip.compress(texts["edges.json"].encode()))
    for name in ("g.graphml", "g.gml", "edges.json", "links.json", "g.json.gz", "g.npz", "g.mtx"):
        found = read_graph(tmp_path / name)
        assert (found.is_directed(), edges(found)) == (directed, weights), name


@pytest.mark.parametrize(
    "W",
    [
        [[0.75, 0.25, 0], [0.25, 0.25, 0.5], [0, 0.5, 0.5]],
        [[0, 0.75, 0.25], [0.25, 0, 0.75], [0.75, 0.25, 0]],
        [[0.5, 0, 0.25], [0.5, 0.5, 0], [0, 0.5, 0.75]],
    ],
    ids=["symmetric", "without self weights", "push-sum"],
)
def test_an_exported_graph_reads_back_with_its_weights(tmp_path, W):
    matrix = as_schedule(W).round(0)
    (tmp_path / "g.graphml").write_bytes(to_graphml(matrix, directed=None))
    (tmp_path / "g.json").write_text(json.dumps(to_node_link(matrix)))
    for name in ("g.graphml", "g.json"):
        np.testing.assert_allclose(as_schedule(tmp_path / name).round(0).to_dense(), W)
    assert as_schedule(tmp_path / "g.json", weights="push-sum").origin.weights == "push-sum"


def test_a_graph_of_a_mixing_matrix_keeps_its_weights():
    W = np.array([[0.75, 0.25, 0], [0.25, 0.25, 0.5], [0, 0.5, 0.5]])
    np.testing.assert_allclose(as_schedule(nx.from_numpy_array(W)).round(0).to_dense(), W)


def test_graphml_node_names_and_undirected_yed_edges_are_read(read):
    """As Gephi and igraph name nodes, and yEd draws edges that have no direction."""
    keys = '<key id="n" for="node" attr.name="name" attr.type="string"/>'
    keys += '<key id="g" for="edge" yfiles.type="edgegraphics"/>'
    nodes = "".join(f'<node id="n{k}"><data key="n">host {k}</data></node>' for k in range(3))
    drawn = '<data key="g"><y:PolyLineEdge><y:Arrows source="none" target="{}"/></y:PolyLineEdge></data>'
    for arrow, directed in (("none", False), ("standard", True)):
        lines = "".join(f'<edge source="n{k}" target="n{(k + 1) % 3}">{drawn.format(arrow)}</edge>' for k in range(3))
        graph = read(
            "g.graphml",
            '<graphml xmlns="http://graphml.graphdrawing.org/xmlns" xmlns:y="http://www.yworks.com/xml/graphml">'
            f'{keys}<graph edgedefault="directed">{nodes}{lines}</graph></graphml>',
        )
        assert (graph.is_directed(), labels(graph)) == (directed, ["host 0", "host 1", "host 2"])


def test_old_node_link_json_refers_to_nodes_by_position(read):
    """As networkx wrote them before version 2: known by a list under "graph"."""
    nodes = [{"id": node} for node in (2, 0, 1, 3)]
    links = [{"source": k, "target": k + 1} for k in range(3)]
    assert sorted(read("old.json", {"graph": [], "nodes": nodes, "links": links}).edges) == [(0, 1), (0, 2), (1, 3)]
    assert sorted(read("new.json", {"graph": {}, "nodes": nodes, "links": links}).edges) == [(0, 1), (1, 2), (2, 3)]


PAJEK = '*Vertices 4\n1 "a"\n2 "b c"\n3 d\n'  # the fourth has no line of its own


@pytest.mark.parametrize(
    ("sections", "directed", "expected"),
    [
        ("*Arcs\n*Edges\n1 2 1\n2 3 0.5\n3 4\n", False, {(0, 1): 1, (1, 2): 0.5, (2, 3): None}),
        ("*Edgeslist\n1 2 3 4\n2 3\n", False, {(0, 1): None, (0, 2): None, (0, 3): None, (1, 2): None}),
        ("*arcslist\n1 2 3\n2 1\n", True, {(0, 1): None, (0, 2): None, (1, 0): None}),
        ("% both\n*Edges\n1 2 2\n*Arcs\n2 3 1 c Blue\n", True, {(0, 1): 2, (1, 0): 2, (1, 2): 1}),
        ("*Matrix\n0 1 0 0\n1 0 3 0\n0 3 0 0\n0 0 0 0\n", False, {(0, 1): 1, (1, 2): 3}),
    ],
)
def test_sections_of_pajek(read, sections, directed, expected):
    graph = read("g.net", PAJEK + sections)
    assert labels(graph) == ["a", "b c", "d", "4"]
    assert (graph.is_directed(), edges(graph)) == (directed, expected)


def test_a_two_mode_matrix_of_pajek_links_the_first_vertices_to_the_others(read):
    graph = read("g.net", "*Vertices 5 2\n*Matrix\n1 1 0\n0 1 1\n")
    assert (graph.is_directed(), sorted(graph.edges)) == (False, [(0, 2), (0, 3), (1, 3), (1, 4)])


# --- what is refused --------------------------------------------------------------------------------------------------


def link(nodes, edges, **more):
    return {"nodes": [{"id": node} for node in nodes], "edges": edges, **more}


def archive(matrix):
    buffer = io.BytesIO()
    sparse.save_npz(buffer, sparse.csr_array(matrix))
    return buffer.getvalue()


@pytest.mark.parametrize(
    ("name", "content", "message"),
    [
        (
            "g.xlsx",
            "0,1",
            "must end in .csv, .tsv, .txt, .dat, .edgelist, .edges, .graphml, .gml, .net, .json, .*, .mat, not '.xlsx'",
        ),
        ("g.csv", "source,target\n", "the file contains no edges"),
        ("g.csv", "0,1\n1\n", "line 2: an edge needs source,target"),
        ("g.csv", "0,1,2,3\n", "line 1: 4 columns without a header"),
        ("g.csv", "0,1,1,000\n", "4 columns"),
        ("g.csv", "0;1;1,000\n", "line 1: the weight '1,000' is not a finite number"),
        ("g.csv", f"0,1,{10**400}/3\n", "'column 3' holds text, such as '10+'"),
        ("g.csv", "1,3,1\n0,1,nan\n", "line 2: the weight 'nan' is not a finite number"),
        (
            "g.csv",
            "0,1,1\n1,0,2\n",
            "line 2: the edge 1 - 0 was given with another weight before, in line 1; .*--directed$",
        ),
        (
            "g.csv",
            "id,left,right\n0,a,b\n",
            "line 1 does not name the two node columns.* --header source=HEADING,target=HEADING",
        ),
        ("g.csv", "0,1,{1\n", "line 1: '{1' cannot be read as edge attributes"),
        ("g.csv", "source,target,type\n0,1,Mutual\n", "line 2: the type of an edge must be 'Directed' or 'Undirected'"),
        ("g.csv", "source,target,type\n0,1,Directed\n1,2,Undirected\n", "line 3: .* conflicts with an earlier edge"),
        ("g.csv", ",a,b\na,0,1\nb,1,x\n", "line 3: the weight 'x' is not a finite number"),
        ("g.csv", b"PK\x03\x04\0", "the file is not text; if it is a spreadsheet, save it as CSV"),
        ("g.json", "{", "line 1, column 2: the file is not JSON"),
        ("g.json", '{"nodes": [], "nodes": []}', "the key 'nodes' is given twice"),
        ("g.json", {"nodes": [{"id": 0}]}, "a list 'edges'"),
        ("g.json", link([0, 1], [], links=[]), "both 'edges' and 'links'"),
        ("g.json", link([0, 1], [], directed="no"), "'directed' must be true or false, not 'no'"),
        ("g.json", link([0, 0], []), "'nodes' declares the node 0 2 times; expected once"),
        ("g.json", link([0, 1], [{"source": 0}]), "can be used: 'target' is missing"),
        ("g.json", link([0, 1], [{"source": 0, "target": 5}]), "'nodes' declares the node 5 0 times"),
        ("g.graphml", "<graphml", "the file is not well-formed XML"),
        ("g.graphml", "<svg></svg>", "not a GraphML graph that can be used"),
        ("g.net", "*Vertices\n", "line 1: .* as in"),
        ("g.net", "*Vertices 2\n*Edges\n1\n", "line 3: .* found '1'"),
        ("g.net", "*Vertices 2\n*Matrix\n0 1 0\n1 0 1\n0 1 0\n", "there are 2 vertices, but the matrix has 3 rows"),
        ("g.net", "*Vertices 3 1\n*Matrix\n1 1 1\n", "needs a matrix with 1 row of 2 numbers"),
        ("g.npz", b"no zip", "not an archive saved by NumPy or SciPy"),
        ("g.npz", archive(np.ones((2, 3))), r"square, got shape \(2, 3\)"),
        ("g.npz", archive(np.full((2, 2), 1j)), "real numbers, got complex128"),
        ("g.mtx", b"no matrix", "not in MatrixMarket format"),
    ],
    ids=range(33),
)
def test_malformed_files_are_refused_with_the_place(read, tmp_path, name, content, message):
    with pytest.raises(GraphError, match=message) as caught:
        read(name, content)
    assert str(caught.value).startswith(str(tmp_path / name))
    assert "\n" not in str(caught.value)


def test_directed_option_is_refused_if_the_file_states_the_direction(read):
    with pytest.raises(GraphError, match="omit the option"):
        read("g.json", link([0, 1], []), directed=True)
    with pytest.raises(GraphError, match="or with the requested direction"):
        read("g.csv", "source,target,type\n0,1,Undirected\n", directed=True)


@settings(max_examples=60, deadline=None, derandomize=True)
@given(st.data())
def test_damaged_files_are_read_or_refused_in_one_sentence(data):
    graph = nx.cycle_graph(4)
    texts = {
        ".csv": "source,target,weight\n0,1,0.5\n1,2,0.25\n",
        ".txt": ",a,b\na,0,1\nb,1,0\n",
        ".net": PAJEK + "*Edges\n1 2 1\n*Arcslist\n2 3 4\n",
        ".gml": "\n".join(nx.generate_gml(graph)),
        ".graphml": "\n".join(nx.generate_graphml(graph)),
        ".json": json.dumps(nx.node_link_data(graph, edges="edges")),
    }
    suffix = data.draw(st.sampled_from(list(texts)))
    text = texts[suffix]
    start, length = data.draw(st.integers(0, len(text))), data.draw(st.integers(0, 8))
    text = text[:start] + data.draw(st.text("*\"'0-,;| \n{}[]<>/aE", max_size=4)) + text[start + length :]
    with TemporaryDirectory() as folder:
        file, said = Path(folder, f"g{suffix}"), ""
        file.write_text(text)
        try:
            assert read_graph(file).number_of_edges() > 0
        except GraphError as error:
            said = str(error)
        assert "\n" not in said


NUMBERED = "source,target\n{},1\n1,2\n2,3\n3,0\n0,2\n3,4\n"


@pytest.mark.parametrize("missing", ["n/a", "NaN", "NULL", "-"])
def test_a_missing_value_among_numbered_nodes_is_refused(tmp_path, missing):
    (tmp_path / "edges.csv").write_text(NUMBERED.format(missing))
    with pytest.raises(
        GraphError, match=f"line 2: '{missing}' looks like a missing value, because the other nodes are numbers"
    ):
        read_graph(tmp_path / "edges.csv")


def test_a_name_among_numbered_nodes_is_pointed_out(tmp_path):
    (tmp_path / "edges.csv").write_text(NUMBERED.format("O"))
    assert read_graph(tmp_path / "edges.csv").graph["notes"] == [
        "line 2: 'O' is not a number, unlike most nodes: all nodes are read as names and renumbered"
    ]
    (tmp_path / "regions.csv").write_text("source,target\nNA,EU\nEU,SA\n")
    assert read_graph(tmp_path / "regions.csv").nodes[0] == {"label": "NA"}
