"""Label counts as people and programs save them."""

import numpy as np
import pytest

from topokit import InputError, analyze, as_schedule, design
from topokit.skew import as_label_counts, data_disagreement

COUNTS = np.array([[1200, 0, 300], [0, 50, 50], [7, 21, 0], [2500, 0, 0]])
NAMES = ("Zürich", "oslo", "lima", "pune")
PLAIN = "1200,0,300\n0,50,50\n7,21,0\n2500,0,0\n"
NAMED = "Zürich,1200,0,300\noslo,0,50,50\nlima,7,21,0\npune,2500,0,0\n"
NUMBERED = "0,1200,0,300\n1,0,50,50\n2,7,21,0\n3,2500,0,0\n"
FILES = {
    "plain": (PLAIN, None),
    "header": (f"cat,dog,bird\n{PLAIN}", None),
    "numbered classes": (f"0,1,2\n{PLAIN}", None),
    "pandas": (f",0,1,2\n{NUMBERED}", None),
    "crosstab": (f"hospital,0,1,2\n{NUMBERED}", None),
    "nodes out of order": ("client_id,a,b,c\n3,2500,0,0\n1,0,50,50\n0,1200,0,300\n2,7,21,0\n", None),
    "pandas' index beside the nodes": (
        ",node,a,b,c\n0,3,2500,0,0\n1,1,0,50,50\n2,0,1200,0,300\n3,2,7,21,0\n",
        None,
    ),
    "json records": (
        '[{"id": 1, "b": 5, "c": 5}, {"id": 0, "a": 4, "c": 1}, {"id": 2, "a": 7, "b": 21}, {"id": 3, "a": 2}]',
        None,
    ),
    "names": (NAMED, NAMES),
    "R": (f'"cat" "dog" "bird"\n{NAMED.replace(",", " ")}', NAMES),
    "titles and empty rows": (
        f"Samples in 2024;;;\n;;;\nsite;a;b;c\n\n{NAMED.replace(',', ';')};;;\n",
        NAMES,
    ),
    "empty cells": ("node,a,b,c\nZürich,1200,,300\noslo,,50,50\nlima,7,21,\npune,2500,,\n", NAMES),
    "empty cells without a header": ("2400,,600\n,50,50\n7,21,\n2500,,\n", None),
    "totals": (
        "node,a,b,c,All\n0,1200,0,300,1500\n1,0,50,50,100\n2,7,21,0,28\n3,1,0,0,1\nAll,1208,71,350,1629\n",
        None,
    ),
    "names last": ("a,b,c,node\n4,0,1,Zürich\n0,5,5,oslo\n7,21,0,lima\n9,0,0,pune\n", NAMES),
    "code fence": (f"```csv\n{PLAIN}```\n", None),
    "thousands": ("1.200;0;300\n0;50;50\n7;21;0\n2.500;0;0\n", None),
    "quoted thousands": ('"1,200",0,300\n0,50,50\n7,21,0\n"2,500",0,0\n', None),
    "shares": ("0,800\t0\t0,200\n0\t0,500\t0,500\n0,250\t0,750\t0\n1,000\t0\t0\n", None),
    "percent": ("80%,0%,20%\n0%,50%,50%\n25%,75%,0%\n100%,0%,0%\n", None),
    "savetxt": ("\n".join(" ".join(f"{value:.18e}" for value in row) for row in COUNTS), None),
    "one column per node": ("label,Zürich,oslo,lima,pune\n0,1200,0,7,2500\n1,0,50,21,0\n2,300,50,0,0\n", NAMES),
    "long": ("node,label,count\n0,a,1200\n1,b,50\n0,c,300\n1,c,50\n2,a,7\n2,b,21\n3,a,2500\n", None),
    "json": ('{"0": {"a": 4, "b": 0, "c": 1}, "1": {"b": 5, "c": 5}, "2": {"a": 7, "b": 21}, "3": {"a": 2}}', None),
}


def shares(counts):
    return counts / counts.sum(axis=1, keepdims=True)


@pytest.mark.parametrize(("text", "names"), FILES.values(), ids=FILES)
def test_each_way_of_writing_the_table_gives_the_same_shares(tmp_path, text, names):
    for encoding in ("utf-8-sig", "utf-16", "cp1252"):
        (tmp_path / "counts.csv").write_text(text, encoding=encoding, newline="\r\n")
        found = as_label_counts(tmp_path / "counts.csv")
        np.testing.assert_allclose(shares(found.counts), shares(COUNTS))
        assert found.names == names


