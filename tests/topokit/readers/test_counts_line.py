"""A first line of counts is never silently an edge, and an edge is never silently dropped as counts."""

import pytest

from topokit import read_graph
from topokit.errors import GraphError

EDGES = [(0, 1), (0, 2), (0, 4), (1, 2), (2, 3), (3, 4)]


def written(folder, first, start, weight="", edges=EDGES):
    path = folder / "graph.txt"
    path.write_text("\n".join([first, *(f"{u + start} {v + start} {weight}" for u, v in edges)]))
    return path


@pytest.mark.parametrize(
    ("first", "start", "weight"),
    [("5 6", 0, ""), ("6 5", 0, ""), ("5.0 6.00e+00", 0, ""), ("5 6", 1, "0.2"), ("5 5 6", 1, ""), ("5 5 6", 1, "2")],
)
def test_a_first_line_of_node_and_edge_counts_is_skipped(tmp_path, first, start, weight):
    graph = read_graph(written(tmp_path, first, start, weight))
    assert sorted(graph.edges) == EDGES
    assert "line 1 was read as the counts of 5 nodes and 6 edges" in graph.graph["notes"][0]


def test_counts_that_may_be_the_edge_to_one_more_node_are_refused(tmp_path):
    with pytest.raises(GraphError, match="line 1: 5 6 may count the nodes and edges, or be an edge"):
        read_graph(written(tmp_path, "5 6", 1))
    assert len(read_graph(written(tmp_path, "source target\n5 6", 1))) == 6


def test_counts_that_may_be_an_edge_between_known_nodes_are_refused(tmp_path):
    tree = [(0, 1), (0, 2), (0, 3), (0, 4), (1, 5)]
    with pytest.raises(GraphError, match="line 1: 6 5 may count the nodes and edges, or be an edge"):
        read_graph(written(tmp_path, "6 5", 1, edges=tree))


def test_a_matrix_size_line_is_not_read_as_an_edge(tmp_path):
    with pytest.raises(GraphError, match="line 2 has 3 cells, but line 1 has 2"):
        read_graph(written(tmp_path, "3 3\n0 1 1\n1 0 1\n1 1 0", 0, edges=[]))


def test_an_ordinary_first_edge_has_no_note(tmp_path):
    assert read_graph(written(tmp_path, "2 4", 1)).graph["notes"] == []
