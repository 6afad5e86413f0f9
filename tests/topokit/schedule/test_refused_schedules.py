"""Schedule files that are malformed, damaged or made to mislead: each is refused at once, in one short sentence."""

import io
import json
import zipfile

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from topokit.errors import InputError, ScheduleError
from topokit.kinds.kind import fraction_of_text, number
from topokit.schedule import Schedule
from topokit.topologies import one_peer_exponential

COMMON = {"format": "topokit-schedule", "version": 1, "nodes": 3}
ROUND = {"target": [0, 0, 1, 1, 2, 2], "source": [0, 1, 1, 2, 2, 0], "weight": ["1/2"] * 6}
PAIR = {"target": [0, 0, 1, 1], "source": [0, 1, 0, 1], "weight": ["1/2"] * 4}
GOOD = {
    "cyclic": {**COMMON, "kind": "cyclic", "rounds": [ROUND, {**ROUND, "weight": [0.25, 0.75] * 3}]},
    "sampled": {**COMMON, "kind": "sampled", "seed": 0, "rounds": [ROUND, ROUND], "probabilities": ["1/2", 0.5]},
    "drawn": {**COMMON, "kind": "sampled", "seed": 0, "draw": {"name": "groups", "parameters": {"size": 3}}},
    "matchings": {
        **{**COMMON, "kind": "matchings", "seed": 0, "matchings": [[[0, 1]], [[1, 2]]]},
        **{"probabilities": [1, 0.5], "weight": "1/2"},
    },
    "teleport": {**COMMON, "kind": "teleport", "seed": 0, "teams": [{"active": 2, "rounds": [PAIR]}]},
    "pairwise": {**COMMON, "kind": "pairwise", "seed": 0, "edges": [[0, 1], [1, 2]], "rates": [1, "1/2"]},
}
BIG = 10**4000
TEXT = json.dumps(GOOD["cyclic"])


def changed(kind, path, value):
    """The text of a good document with another value at a path such as ``rounds 0 weight``; ... removes it."""
    document = json.loads(json.dumps(GOOD[kind]))
    inner = document
    *outer, last = (int(part) if part.isdecimal() else part for part in path.split())
    for part in outer:
        inner = inner[part]
    if value is ...:
        del inner[last]
    else:
        inner[last] = value
    return json.dumps(document)


def refusal(load, *arguments):
    with pytest.raises(ScheduleError) as caught:
        load(*arguments)
    message = str(caught.value)
    assert "\n" not in message
    assert len(message) < 350
    return message


@pytest.mark.parametrize("kind", GOOD)
def test_the_unmodified_example_files_are_valid(kind):
    assert Schedule.loads(json.dumps(GOOD[kind])).nodes == 3


