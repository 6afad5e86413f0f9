"""Names such as (1, 1) and 0,1 stay whole, in ``without`` and in edge lists."""

import networkx as nx
import numpy as np
import pytest

import topokit
from topokit.errors import InputError

GRID = nx.grid_2d_graph(3, 3)
TORUS = nx.grid_2d_graph(4, 4, periodic=True)
SPELLINGS = {
    "tuple": str,
    "pair": "{0[0]},{0[1]}".format,
    "triple": "{0[0]},{0[1]},-1".format,
    "words": "rack{0[0]},gpu{0[1]}".format,
    "tuple of words": lambda node: str((f"rack{node[0]}", node[1])),
    "nested": lambda node: str((node, 0)),
}


def ring_gap(nodes):
    return (2 - 2 * np.cos(2 * np.pi / nodes)) / 3


def path_gap(nodes):
    return (2 - 2 * np.cos(np.pi / nodes)) / 3


@pytest.mark.parametrize(
    "without", [(1, 1), "(1, 1)", "(1,1)", [(1, 1)], ["(1, 1)"], ((1, 1),), {(1, 1)}, tuple(np.array([1, 1]))]
)
def test_a_grid_without_its_centre_is_a_ring(without):
    assert topokit.spectral_gap(GRID, without=without) == pytest.approx(ring_gap(8))
    assert topokit.compare(GRID, without=without, columns=["gap"]).rows[0]["gap_per_round"] == pytest.approx(
        ring_gap(8)
    )
    assert topokit.analyze(topokit.design(GRID), without=without).without.lost == ("(1, 1)",)
    saved = topokit.design(GRID, without=without)
    assert topokit.spectral_gap(saved, without=without) == pytest.approx(ring_gap(8))


@pytest.mark.parametrize("spelling", SPELLINGS)
def test_several_names_with_commas_are_removed(spelling):
    name = SPELLINGS[spelling]
    graph, gone = nx.relabel_nodes(GRID, name), [name((1, 1)), name((0, 0))]
    for without in (gone, tuple(gone), ",".join(gone), ", ".join([*gone, "strays"])):
        assert topokit.spectral_gap(graph, without=without) == pytest.approx(path_gap(7))


def test_a_tuple_or_text_that_is_no_name_lists_nodes():
    for without in ((0, 1), "0,1", "0, 1", ["0", "1"], ["0,1"], np.array([0, 1]), range(2)):
        assert topokit.spectral_gap(nx.cycle_graph(7), without=without) == pytest.approx(path_gap(5))
    assert topokit.spectral_gap(nx.cycle_graph(7), without=()) == pytest.approx(ring_gap(7))


@pytest.mark.parametrize(("spelling", "without"), [("tuple", (5, 5)), ("tuple", "(5, 5)"), ("pair", "5,5")])
def test_unknown_coordinates_are_not_read_as_ranks(spelling, without):
    with pytest.raises(InputError, match="--without: no node is called"):
        topokit.spectral_gap(nx.relabel_nodes(GRID, SPELLINGS[spelling]), without=without)


def edges_in(file, **keywords):
    graph = topokit.read_graph(file, **keywords)
    return {frozenset(graph.nodes[end]["label"] for end in edge) for edge in graph.edges}


@pytest.mark.integration
@pytest.mark.parametrize("spelling", SPELLINGS)
@pytest.mark.parametrize("separator", [" ", "\t", ";"])
@pytest.mark.parametrize("form", ["{} {}", "{} {} {{}}", "{} {} 1", '"{}" "{}"', "header"])
def test_an_edge_list_keeps_its_names_whole(tmp_path, spelling, separator, form):
    torus = nx.relabel_nodes(TORUS, SPELLINGS[spelling])
    # Without a header, 0,1 is a number with a decimal comma.
    header = [f"source{separator}target{separator}weight"] if form == "header" or spelling == "pair" else []
    line = form.replace("header", "{} {}")
    if separator == " " and "(" not in next(iter(torus)):
        line = line.replace("{} {}", '"{}" "{}"', 1)  # a comma would separate the cells
    line = line.replace(" ", separator)
    file = tmp_path / "torus.txt"
    file.write_text("\n".join([*header, *(line.format(u, v) for u, v in torus.edges)]))
    assert edges_in(file) == set(map(frozenset, torus.edges))
    assert topokit.spectral_gap(file) == pytest.approx(0.4)


