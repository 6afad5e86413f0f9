"""Matrices inside other programs' files, and the totals and units that people add to tables."""

import json

import numpy as np
import pytest
from scipy.io import savemat

from topokit import InputError, as_schedule, design_graph, read_graph
from topokit.network import Network
from topokit.readers.matrix_files import read_matrices

EYE = np.eye(4)
W = 0.5 * EYE + 0.375 * np.roll(EYE, 1, 1) + 0.125 * np.roll(EYE, 2, 1)
RING = (np.roll(EYE, 1, 1) + np.roll(EYE, -1, 1)).astype(int)
ROUNDS = np.array([(k * EYE + np.roll(EYE, 1, 1)) / (k + 1) for k in range(1, 5)])


@pytest.fixture
def file(tmp_path):
    def write(content, name="table.csv"):
        text = content if isinstance(content, str) else "\n".join(",".join(map(str, row)) for row in content)
        (tmp_path / name).write_text(text)
        return tmp_path / name

    return write


@pytest.mark.parametrize(("text", "name"), [(json.dumps(W.tolist()), "w.json"), (str(W), "w.txt"), (repr(W), "w.txt")])
def test_a_list_of_rows_is_a_matrix(file, text, name):
    assert np.array_equal(as_schedule(file(text, name)).round(0).to_dense(), W)
    assert np.array_equal(design_graph(read_graph(file(text, name)), "given").round(0).to_dense(), W)


def test_printed_rows_may_wrap_but_must_be_complete(file):
    wide = np.full((30, 30), 1 / 30)
    np.testing.assert_allclose(as_schedule(file(str(wide))).round(0).to_dense(), wide)
    with pytest.raises(InputError, match="shortened with"):
        as_schedule(file(str(np.eye(40))))
    with pytest.raises(InputError, match="brackets do not match"):
        as_schedule(file(str(ROUNDS[:2])[:-1]))
    with pytest.raises(InputError, match="matrix alone"):
        as_schedule(file(json.dumps({"weights": W.tolist()}), "w.json"))


@pytest.mark.parametrize("stack", [ROUNDS, np.dstack(ROUNDS)], ids=["first", "last"])
def test_as_many_rounds_as_nodes_are_found_along_either_axis(tmp_path, stack):
    np.save(tmp_path / "w.npy", stack)
    found = read_matrices((tmp_path / "w.npy").read_bytes(), ".npy")
    assert np.array_equal(found.rounds, ROUNDS)
    assert ("first axis" if stack is ROUNDS else "last axis") in found.notes[0]


CELLS = np.empty((2, 2), dtype=object)
CELLS[0, 0], CELLS[1, 0], CELLS[0, 1], CELLS[1, 1] = ROUNDS


@pytest.mark.slow  # each MATLAB file starts a process
@pytest.mark.parametrize(
    ("variables", "rounds"),
    [
        ({"Network": {"P": 4, "name": "ring", "Adj": W}}, [W]),
        ({"W": W, "features": np.ones((4, 20)), "n": 4}, [W]),
        ({"W": ROUNDS}, ROUNDS),
        ({"W": np.dstack(ROUNDS)}, ROUNDS),
        ({"W": CELLS}, ROUNDS),
    ],
    ids=["struct", "workspace", "first axis", "last axis", "cells down the columns"],
)
def test_matrices_are_found_in_matlab_files(tmp_path, variables, rounds):
    savemat(tmp_path / "w.mat", variables)
    assert np.array_equal(read_matrices((tmp_path / "w.mat").read_bytes(), ".mat").rounds, rounds)


def test_ones_on_the_diagonal_are_dropped_with_a_note(file):
    graph = read_graph(file(RING + EYE))
    assert np.array_equal(design_graph(graph).round(0).to_dense(), (RING + EYE) / 3)
    assert "4 self-loops dropped" in graph.graph["notes"][0]


LINKS = "from,to,bandwidth [Mbit/s]\n{}a,b,10\nb,a,20\n{}"


@pytest.mark.parametrize(
    ("read", "text", "cause"),
    [
        (read_graph, "source,target,weight\n-,-,%\na,b,5", "line 2: the weight '%'"),
        (read_graph, "0,1,fibre\n1,2,copper", "'column 3' holds text, such as 'fibre'"),
        (read_graph, ",a,b,Total\na,0,1,1\nb,1,0,1\nTotal,1,1,2", "the row and the column Total hold totals"),
        (Network.load, LINKS.format(",,Mbit/s\n", ""), "line 2: the column bandwidth is 'Mbit/s'|source is empty"),
        (Network.load, "Mbit/s,a,b,Total\na,,10,10\nb,20,,20", "the column Total holds totals"),
        (Network.load, "Mbit/s,a,b,All\na,,10,10\nb,20,,20\nAll,20,10,30", "the column All hold totals"),
        (Network.load, "Mbit/s,a,b,remark\na,,10,new\nb,20,,old", "see 'remark'"),
    ],
)
def test_errors_name_extras_in_matrices_edges_and_links(file, read, text, cause):
    with pytest.raises(InputError, match=cause):
        read(file(text))


def test_a_last_row_of_totals_is_known_by_its_heading(file):
    graph = read_graph(file("source,target,weight\n0,1,5\n1,2,4\nTotal,,9"))
    assert (list(graph.edges), graph.graph["notes"][0]) == ([(0, 1), (1, 2)], "line 4 was skipped as a total")
    assert Network.load(file(LINKS.format("", "Sum,all,30"))) == Network.loads(LINKS.format("", ""))


def test_a_node_may_be_called_sum(file):
    assert read_graph(file("source,target\na,sum\nsum,b")).number_of_nodes() == 3
    assert read_graph(file("source,target\na,b\nb,c\nsum,a")).size() == 3
    assert Network.load(file("from,to,bandwidth\na,b,1Gbit/s\nsum,a,2Gbit/s")).nodes == 3


@pytest.mark.parametrize("cell", ["-", "all", "Total", "2 links"])
def test_a_last_row_of_totals_does_not_become_an_edge(file, cell):
    with pytest.raises(InputError, match="line 4 may be a total"):
        read_graph(file(f"source,target,weight\na,b,5\nb,c,4\nTotal,{cell},9"))


def test_a_last_row_that_may_be_a_total_or_an_edge_is_refused(file):
    with pytest.raises(InputError, match=r"line 4 may be a total, or a link from 'Total' to '2'; .* move it above"):
        read_graph(file("source,target,weight\n0,1,5\n1,2,4\nTotal,2,9"))
    assert read_graph(file("source,target,weight\n0,1,5\nTotal,2,9\n1,2,4")).size() == 3


@pytest.mark.parametrize(
    ("name", "text", "nodes"),
    [
        ("edges.json", '[["a", "host 1"], ["b", "host 1"], ["b", "host 2"]]', ["a", "b", "host 1", "host 2"]),
        ("edges.csv", "a,b\nb,c\nc,a\nall,a", ["a", "all", "b", "c"]),
    ],
)
def test_names_with_spaces_and_names_like_totals_are_nodes(tmp_path, name, text, nodes):
    (tmp_path / name).write_text(text)
    assert sorted(label for _, label in read_graph(tmp_path / name).nodes(data="label")) == nodes
