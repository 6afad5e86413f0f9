"""Schedule files: every kind comes back from every format bit for bit, and old files stay readable."""

import json
from fractions import Fraction
from functools import reduce
from operator import or_
from pathlib import Path
from typing import Annotated

import jsonschema
import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from pydantic import Field, TypeAdapter

import topokit
from topokit import design
from topokit.errors import InputError
from topokit.matrix import MixingMatrix
from topokit.schedule import Claims, Place, Schedule, file_models
from topokit.schedule.export import materialise
from topokit.schedule.files import canonical_text
from topokit.topologies import one_peer_exponential

from support.cases.every_kind import RULES, exchange

DATA = Path(__file__).parents[2] / "data"
SCHEMA = Path(file_models.__file__).with_name("topokit-schedule.schema.json")
GOLDEN = {
    "one-peer-exponential-8.v1.json": "sha256:87750eed9e6472b2f8f359d80279eeab5f4061eba38c7d898bfa46e8b5cf4976",
    "by-hand-3.v1.json": "sha256:a867cdb623100c3ed06e0746b6d971948cf5721f8e2be0f89ff381d3d4425216",
}


def assert_same(first, second):
    assert second.content() == first.content()
    assert (second, second.claims, second.placement) == (first, first.claims, first.placement)
    for t in range(5):
        mine, its = first.round(t), second.round(t)
        assert mine.weight.tobytes() == its.weight.tobytes()
        assert (mine.fractions(), mine.filter) == (its.fractions(), its.filter)


@pytest.mark.parametrize("suffix", [".json", ".json.gz", ".npz"])
@pytest.mark.parametrize("name", RULES)
def test_every_kind_round_trips_through_every_format(name, suffix, tmp_path, monkeypatch):
    monkeypatch.setattr("topokit.schedule.files.HASH_CHUNK_ENTRIES", 7)
    schedule = Schedule.of(RULES[name], provenance={"topology": "déjà vu"}, placement=[Place(0, "host", 1, "cpu")])
    schedule.save(tmp_path / f"s{suffix}")
    again = Schedule.load(tmp_path / f"s{suffix}")
    assert_same(schedule, again)
    again.save(tmp_path / f"again{suffix}")
    assert (tmp_path / f"again{suffix}").read_bytes() == (tmp_path / f"s{suffix}").read_bytes()
    (tmp_path / f"s{suffix}").rename(tmp_path / "renamed.json")
    assert Schedule.load(tmp_path / "renamed.json") == schedule
    jsonschema.Draft202012Validator(json.loads(SCHEMA.read_text())).validate(json.loads(schedule.dumps()))
    whole = json.dumps(schedule.content(), sort_keys=True, separators=(",", ":"))
    assert "".join(canonical_text(schedule.content)) == whole  # which is hashed in pieces


# `st.text` first builds a table of all of Unicode, which takes seconds.
texts = st.lists(st.sampled_from('a "\\/\0\n\x7fé\u2028\U0001f600'), max_size=8).map("".join)
json_values = st.recursive(
    st.none() | st.booleans() | st.integers() | st.floats(allow_nan=False, allow_infinity=False) | texts,
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(texts, inner, max_size=3),
    max_leaves=6,
)


@given(
    st.lists(st.fractions("1/1000", "999/1000", max_denominator=10**6) | st.floats(0.01, 0.99), min_size=1, max_size=3),
    st.dictionaries(texts, json_values, max_size=3),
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


def test_layout_encoding_and_suffix_of_the_text(tmp_path):
    schedule = Schedule.cyclic(one_peer_exponential(2))
    text = schedule.dumps()
    assert text.endswith("}\n")
    assert '      "weight": ["1/2", "1/2", "1/2", "1/2"]\n' in text
    assert list(json.loads(text)) == sorted(json.loads(text))
    for encoding in ("utf-8-sig", "utf-16"):
        assert Schedule.loads(text.encode(encoding)) == schedule
    with pytest.raises(InputError, match=r"must end in \.json, \.json\.gz or \.npz"):
        schedule.save(tmp_path / "s.yaml")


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


def json_schema():
    """Return the JSON Schema (2020-12) of the schedule file, as shipped in the package."""
    adapter = TypeAdapter(Annotated[reduce(or_, file_models.MODEL_BY_KIND.values()), Field(discriminator="kind")])
    return {
        "$schema": "https://json-schema.org/draft/2020-12/schema",
        **adapter.json_schema(),
        "title": "topokit mixing schedule, version 1",
        "description": (
            "Which nodes mix with which weights in each round. The field kind determines how the rounds are generated."
        ),
    }


def test_the_schema_is_up_to_date_and_describes_every_field():
    schema = json_schema()
    assert json.loads(SCHEMA.read_text()) == schema, "write json_schema() into the file again, with sorted keys"
    jsonschema.Draft202012Validator.check_schema(schema)
    assert set(schema["discriminator"]["mapping"]) == {
        "cyclic",
        "sampled",
        "matchings",
        "teleport",
        "pairwise",
        "trees",
        "failures",
    }
    for part in (part for part in schema["$defs"].values() if "properties" in part):
        assert part["description"]
        assert all(field.get("description") for field in part["properties"].values())
    good = json.loads((DATA / "by-hand-3.v1.json").read_text())
    for change in ({"version": 2}, {"nodez": 3}, {"rounds": []}, {"nodes": 0}, {"kind": "sampled"}):
        assert not jsonschema.Draft202012Validator(schema).is_valid({**good, **change})


def test_a_large_file_is_written_read_and_checked(tmp_path):
    schedule = design("grid", 101 * 101)
    assert (schedule.claims.exact_averaging, schedule.claims.period_contraction) == (False, None)
    schedule.save(tmp_path / "grid.npz")
    assert Schedule.load(tmp_path / "grid.npz") == schedule
    with np.load(tmp_path / "grid.npz") as archive:
        assert {archive[name].dtype for name in archive.files if name != "header"} == {np.dtype(np.int32)}


@pytest.mark.parametrize("rounds", [1, 3])
def test_exported_rounds_of_optimal_weights_can_be_analysed(rounds):
    report = topokit.analyze(materialise(topokit.design("ring", 4, weights="fdla"), range(rounds)))
    assert report.gap_per_round == pytest.approx(2 / 3)
    assert (report.optimality is not None) == (rounds == 1)
