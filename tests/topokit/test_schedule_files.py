"""Schedule files: every kind comes back from every format bit for bit, and old files stay readable."""

import json
import time
from fractions import Fraction
from pathlib import Path

import jsonschema
import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from topokit.designer import design
from topokit.errors import InputError
from topokit.kinds import Cyclic, Drawn, Matchings, Pairwise, Sampled, Teleport
from topokit.matrix import MixingMatrix
from topokit.matrix.null_filter import NullFilter
from topokit.schedule import Claims, Place, Schedule, formats
from topokit.topologies import one_peer_exponential

DATA = Path(__file__).parents[1] / "data"
SCHEMA = Path(formats.__file__).with_name("topokit-schedule.schema.json")
GOLDEN = {
    "one-peer-exponential-8.v1.json": "sha256:87750eed9e6472b2f8f359d80279eeab5f4061eba38c7d898bfa46e8b5cf4976",
    "by-hand-3.v1.json": "sha256:a867cdb623100c3ed06e0746b6d971948cf5721f8e2be0f89ff381d3d4425216",
}


def exchange(share, over=1):
    """Two nodes that give each other this share of their values."""
    return MixingMatrix.from_quotients(2, [0, 0, 1, 1], [0, 1, 0, 1], [over - share, share, share, over - share], over)


PAIR, FLOATS = exchange(1, 2), MixingMatrix.from_matrix(np.array([[0.7, 0.3], [0.3, 0.7]]))
LARGE = exchange(3**38, 2**62 - 1)  # a quotient that rounds otherwise when its parts are rounded first
RULES = {
    "cyclic": Cyclic(one_peer_exponential(6)),
    "floats": Cyclic([FLOATS]),
    "mixed": Cyclic([exchange(1, 3), FLOATS, LARGE]),
    "filters": Cyclic([MixingMatrix.from_filter(5, NullFilter(2, Fraction(2, 5)))]),
    "two copies": design("ceca-2p", 5).rule,
    "push-pull": design("tree-push-pull", 5).rule,
    "sampled": Sampled([FLOATS, PAIR], [0.25, "3/4"], seed=2**64 - 1),
    "drawn": Drawn(7, "groups", {"size": 3}, seed=1),
    "matchings": Matchings(4, [[(0, 1), (2, 3)], [(2, 1)]], ["1/3", 0.5], "2/5", seed=8),
    "teleport": Teleport(9, [[MixingMatrix.from_matrix(np.eye(1))], one_peer_exponential(4), [FLOATS]], seed=3),
    "pairwise": Pairwise(4, [(0, 1), (1, 2), (3, 2)], ["1/2", 1.5, f"1/{10**39}"], seed=0),
}


def assert_same(first, second):
    assert second.content() == first.content()
    assert (second, second.claims, second.placement) == (first, first.claims, first.placement)
    for t in range(5):
        mine, its = first.round(t), second.round(t)
        assert (mine.weight.tobytes(), mine.fractions(), mine.filter) == (
            its.weight.tobytes(),
            its.fractions(),
            its.filter,
        )


@pytest.mark.parametrize("suffix", [".json", ".json.gz", ".npz"])
@pytest.mark.parametrize("name", RULES)
def test_every_kind_comes_back_from_every_format(name, suffix, tmp_path):
    schedule = Schedule.of(RULES[name], provenance={"topology": "déjà vu"}, placement=[Place(0, "host", 1, "cpu")])
    schedule.save(tmp_path / f"s{suffix}")
    again = Schedule.load(tmp_path / f"s{suffix}")
    assert_same(schedule, again)
    again.save(tmp_path / f"again{suffix}")
    assert (tmp_path / f"again{suffix}").read_bytes() == (tmp_path / f"s{suffix}").read_bytes()
    (tmp_path / f"s{suffix}").rename(tmp_path / "renamed.json")
    assert Schedule.load(tmp_path / "renamed.json") == schedule
    validator = jsonschema.Draft202012Validator(formats.json_schema())
    validator.validate(json.loads(schedule.dumps()))


json_values = st.recursive(
    st.none() | st.booleans() | st.integers() | st.floats(allow_nan=False, allow_infinity=False) | st.text(max_size=8),
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(st.text(max_size=8), inner, max_size=3),
    max_leaves=6,
)