MALFORMED = [
    ("cyclic", "format", "graph", 'format is "graph"; expected "topokit-schedule"'),
    ("cyclic", "format", ..., "format is null; expected"),
    ("cyclic", "version", 2, "this version of topokit reads: version is 2; expected 1"),
    ("cyclic", "version", True, "version is true; expected 1"),
    ("cyclic", "kind", "cycle", 'kind is "cycle"; expected one of "cyclic", "sampled", "matchings", "teleport"'),
    ("cyclic", "kind", ["cyclic"], "kind is a list"),
    ("cyclic", "nodes", ..., 'the key "nodes" is missing'),
    ("cyclic", "nodes", "3", 'nodes should be a valid integer; found "3"'),
    ("cyclic", "nodes", 0, "nodes should be greater than or equal to 1; found 0"),
    ("cyclic", "nodes", BIG, "nodes should be less than or equal to 2147483647; found 1000"),
    ("cyclic", "nodes", 2, "round 0: target[4] is node 2, but nodes are numbered 0 to 1"),
    ("cyclic", "nodes", 2**31 - 1, "round 0: row 3 sums to 0, expected 1"),
    ("cyclic", "copies", 3, "copies should be 1 or 2; found 3"),
    ("cyclic", "copies", 2, "round 0: row 3 sums to 0, expected 1"),
    ("cyclic", "rounds", [], "rounds should have at least 1 item; found a list of 0"),
    ("cyclic", "rounds 1", [], "rounds[1] should be a valid dictionary"),
    ("cyclic", "rounds 1 weight", ..., 'rounds[1]: the key "weight" is missing'),
    ("cyclic", "rounds 1 weihgt", 1, 'rounds[1]: unknown key "weihgt"; did you mean "weight"?'),
    ("cyclic", "k" * 9000, 1, 'unknown key "kkk'),
    ("cyclic", "rounds 0 source", [0], "round 0: target, source and weight must have the same length, got 6, 1 and 6"),
    ("cyclic", "rounds 0 target 2", -1, "rounds[0].target[2] should be greater than or equal to 0; found -1"),
    ("cyclic", "rounds 0 target 2", True, "rounds[0].target[2] should be a valid integer; found true"),
    ("cyclic", "rounds 0 source 1", 0, "round 0: the entry (target 0, source 0) is given twice"),
    ("cyclic", "rounds 0 weight 3", "1/0", 'weight[3] should be a finite number or a fraction such as "1/3"'),
    ("cyclic", "rounds 0 weight 3", "1/2\n", r'found "1/2\n"'),
    ("cyclic", "rounds 0 weight 3", "1" * 5000, "whose numerator and denominator fit into 64 bits; found"),
    ("cyclic", "rounds 0 weight", [None] * 6, "found null (and 5 more places with errors)"),
    ("cyclic", "rounds 0 weight 3", "1/3", "round 0: row 1 sums to 5/6, expected 1"),
    ("cyclic", "rounds 1 weight 3", 0.5, "round 1: row 1 sums to 0.75, expected 1"),
    (
        "cyclic",
        "rounds 0 filter",
        {"shift": 1, "turn": "2/5"},
        "round 0: its weights do not match the weights that its key 'filter' defines",
    ),
    ("cyclic", "rounds 0 filter", {"shift": 1, "turn": "0/5"}, "filter.turn should match pattern"),
    ("cyclic", "claims", {"symetric": True}, 'claims: unknown key "symetric"; did you mean "symmetric"?'),
    ("cyclic", "claims", {"symmetric": "yes"}, 'claims.symmetric should be a valid boolean; found "yes"'),
    ("cyclic", "claims", {"period": 3}, "claims period = 3; found 2"),
    ("cyclic", "placement", [{"node": 3}], "placement[0] is for node 3"),
    ("cyclic", "hash", "sha256:" + "0" * 64, "does not match its hash: expected sha256:000000000000..."),
    ("sampled", "seed", 2**64, "seed should be less than 18446744073709551616; found 18446744073709551616"),
    ("sampled", "probabilities 0", "half", 'probabilities[0] should be a finite number or a fraction such as "1/3"'),
    ("sampled", "probabilities 0", "1/4", "the probabilities sum to 3/4; expected 1"),
    (
        "sampled",
        "draw",
        {"name": "groups"},
        "must have either the keys 'rounds' and 'probabilities', or the key 'draw'",
    ),
    ("drawn", "draw", ..., "must have either the keys 'rounds' and 'probabilities', or the key 'draw'"),
    ("drawn", "draw name", "dice", 'there is no sampler "dice"; known: '),
    ("drawn", "mixing", "row-stochastic", 'mixing is "row-stochastic", but the sampler "groups" draws doubly'),
    ("matchings", "matchings", [], "matchings should have at least 1 item"),
    ("matchings", "matchings 0 0", [0, 1, 2], "matchings[0][0] should have at most 2 items"),
    ("matchings", "matchings 0 0", [0, 3], "matchings[0][0] is [0, 3]; expected two different nodes of 0 to 2"),
    ("matchings", "matchings 0", [[0, 1], [1, 2]], "matchings[0] has node 1 in two edges"),
    (
        "matchings",
        "matchings 1",
        [[0, 1]],
        "the edge 0, 1 is in matchings[0] and in matchings[1]; an edge may be in only one matching",
    ),
    ("matchings", "probabilities 0", "4/3", "probabilities[0] is 4/3; expected a probability, 0 to 1"),
    ("matchings", "probabilities", [1], "there are 2 matchings and 1 probabilities; expected equally many"),
    ("matchings", "probabilities 1", 0, "the graph is disconnected: 3 nodes need at least 2 edges, and there are 1"),
    ("matchings", "weight", 0, "weight is 0; expected a positive weight"),
    ("teleport", "nodes", 1, "the teams have 2 active nodes, but there are 1 nodes"),
    ("teleport", "teams 0 active", 1, "teams[0]: round 0: target[2] is node 1, but nodes are numbered 0 to 0"),
    ("teleport", "teams 0 rounds 0 weight 0", "1/3", "teams[0]: round 0: row 0 sums to 5/6, expected 1"),
    (
        *("teleport", "teams 0 rounds 0", {"target": [0, 1], "source": [0, 1], "weight": [1, 1]}),
        "teams[0]: the graph is disconnected (2 components): node 0 cannot reach node 1",
    ),
    ("pairwise", "nodes", 10**9, "1000000000 nodes need at least 999999999 edges"),
    ("pairwise", "edges 1", [1, 0], "edges[1] joins 0 and 1, which are already joined; expected each edge once"),
    ("pairwise", "rates 0", 0, "rates[0] is 0; expected a positive rate"),
    ("pairwise", "rates 0", 1e-200, "rates[0] is 1e-200; expected a number (of magnitude 1e-100 to 1e100)"),
]


