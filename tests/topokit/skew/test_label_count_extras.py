"""Totals, sizes and indices beside label counts are never read as classes, and no class is dropped without a word."""

import json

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
@pytest.mark.parametrize("layout", ["named", "bare", "transposed"])
def test_an_extra_column_of_any_name_and_place_is_left_out_or_named(read, form, layout):
    random, refused = np.random.default_rng(0), 0
    for _ in range(12):
        counts = partition(random)
        shown = FORMS[form](counts)
        extra = (counts.sum(axis=1), np.arange(len(counts)) + 1)[random.integers(2)]
        place = random.integers(shown.shape[1] + 1)
        rows = [[*row[:place], value, *row[place:]] for row, value in zip(shown.tolist(), extra, strict=True)]
        header = list("abcdefghijkl"[: shown.shape[1]])
        header.insert(place, "Menge")
        named = [["label" if layout == "transposed" else "site", *header]]
        named += [[f"site {k}", *row] for k, row in enumerate(rows)]
        called = f"column {place + 1} of" if layout == "bare" else "Menge"
        try:
            found = read({"named": named, "bare": rows, "transposed": zip(*named, strict=True)}[layout])
        except InputError as error:
            said, refused = str(error), refused + 1
        else:
            said = " ".join(found.notes)
            assert found.counts.tolist() == shown.tolist()
        assert called in said
    assert refused < 12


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
    "a size before numbered classes": ("Menge,c0,c1,c2\n100,90,5,5\n81,10,70,1\n87,7,20,60\n67,33,30,4", COUNTS),
    "sizes that are no sum": (
        "nTest,a,b,c,num samples\n9,90,5,5,109\n8,10,70,1,89\n8,7,20,60,95\n6,33,30,4,73",
        COUNTS,
    ),
    "a total with unlabelled samples": ("a,b,c,All\n90,5,5,103\n10,70,1,81\n7,20,60,99\n33,30,4,67", COUNTS),
    "an id in the middle": ("a,client_id,b,c\n10,23,70,1\n90,17,5,5\n7,42,20,60\n33,50,30,4", COUNTS),
    "ids, numbered classes and a size": (
        "hospital,0,1,2,Menge\n23,10,70,1,81\n17,90,5,5,100\n42,7,20,60,87\n50,33,30,4,67",
        COUNTS,
    ),
    "an index and a total without a header": ("0,90,5,5,100\n1,10,70,1,81\n2,7,20,60,87\n3,33,30,4,67", COUNTS),
    "both totals": (
        "Ort,a,b,c,Summe\nAlle,140,125,70,335\nw,90,5,5,100\nx,10,70,1,81\ny,7,20,60,87\nz,33,30,4,67",
        COUNTS,
    ),
    "a row of totals without a name": ("90,5,5\n10,70,1\n7,20,60\n33,30,4\n140,125,70", COUNTS),
    "a short row of totals": ("node,a,b,c\n0,90,5,5\n1,10,70,1\n2,7,20,60\n3,33,30,4\nTotal,335", COUNTS),
    "units": ("a,b,c,node\n[n],[n],[n],-\n90,5,5,0\n10,70,1,1\n7,20,60,2\n33,30,4,3", COUNTS),
    "one class for each node": ("site,a,b,c,n\nx,5,0,0,5\ny,0,7,0,7\nz,0,0,9,9", np.diag([5, 7, 9]).tolist()),
    "two sizes beside shares": ("a,b,x,y\n0.9,0.1,200,40\n0.25,0.75,300,60", [[0.9, 0.1], [0.25, 0.75]]),
    "json": (json.dumps({k: {"a": a, "b": b, "c": c, "x": a + b + c} for k, (a, b, c) in enumerate(COUNTS)}), COUNTS),
    "train and test samples": ("a,b,c,n\n90,5,5,125\n10,70,1,101\n7,20,60,109\n33,30,4,84", COUNTS),
    "a mean": ("a,b,c,Mean\n90,5,5,33.3\n10,70,1,27\n7,20,60,29\n33,30,4,22.3", COUNTS),
    "a mean below classes": ("label,w,x,y,z\na,90,10,7,33\nb,5,70,20,30\nc,5,1,60,4\nAverage,33,27,29,22", COUNTS),
    "a long table": ("node,label,count\n0,a,1\n0,b,2\n0,total,3\n1,b,5\n1,total,5", [[1, 2], [0, 5]]),
}


@pytest.mark.parametrize(("text", "counts"), EXTRAS.values(), ids=EXTRAS)
def test_extras_are_left_out_with_a_note(read, text, counts):
    found = read(text)
    assert found.counts.tolist() == counts
    assert any("left out" in note or "skipped as a" in note for note in found.notes)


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
        ("N,ALL,train", [[900, 3, 20], [700, 40, 1], [820, 0, 0]]),
        ("poor,average,good", [[1, 30, 4], [9, 20, 2], [3, 11, 8]]),
        ("class0,class1,other", [[9, 3, 20], [7, 40, 1], [8, 0, 0]]),
        ("cat,dog,class_fox", [[5, 0, 5], [0, 7, 7], [9, 0, 9]]),
    ],
)
@pytest.mark.filterwarnings("ignore:.*other is not numbered")
def test_classes_that_resemble_extras_stay(read, header, counts):
    rows = [["site", header], *([name, *row] for name, row in zip("vwxyz", counts, strict=False))]
    assert read(rows).counts.tolist() == counts


def test_a_column_that_exceeds_all_others_together_has_a_note(read):
    found = read("a,Menge,b,c\n90,300,5,5\n10,95,70,1\n7,87,20,60\n33,410,30,4")
    assert found.notes[0].startswith("the column Menge was read as a class, although it is at least the sum")


@pytest.mark.parametrize(
    "text",
    [
        "label,x,y\ngood,5,2\npoor,3,1\naverage,9,20",
        "label,node,count\ngood,0,5\ngood,1,2\npoor,0,3\npoor,1,1\naverage,0,9\naverage,1,20",
    ],
)
def test_tables_that_begin_with_the_label_keep_a_class_called_average(read, text):
    assert np.sort(read(text).counts).tolist() == [[3, 5, 9], [1, 2, 20]]


def test_a_first_column_that_counts_up_is_named_in_the_report(read, tmp_path):
    read("cat,dog,fox\n0,5,9\n1,3,3\n2,8,1")
    notes = analyze("ring", nodes=3, label_counts=tmp_path / "counts.csv").notes
    assert "label counts: the column cat was left out, because it seems to number the nodes" in notes


def test_a_plain_array_is_taken_as_it_is():
    counts = [[*row, sum(row)] for row in COUNTS]
    assert as_label_counts(counts).counts.tolist() == counts


FORM = r"\{node: \{label: count\}\}"


@pytest.mark.parametrize(
    ("text", "words"),
    [
        ("cat,dog,fox\n5,0,5\n0,7,7\n9,0,9", "the column fox is the sum of the others.*begins with class_"),
        ("a,b,c,Menge\n90,5,5,125\n10,70,1,101\n7,20,60,109\n33,30,4,84", "the column Menge is proportional"),
        ("c0,c1,Menge\n90,5,100\n10,70,81\n7,20,87\n33,30,67", "the column Menge is at least the sum"),
        ("site,cat,dog,w\nx,5,1,0.25\ny,2,16,0.75", "the column w has fractions"),
        ("site,region,cat,dog\nx,eu,5,1\ny,eu,2,7", "the column region holds text, such as 'eu'"),
        ("site,a,b,c,cat,dog\nx,p,q,r,5,1\ny,p,q,r,2,7\nz,p,q,r,3,3", "the column a holds text"),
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