def test_an_array_is_read_from_a_numpy_file(tmp_path):
    np.save(tmp_path / "counts.npy", COUNTS)
    assert as_label_counts(tmp_path / "counts.npy").counts.tolist() == COUNTS.tolist()


@pytest.mark.integration
def test_the_node_column_of_a_data_frame_is_no_class():
    pandas = pytest.importorskip("pandas")
    frame = pandas.DataFrame({"node": [3, 2, 1, 0], **dict(zip("abc", COUNTS[::-1].T, strict=True))})
    assert as_label_counts(frame).counts.tolist() == COUNTS.tolist()


@pytest.mark.parametrize("counts", [COUNTS, dict(enumerate(COUNTS.tolist()))], ids=["unnamed", "numbered"])
def test_the_named_nodes_of_an_edge_list_need_named_rows(tmp_path, counts):
    (tmp_path / "ring.csv").write_text(
        "source,target\nZürich,oslo\nlima,pune\noslo,lima\npune,Zürich", encoding="utf-8"
    )
    with pytest.raises(InputError, match=r"an edge list does not order its nodes .* name each row like its node"):
        analyze(tmp_path / "ring.csv", label_counts=counts)
    named = analyze(tmp_path / "ring.csv", label_counts=dict(zip(NAMES, COUNTS.tolist(), strict=True)))
    assert named.disagreement.value == pytest.approx(data_disagreement(design("ring", 4), COUNTS).value)


def test_numbered_rows_follow_a_matrix_that_lists_its_nodes_in_another_order(tmp_path):
    (tmp_path / "counts.csv").write_text(f"node,a,b,c\n{NUMBERED}")
    (tmp_path / "W.csv").write_text(
        ",0,2,1,3\n0,1/3,1/3,0,1/3\n2,1/3,1/3,1/3,0\n1,0,1/3,1/3,1/3\n3,1/3,0,1/3,1/3\n",
    )
    found = data_disagreement(as_schedule(tmp_path / "W.csv"), tmp_path / "counts.csv")
    assert found.value == pytest.approx(data_disagreement(design("ring", 4), COUNTS[[0, 2, 1, 3]]).value)


@pytest.mark.parametrize(
    ("text", "words"),
    [
        ("", "no row of counts"),
        ("a,b\n", "no row of counts"),
        ("5,3,4\n", "at least 2 of each"),
        ("5,3,4\n6,7\n8,9,1\n", "line 2 has 2 cells, but line 1 has 3"),
        ("a,b\n5,3\n6,7,8\n9,9\n", "line 3 has 3 cells, but the header has 2"),
        ("5,3,4\n6,-7,1\n", "line 2: '-7' is not a count"),
        ("5,3,4\n6,7,1\n6,1O,1\n", "line 3: '1O' is not a count"),
        ("5,x\n6,7\n8,9\n", "line 1: 'x' is not a count"),
        ("5,3\n6,7\n8,x\n", "line 3: 'x' is not a count"),
        ("nan,0,30\n6,7,1\n8,9,1\n", "line 1: 'nan' is not a count"),
        ("5,3,4\n6,nan,1\n", "write 0 for a class"),
        ("a,5,3\nb,0,0\nc,1,1\n", "node b has no samples"),
        ("node,x,y\na,5,3\nb,1,1\nc,,\n", "node c has no samples"),
        ("a,5,3\nb,1,1\na,1,1\n", "node a has 2 rows"),
        ("node,label,count\n0,a,1\n0,a,2\n", "line 3: node 0 already has a count for the label a"),
        ("[[1, 2], [3]]", "equally many in each row"),
        pytest.param("5,3\n" * 5001, "limited to 5,000 nodes, got 5,001", id="too many nodes"),
        pytest.param("5,3\n" * 2_500_001, "limited to 10,000,000 bytes", id="too large"),
    ],
)
def test_a_faulty_file_is_refused_with_its_place(tmp_path, text, words):
    (tmp_path / "counts.csv").write_text(text)
    with pytest.raises(InputError, match=rf"counts\.csv: .*{words}"):
        as_label_counts(tmp_path / "counts.csv")
