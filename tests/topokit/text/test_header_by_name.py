"""``--header`` by headings, and the two files that only it can make clear."""

import json
import re
import shlex

import pytest

from topokit import InputError, read_graph
from topokit.network import Network
from topokit.skew import as_label_counts


@pytest.fixture
def write(tmp_path):
    def write(text, name="table.csv"):
        (tmp_path / name).write_text(text)
        return tmp_path / name

    return write


def offered_headers(read, *arguments, **keywords):
    with pytest.raises(InputError) as error:
        read(*arguments, **keywords)
    values = re.findall(r"--header[ =]('[^']*'|\S+)", str(error.value))
    return [shlex.split(value)[0].rstrip(",;") for value in values]


def edges_of(file, header=None):
    graph = read_graph(file, header=header)
    name = [str(graph.nodes[node].get("label", node)) for node in sorted(graph)]
    return {"".join(sorted(name[u] + name[v])): weight for u, v, weight in graph.edges(data="weight")}


@pytest.mark.parametrize("separator", ",;\t ")
def test_each_reading_of_the_line_0_1_2_is_offered(write, separator):
    file = write("0,1,2\n0,2,0.3\n2,3,0.3\n3,1,0.3\n".replace(",", separator))
    as_header, as_edge = offered_headers(read_graph, file)
    path = {"02": 0.3, "23": 0.3, "13": 0.3}
    assert edges_of(file, as_header) == path
    assert edges_of(file, as_edge) == path | {"01": 2}


def test_the_line_0_1_is_an_edge_unless_its_cells_are_named(write):
    file = write("0,1\n0,2\n2,3\n3,1\n")
    assert edges_of(file).keys() == {"01", "02", "23", "13"}
    assert edges_of(file, "source=0,target=1").keys() == {"02", "23", "13"}


def test_each_reading_of_square_json_counts_is_offered(write):
    file = write(json.dumps({0: {0: 5, 1: 1}, 1: {0: 2, 1: 7}}), "counts.json")
    by_node, by_label = offered_headers(as_label_counts, file)
    assert as_label_counts(file, header=by_node).counts.tolist() == [[5, 1], [2, 7]]
    assert as_label_counts(file, header=by_label).counts.tolist() == [[5, 2], [1, 7]]


@pytest.mark.parametrize(
    ("nodes", "counts"),
    [
        ({0: {0: 5, 1: 2}, 1: {0: 2, 1: 7}}, [[5, 2], [2, 7]]),
        ({0: {0: 5}, 1: {0: 2, 1: 7}}, [[5, 0], [2, 7]]),
        ({1: {0: 5, 1: 1}, 2: {0: 2, 1: 7}}, [[5, 1], [2, 7]]),
    ],
)
def test_other_json_counts_need_no_header(write, nodes, counts):
    assert as_label_counts(write(json.dumps(nodes), "counts.json")).counts.tolist() == counts


def test_columns_without_a_name_keep_the_roles_of_their_headings(write):
    file = write("My lab\nkm,weight,Far End,near\n7,0.5,a,b\n9,0.25,b,c\n")
    assert offered_headers(read_graph, write("x,y,z\n7,a,b\n9,b,c\n", "other.csv")) == ["source=HEADING,target=HEADING"]
    assert edges_of(file, "source=near,target=far end") == {"ab": 0.5, "bc": 0.25}
    assert edges_of(file, "source=near,target=Far End,-=weight") == {"ab": None, "bc": None}


def test_a_column_without_a_name_is_still_doubted(write):
    file = write("0,1,2\na,b,1\nb,c,1\nc,a,0\n")
    using, ignoring = offered_headers(read_graph, file, header="source=0,target=1")
    assert edges_of(file, using).keys() == {"ab", "bc"}
    assert edges_of(file, ignoring).keys() == {"ab", "bc", "ac"}


@pytest.mark.parametrize(
    ("header", "message"),
    [
        ("source=x,target=typo", "names 'typo', but the headings are 'x', 'y' and 'z'"),
        ("source=x,target=x", "names the column 'x' twice"),
        ("source,target=y", "needs a role and a heading in each entry"),
        ("sourse=x,target=y", "has no role 'sourse'"),
        ("source=b,target=c", "names 'b', but the headings are"),
    ],
)
def test_wrong_names_are_explained(write, header, message):
    with pytest.raises(InputError, match=message):
        read_graph(write("x,y,z\na,b,7\nb,c,9\n"), header=header)


def test_advice_keeps_the_direction_that_was_given(write):
    file = write("p,q,on\na,b,1\nb,c,1\nc,a,1\na,c,0\n")
    for header in offered_headers(read_graph, file, header="sender=p,receiver=q"):
        assert read_graph(file, header=header).is_directed()


def test_links_by_name():
    text = "p,q,r,latency_ms,alive\n8,a,b,3,1\n16,b,c,4,0\n8,a,c,5,1\n"
    ignoring, using = offered_headers(Network.loads, text, header="source=q,target=r,bandwidth_mbps=p")
    links = Network.loads(text, header=using).links
    assert [(link.source, link.target, link.bandwidth, link.latency) for link in links[:2]] == [
        ("a", "b", 1e6, 0.003),
        ("a", "c", 1e6, 0.005),
    ]
    assert len(Network.loads(text, header=ignoring).links) == 6


@pytest.mark.parametrize(
    ("text", "header"),
    [
        ("cat,dog,who,seed,total\n5,1,a,1,6\n2,7,b,1,9\n", "node=who,-=seed"),
        ("run,k,who,what\n1,5,a,cat\n1,1,a,dog\n1,2,b,cat\n1,7,b,dog\n", "node=who,label=what,count=k"),
        ("what,a,b\ncat,5,2\ndog,1,7\n", "label=what"),
    ],
)
def test_label_counts_by_name(write, text, header):
    counts = as_label_counts(write(text), header=header)
    assert (counts.names, counts.counts.tolist()) == (("a", "b"), [[5, 1], [2, 7]])
