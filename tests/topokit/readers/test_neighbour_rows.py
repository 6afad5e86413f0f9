"""Files with a row of neighbours per node, and matrices with both tabs and spaces."""

import networkx as nx
import numpy as np
import pytest

from topokit import InputError, as_schedule, read_graph
from topokit.text.files import read_table

from support.cases.directed_graphs import kautz


def write(path, rows):
    path.write_text("".join(" ".join(map(str, row)) + "\n" for row in rows))
    return path


@pytest.mark.parametrize("first", [0, 1])
@pytest.mark.parametrize("has_counts", [True, False])
@pytest.mark.parametrize(
    "graph",
    [nx.petersen_graph(), nx.cycle_graph(8), nx.star_graph(6), nx.complete_graph(7), nx.random_regular_graph(5, 30, 0)],
)
def test_the_error_names_the_cause_and_its_advice_works(tmp_path, graph, has_counts, first):
    rows = [[other + first for other in graph[node]] for node in sorted(graph)]
    counts = [[len(graph), graph.number_of_edges()]] if has_counts else []
    for read in (as_schedule, read_graph):
        with pytest.raises(InputError, match=rf"neighbours of one node.*as in '{first} .*\.adjlist") as error:
            read(write(tmp_path / "routers.txt", counts + rows))
        assert ("delete the counts in line 1" in str(error.value)) == has_counts
    repaired = write(tmp_path / "routers.adjlist", ([node, *row] for node, row in enumerate(rows, first)))
    assert as_schedule(repaired).content_hash == as_schedule(graph).content_hash


def test_one_way_neighbours_are_known_by_their_counts(tmp_path):
    graph = kautz(12)
    with pytest.raises(InputError, match=r"neighbours of one node.*--directed"):
        as_schedule(write(tmp_path / "kautz.txt", [[12, 24], *(graph[node] for node in graph)]))


def test_rows_that_begin_with_their_node_need_only_lose_the_counts(tmp_path):
    graph = nx.petersen_graph()
    with pytest.raises(InputError, match="delete the counts in line 1, use spaces"):
        as_schedule(write(tmp_path / "peers.txt", [[10, 15], *([node, *graph[node]] for node in graph)]))


@pytest.mark.parametrize("nodes", [3, 7])
def test_edges_that_could_be_neighbours_are_still_read(tmp_path, nodes):
    rows = [[(k - 1) % nodes, (k + 1) % nodes] for k in range(nodes)]
    assert nx.is_isomorphic(read_graph(write(tmp_path / "ring.txt", rows)), nx.cycle_graph(nodes))


@pytest.mark.parametrize("names", ["", "01234", "abcde"])
def test_any_mixture_of_tabs_and_spaces_gives_the_same_matrix(names):
    rng = np.random.default_rng(0)
    rows = nx.to_numpy_array(nx.cycle_graph(5), dtype=int).astype(str).tolist()
    if names:
        rows = [["D\\D", *names], *([name, *row] for name, row in zip(names, rows, strict=True))]
    texts = [
        "\n".join("".join(cell + rng.choice([" ", "\t", " \t "]) for cell in row) for row in rows) for _ in range(20)
    ]
    texts.append("\n".join(row[0] + "\t" + " ".join(row[1:]) for row in rows))
    texts.append("\n".join([" ".join(rows[0]), *map("\t".join, rows[1:])]))
    for text in texts:
        assert [cells for _, cells in read_table(text).rows] == rows


@pytest.mark.parametrize(
    "text",
    [
        "0 0\t0 1\n0 1\t1 1\n1 1\t1 0\n1 0\t0 0",
        "client 1\t5\t6\nclient 2\t7\t8\nclient 3\t1\t2",
        "from node\ta\tb\na\t0\t1\nb\t1\t0",
        "\tnew york\tlima\nnew york\t0\t1\nlima\t1\t0",
    ],
)
def test_names_between_tabs_keep_their_spaces(text):
    assert [cells for _, cells in read_table(text).rows] == [line.split("\t") for line in text.split("\n")]