@pytest.mark.parametrize("delimiter", [" ", ",", "\t"])
def test_the_grid_that_networkx_writes_is_read(tmp_path, delimiter):
    nx.write_edgelist(TORUS, tmp_path / "torus.edges", delimiter=delimiter)
    assert edges_in(tmp_path / "torus.edges") == {frozenset(map(str, edge)) for edge in TORUS.edges}


def test_rates_and_rounds_belong_to_whole_names(tmp_path):
    file = tmp_path / "links.txt"
    file.write_text("source;target;loss\n0,0;0,1;0.1\n0,1;1,1;0.3\n")
    expected = nx.Graph([(0, 1, {"loss": 0.1}), (1, 2, {"loss": 0.3})])
    assert topokit.spectral_gap(file) == topokit.spectral_gap(expected)
    assert topokit.spectral_gap(nx.path_graph(["0,0", "0,1", "1,1"]), link_failures=file) == topokit.spectral_gap(file)
    file.write_text("round;source;target\n0;0,0;0,1\n1;0,1;1,1\n")
    assert topokit.as_schedule(file) == topokit.as_schedule([nx.Graph([(0, 1)]), nx.Graph([(1, 2)])])


@pytest.mark.parametrize("header", ["", "source target\n"])
def test_names_with_commas_between_spaces_need_quotes(tmp_path, header):
    file = tmp_path / "star.txt"
    file.write_text(header + "hub,a rack,b\nhub,a rack,c\nhub,a rack,d\n")
    with pytest.raises(InputError, match="a name with a comma but no quotes"):
        topokit.as_schedule(file)
    file.write_text('"hub,a","rack,b"\n"hub,a","rack,c"\n"hub,a","rack,d"\n')
    assert topokit.as_schedule(file) == topokit.design("star", 4)


def test_spaces_within_cells_and_decimal_commas_are_no_names(tmp_path):
    file = tmp_path / "table.csv"
    file.write_text("source,target,weight\noslo,new york,1\nlima,new york,1\n")
    assert edges_in(file) == {frozenset(["oslo", "new york"]), frozenset(["lima", "new york"])}
    file.write_text("source,target,ports,year,month\n1,2,80 443,2020,1\n2,3,22 80,2021,1\n")
    assert edges_in(file, header="source,target,-,-,-") == {frozenset([1, 2]), frozenset([2, 3])}
    file.write_text("(a) (b),c\nc,d\n")
    assert edges_in(file) == {frozenset(["(a) (b)", "c"]), frozenset("cd")}
    file.write_text("0,5;0,5\n0,5;0,5\n0,8;0,2\n0,2;0,8\n")
    rounds = [W.to_dense().tolist() for W in topokit.as_schedule(file).rounds]
    assert rounds == [[[0.5, 0.5], [0.5, 0.5]], [[0.8, 0.2], [0.2, 0.8]]]


def test_tuples_beside_other_names_stay_whole(tmp_path):
    names = ["(0, 0)", "(0, 1)", "hub", "(1, 1)"]
    file = tmp_path / "path.txt"
    file.write_text("".join(f"{u} {v}\n" for u, v in nx.path_graph(names).edges))
    assert topokit.as_schedule(file).labels == tuple(names)
    assert topokit.spectral_gap(file) == topokit.spectral_gap(nx.path_graph(len(names)))


def test_other_names_still_work_beside_a_name_with_a_comma():
    expected = pytest.approx(topokit.spectral_gap("path", 4))
    assert topokit.spectral_gap(nx.cycle_graph(["Washington, DC", *"bcde"]), without=["c"]) == expected
    assert topokit.spectral_gap(nx.cycle_graph(["a", "b)", *"cdef"]), without="c,b)") == expected