@pytest.mark.parametrize(("kind", "path", "value", "words"), MALFORMED, ids=lambda value: str(value)[:30])
def test_malformed_files_raise_descriptive_errors(kind, path, value, words):
    message = refusal(Schedule.loads, changed(kind, path, value), "x.json")
    assert message.startswith("x.json: ")
    assert words in message


@pytest.mark.parametrize(
    ("text", "words"),
    [
        (" ", "the file is empty"),
        (TEXT[:200], "line 1, column 201: the file is not JSON"),
        (TEXT + TEXT, "the file is not JSON: Extra data"),
        (b"\xff\x00\x01", "the file is not text"),
        ("[" * 100_000, "the file is JSON that cannot be read: maximum recursion depth exceeded"),
        (TEXT[:-1] + ', "provenance": {"a": ' + "[" * 900 + "]" * 900 + "}}", ""),
        ('{"nodes": ' + "1" * 5000 + "}", "the file is JSON that cannot be read: Exceeds the limit"),
        ("[1, 2]", "a mixing schedule must be a JSON object, got a list of 2"),
        (TEXT.replace('"nodes"', '"version": 1, "nodes"'), "the key 'version' is given twice"),
        (TEXT.replace("0.25", "NaN", 1), "NaN is not a number that JSON allows"),
        (TEXT.replace("0.25", "1e999", 1), "rounds[1].weight[0] should be a finite number"),
    ],
    ids=range(11),
)
def test_text_that_is_not_a_schedule_is_refused(text, words):
    assert words in refusal(Schedule.loads, text, "x")


@pytest.mark.parametrize(
    "text", ["1e-99999999", "1E+310", "1" * 41, "", "1/0", "1_0", " 1", "nan", "1/2e3", "1.2.3", "١"]
)
def test_invalid_or_overlong_numbers_are_refused(text):
    with pytest.raises(ValueError, match=r"number|zero|Invalid"):
        fraction_of_text(text)
    with pytest.raises(ScheduleError, match=r"^x is '.*'; expected a number "):
        number(text, "x")


