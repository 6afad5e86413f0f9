"""Totals, sizes and indices are known by their headings, and no class or node is dropped because of its values."""

import json
import re

import numpy as np
import pytest

from topokit import InputError, analyze
from topokit.skew import as_label_counts


@pytest.fixture
def read(tmp_path):
    def write_and_read(content):
        text = content if isinstance(content, str) else "\n".join(",".join(map(str, row)) for row in content)
        (tmp_path / "counts.csv").write_text(text)
        return as_label_counts(tmp_path / "counts.csv")

    return write_and_read


def partition(random):
    """Draw the counts of a Dirichlet split with unequal sizes."""
    nodes, classes = random.integers(6, 20), random.integers(2, 12)
    shares = random.dirichlet(np.full(classes, random.choice([0.1, 0.5, 10])), nodes)
    return np.array([random.multinomial(random.integers(150, 3000), row) for row in shares])


FORMS = {
    "counts": lambda counts: counts,
    "fractions": lambda counts: (counts / counts.sum(axis=1, keepdims=True)).round(3),
    "two digits": lambda counts: (counts / counts.sum(axis=1, keepdims=True)).round(2),
    "percent": lambda counts: (100 * counts / counts.sum(axis=1, keepdims=True)).round(1),
    "whole percent": lambda counts: (100 * counts / counts.sum(axis=1, keepdims=True)).round().astype(int),
}


@pytest.mark.integration
@pytest.mark.parametrize("form", FORMS)
def test_tables_without_extras_are_read_whole(read, form):
    random = np.random.default_rng(1)
    for _ in range(30):
        shown = FORMS[form](partition(random)).tolist()
        assert read(shown).counts.tolist() == shown


COUNTS = [[90, 5, 5], [10, 70, 1], [7, 20, 60], [33, 30, 4]]
EXTRAS = {
    "shares, then the size": (
        "Shares:\nclient,class0,class1,Amount\nClient 0,0.900,0.100,241\nClient 1,0.00,1.000,863\n",
        [[0.9, 0.1], [0, 1]],
    ),
    "sizes that are no sum": (
        "nTest,a,b,c,num samples\n9,90,5,5,109\n8,10,70,1,89\n8,7,20,60,95\n6,33,30,4,73",
        COUNTS,
    ),
    "an id in the middle": ("a,client_id,b,c\n10,23,70,1\n90,17,5,5\n7,42,20,60\n33,50,30,4", COUNTS),
    "a short row of totals": ("node,a,b,c\n0,90,5,5\n1,10,70,1\n2,7,20,60\n3,33,30,4\nTotal,335", COUNTS),
    "json": (json.dumps({k: {"a": a, "b": b, "c": c, "total": 9} for k, (a, b, c) in enumerate(COUNTS)}), COUNTS),
    "a long table": ("node,label,count\n0,a,1\n0,b,2\n0,total,3\n1,b,5\n1,total,5", [[1, 2], [0, 5]]),
}


@pytest.mark.parametrize(("text", "counts"), EXTRAS.values(), ids=EXTRAS)
def test_extras_are_left_out_by_their_headings(read, text, counts):
    assert read(text).counts.tolist() == counts


@pytest.mark.parametrize(
    ("header", "counts"),
    [
        ("cat,dog", [[50, 50], [30, 30], [7, 7], [9, 9]]),
        ("cat,dog,fox", [[50, 25, 25], [20, 10, 10], [8, 4, 4], [2, 1, 1]]),
        ("cat,dog,fox", [[50, 49, 51], [51, 50, 49], [49, 50, 50], [50, 51, 50]]),
        ("cat,dog,fox", [[5, 0, 9], [3, 1, 3], [8, 2, 1]]),
        ("cat,dog,fox", [[0, 60, 40], [1, 9, 90], [2, 28, 70], [3, 90, 7], [4, 6, 90]]),
        ("cat,dog,fox", [[1, 2, 3], [9, 1, 3], [8, 7, 1]]),
        ("cat,dog", [[10, 0], [0, 10], [10, 10]]),
        ("cat,dog,bird", [[5, 1, 6], [2, 7, 9], [3, 3, 6], [1, 8, 9]]),
        ("cat,dog,bird", [[100, 0, 0], [0, 100, 0], [0, 0, 100], [100, 100, 100]]),
        ("class0,class1,class_other", [[9, 3, 20], [7, 40, 1], [8, 0, 0]]),
        ("cat,dog,class_fox", [[5, 0, 5], [0, 7, 7], [9, 0, 9]]),
    ],
)
def test_classes_that_resemble_extras_stay(read, header, counts):
    rows = [["site", header], *([name, *row] for name, row in zip("vwxyz", counts, strict=False))]
    assert read(rows).counts.tolist() == counts