@given(
    st.lists(st.fractions("1/1000", "999/1000", max_denominator=10**6) | st.floats(0.01, 0.99), min_size=1, max_size=3),
    st.dictionaries(st.text(max_size=8), json_values, max_size=3),
)
@settings(max_examples=10, deadline=None)
def test_text_round_trip_is_the_identity(shares, provenance):
    rounds = [
        exchange(share.numerator, share.denominator)
        if isinstance(share, Fraction)
        else MixingMatrix.from_matrix(np.array([[1 - share, share], [share, 1 - share]]))
        for share in shares
    ]
    schedule = Schedule.cyclic(rounds, provenance=provenance, claims=Claims(period=len(rounds)))
    again = Schedule.loads(schedule.dumps())
    assert_same(schedule, again)
    assert again.dumps() == schedule.dumps()


def test_layout_and_encoding_of_the_text():
    schedule = Schedule.cyclic(one_peer_exponential(2))
    text = schedule.dumps()
    assert text.endswith("}\n")
    assert '      "weight": ["1/2", "1/2", "1/2", "1/2"]\n' in text
    assert list(json.loads(text)) == sorted(json.loads(text))
    for encoding in ("utf-8-sig", "utf-16"):
        assert Schedule.loads(text.encode(encoding)) == schedule


def test_integers_and_fractions_are_exact_and_floats_are_not():
    document = {"format": "topokit-schedule", "version": 1, "kind": "cyclic", "nodes": 2}
    for weights, fractions in (([1, "3/3"], [1, 1]), ([1.0, "1"], None)):
        rounds = [{"target": [0, 1], "source": [1, 0], "weight": weights}]
        W = Schedule.loads(json.dumps({**document, "rounds": rounds})).round(0)
        assert (W.fractions(), W.weight.tolist()) == (fractions, [1.0, 1.0])


@pytest.mark.parametrize("name", GOLDEN)
def test_golden_files_keep_their_hash_and_fit_the_schema(name):
    schedule = Schedule.load(DATA / name)
    assert schedule.content_hash == GOLDEN[name]
    jsonschema.validate(json.loads((DATA / name).read_text()), json.loads(SCHEMA.read_text()))
    assert name != "one-peer-exponential-8.v1.json" or schedule == design("one-peer-exponential", 8)


def test_the_schema_is_up_to_date_and_describes_every_field():
    schema = formats.json_schema()
    assert json.loads(SCHEMA.read_text()) == schema, "write json_schema() into the file again, with sorted keys"
    jsonschema.Draft202012Validator.check_schema(schema)
    assert set(schema["discriminator"]["mapping"]) == {"cyclic", "sampled", "matchings", "teleport", "pairwise"}
    for part in (part for part in schema["$defs"].values() if "properties" in part):
        assert part["description"]
        assert all(field.get("description") for field in part["properties"].values())
    good = json.loads((DATA / "by-hand-3.v1.json").read_text())
    for change in ({"version": 2}, {"nodez": 3}, {"rounds": []}, {"nodes": 0}, {"kind": "sampled"}):
        assert not jsonschema.Draft202012Validator(schema).is_valid({**good, **change})


def test_a_large_file_is_written_read_and_checked_in_seconds(tmp_path):
    schedule = design("grid", 40_000)
    assert (schedule.claims.exact_averaging, schedule.claims.period_contraction) == (False, None)
    started = time.process_time()
    schedule.save(tmp_path / "grid.npz")
    assert Schedule.load(tmp_path / "grid.npz") == schedule
    assert time.process_time() - started < 2
    with np.load(tmp_path / "grid.npz") as archive:
        assert {archive[name].dtype for name in archive.files if name != "header"} == {np.dtype(np.int32)}


def test_places_that_cannot_be_read_or_written(tmp_path):
    schedule = Schedule.cyclic(one_peer_exponential(2))
    with pytest.raises(InputError, match=r"must end in \.json, \.json\.gz or \.npz"):
        schedule.save(tmp_path / "s.yaml")
    with pytest.raises(InputError, match=r"cannot write .*no/s\.json: the folder .*no does not exist"):
        schedule.save(tmp_path / "no" / "s.json")
    with pytest.raises(InputError, match=r"cannot read .*none\.json: there is no such file"):
        Schedule.load(tmp_path / "none.json")