@given(st.integers(0, len(TEXT) - 1), st.integers(0, 20), st.sampled_from([*'"{}[],:-1', "NaN", "1e999", "null", "x"]))
@settings(max_examples=30, deadline=None)
def test_damaged_text_raises_no_unexpected_exception(start, length, patch):
    said = ""
    try:
        schedule = Schedule.loads(TEXT[:start] + patch + TEXT[start + length :])
        assert Schedule.loads(schedule.dumps()) == schedule
    except ScheduleError as error:
        said = str(error)
    assert "\n" not in said


# --- the binary twin --------------------------------------------------------------------------------------------------


@pytest.fixture(scope="module")
def archive(tmp_path_factory):
    """The path of an archive, and its arrays."""
    path = tmp_path_factory.mktemp("archives") / "s.npz"
    Schedule.cyclic(one_peer_exponential(4)).save(path)
    with np.load(path) as arrays:
        return path, dict(arrays)


@pytest.mark.parametrize(
    ("changes", "words"),
    [
        ({"header": None}, "the .npz archive is damaged, or is not a schedule: 'header"),
        ({"header": np.array("{")}, "the file is not JSON"),
        ({"header": np.array('{"format": "x"}')}, "not a mixing schedule"),
        ({"header": np.array([{}], dtype=object)}, "damaged"),
        ({"target": None}, "the array target is missing"),
        ({"denominator": None}, "the array denominator is missing"),
        ({"target": np.arange(15)}, "has shape (16,) and dtype int32; expected a list of 15 integers"),
        ({"target": np.ones(16)}, "expected a list of 16 integers"),
        ({"target": np.full(16, 4)}, "round 0: target[0] is node 4, but nodes are numbered 0 to 3"),
        ({"offsets": np.array([1, 8, 16])}, "offsets should rise from 0 to 16, found [1, 8, 16]"),
        ({"denominator": np.full(16, -2)}, "a denominator is negative"),
        ({"denominator": np.zeros(16, int)}, "the array weight is missing"),
        ({"numerator": np.full(16, 2)}, "round 0: row 0 sums to 2, expected 1"),
        ({"numerator": np.full(16, -(2**63))}, "round 0: row 0 sums to -9223372036854775808, expected 1"),
    ],
    ids=range(14),
)
def test_malformed_archives(archive, tmp_path, changes, words):
    arrays = {name: array for name, array in {**archive[1], **changes}.items() if array is not None}
    np.savez(tmp_path / "bad.npz", **arrays)
    assert words in refusal(Schedule.load, tmp_path / "bad.npz").removeprefix(f"{tmp_path / 'bad.npz'}: ")


def test_arrays_of_impossible_shapes(tmp_path):
    header = b"{'descr': '<i8', 'fortran_order': False, 'shape': (1000000000000000,), }\n"
    with zipfile.ZipFile(tmp_path / "bad.npz", "w") as members:
        members.writestr("header.npy", b"\x93NUMPY\x01\x00" + len(header).to_bytes(2, "little") + header)
    assert "the .npz archive is damaged" in refusal(Schedule.load, tmp_path / "bad.npz")


@given(st.floats(0, 1, exclude_max=True), st.binary(min_size=1, max_size=6))
@settings(max_examples=12, deadline=None)
def test_damaged_archives_raise_no_unexpected_exception(archive, place, patch):
    path, arrays = archive
    buffer = io.BytesIO()
    np.savez(buffer, **arrays)
    data = buffer.getvalue()
    start = 4 + int(place * (len(data) - 4))
    path.with_name("bad.npz").write_bytes(data[:start] + patch + data[start + len(patch) :])
    said = ""
    try:
        assert Schedule.load(path.with_name("bad.npz")) == Schedule.load(path)
    except InputError as error:
        said = str(error)
    assert "\n" not in said


@pytest.mark.parametrize("suffix", [".npz", ".json.gz"])
def test_truncated_archives(tmp_path, suffix):
    path = tmp_path / f"s{suffix}"
    Schedule.cyclic(one_peer_exponential(8)).save(path)
    path.write_bytes(path.read_bytes()[:200])
    assert any(word in refusal(Schedule.load, path) for word in ("damaged", "not a readable gzip file"))