@pytest.mark.parametrize(
    ("text", "ignoring", "keeping"),
    [
        ("node,class_0,class_1,seed\n0,9,1,42\n1,2,8,42", [[9, 1], [2, 8]], [[9, 1, 42], [2, 8, 42]]),
        ("poor,average,good\n1,30,4\n9,20,2", [[1, 4], [9, 2]], [[1, 30, 4], [9, 20, 2]]),
        ("0,5,9\n1,3,3\n2,8,1", [[5, 9], [3, 3], [8, 1]], [[0, 5, 9], [1, 3, 3], [2, 8, 1]]),
    ],
)
def test_an_unclear_column_is_refused_with_a_header_for_each_reading(read, tmp_path, text, ignoring, keeping):
    with pytest.raises(InputError) as refusal:
        read(text)
    headers = re.findall(r"--header[ =](\S*[^\s,])", str(refusal.value))
    readings = [as_label_counts(tmp_path / "counts.csv", header=header).counts.tolist() for header in headers]
    assert readings == [ignoring, keeping]


def test_a_long_table_keeps_a_class_called_average(read):
    text = "label,node,count\ngood,0,5\ngood,1,2\npoor,0,3\npoor,1,1\naverage,0,9\naverage,1,20"
    assert np.sort(read(text).counts).tolist() == [[3, 5, 9], [1, 2, 20]]


def test_a_column_that_was_left_out_is_named_in_the_report(read, tmp_path):
    read("cat,dog,total\n5,9,14\n3,3,6\n8,1,9")
    notes = analyze("ring", nodes=3, label_counts=tmp_path / "counts.csv").notes
    assert "label counts: the column total was left out" in notes


def test_a_plain_array_is_taken_as_it_is():
    counts = [[*row, sum(row)] for row in COUNTS]
    assert as_label_counts(counts).counts.tolist() == counts


FORM = r"\{node: \{label: count\}\}"


@pytest.mark.parametrize(
    ("text", "words"),
    [
        ("site,region,cat,dog\nx,eu,5,1\ny,eu,2,7", "'region' holds text; .*--header node,-,count,count"),
        ("a,b,c,node\n[n],[n],[n],-\n90,5,5,0\n10,70,1,1", r"line 2: '\[n\]' is not a count"),
        ("label,x,y\ngood,5,2\npoor,3,1\naverage,9,20", "line 4: average may be a total"),
        ('{"a": {"0": 5, "1": 3, "seed": 42}, "b": {"0": 1, "1": 9, "seed": 42}}', "'seed' may not be a class"),
        ("size,total\n5,1\n2,7\n3,3\n8,4", "at least 2 of each"),
        ('{"clients": 2, "sizes": [[[0, 31], [2, 9]], [[1, 40]]]}', FORM),
        ('{"0": {"x": 9, "y": {"0": 9}}, "1": {"x": 4, "y": {"1": 4}}}', FORM),
        ("Data statistics: {0: {0: 31, 2: 9}, 1: {1: 40}}", f"printed dictionary.*{FORM}"),
        (json.dumps({k: list(range(k, 160, 4)) for k in range(4)}), "indices of samples"),
    ],
)
def test_errors_name_what_cannot_be_read(read, text, words):
    with pytest.raises(InputError, match=words):
        read(text)
