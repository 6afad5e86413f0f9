"""Runs that torch.distributed.checkpoint has saved continue like uninterrupted ones, or say what is missing."""

import json

import numpy as np
import pytest
import torch.distributed.checkpoint as dcp
from torch import nn

from topokit.errors import InputError
from topokit_trainer.compat.flattened import read_state
from topokit_trainer.gossip import GossipMixer

from support.gossip.workers import run_all
from support.released.flattened import CASES, DRIFT, PACKED, RELEASES, STEPS, cases_of, in_one_process, run_site
from support.released.reloaded import after_choosing_a_compressor, resumed, resumed_shards, saved_and_resumed
from support.released.runs import SAVED_AT, unpack

pytestmark = [pytest.mark.integration, pytest.mark.dist, pytest.mark.timeout(400)]

CLOSE = {"abs": 1e-6}
ADVICE = "read_state"
# The released files that have other keys or shapes than a new mixer, and the errors that the manual lists for them
REFUSED = {
    "top-k,unfrozen": "Size mismatch",
    "auto,unfrozen": "Size mismatch",
    "quasi-global,unfrozen": "Size mismatch",
    "auto,under-way": "Missing key",
    "trees,start,under-way": "Missing key",
    "gasloc,reloaded": "Missing key",
    "int8,start,under-way": ADVICE,
}
STORED = [(release, name) for release in RELEASES for name in cases_of(release)]
CONVERTED = [(release, name) for release, name in STORED if name in REFUSED or name == "buffer"]
PARTIAL = [(release, name) for release, name in STORED if REFUSED.get(name) == "Missing key"]
WITH_FIXED_KEYS = [(name, "dcp.load") for name in cases_of(PACKED)] + [(name, "torch.load") for name in DRIFT]


@pytest.fixture(scope="module")
def stored(tmp_path_factory):
    return {
        release: unpack(f"flattened-{release}", tmp_path_factory.mktemp(release)) for release in [*RELEASES, PACKED]
    }


@pytest.fixture(scope="module")
def found(stored, tmp_path_factory):
    folder = tmp_path_factory.mktemp("new")
    calls = {name: (saved_and_resumed, name, folder) for name in CASES}
    calls["changed"] = (resumed, "mixed", folder, (), {"momentum_mixing": "local", "message_dtype": "int8"})
    calls["converted"] = (resumed, "auto,unfrozen", folder, ["converts"])
    for how, cases in {(): STORED, ("converts",): CONVERTED, ("partial",): PARTIAL}.items():
        calls |= {(release, name, *how): (resumed, name, stored[release], how) for release, name in cases}
    calls |= {(name, how): (resumed, name, stored[PACKED], [how]) for name, how in WITH_FIXED_KEYS}
    return run_all(2, calls, timeout=300)


def read(path):
    return json.loads(path.read_text())


@pytest.mark.parametrize("name", CASES)
def test_a_new_mixer_has_all_keys_and_resumes(found, name):
    depends_on_time = name in ("acid", "split")
    for expected, (result, warnings), (keys, keys_of_new) in found[name]:
        assert keys == keys_of_new
        assert result == (pytest.approx(expected, **CLOSE) if depends_on_time else expected)
        assert warnings == []


def test_a_new_file_can_be_converted_too(found):
    assert list(found["converted"]) == [(expected, []) for expected, *_ in found["auto,unfrozen"]]


def test_changed_settings_are_reported(found):
    for _, (warning,) in found["changed"]:
        assert "message_dtype was None and is 'int8', the momentum_mixing was 'mixed' and is 'local'" in warning


def assert_continues(result, expected, name, close=CLOSE):
    if "auto" in name or "sparse" in name:  # these releases had other isotropic steps, and rounded sparse values more
        assert np.linalg.norm(np.subtract(result, expected)) < 0.25 * np.linalg.norm(expected)
    else:
        assert result == pytest.approx(expected, **close)


@pytest.mark.parametrize(("release", "name"), STORED)
def test_the_unchanged_script_resumes_a_released_file_or_fails(found, stored, release, name):
    close = {"abs": 1e-3} if (release, name) == ("d91614f", "int8,start") else CLOSE  # it has rounded to other grids
    for rank, (result, warnings) in enumerate(found[release, name]):
        if name in REFUSED:
            assert REFUSED[name] in result
        else:
            assert_continues(result, read(stored[release] / f"{rank}.json")[name], name, close)
            assert warnings == []


@pytest.mark.parametrize(("name", "how"), WITH_FIXED_KEYS)
def test_a_released_file_with_fixed_keys_resumes(found, stored, name, how):
    for rank, (result, warnings) in enumerate(found[name, how]):
        assert result == pytest.approx(read(stored[PACKED] / f"{rank}.json")[name], **CLOSE)
        assert warnings == []


def test_a_released_site_with_fixed_keys_resumes(stored):
    weights, steps = run_site(lambda mixer: dcp.load({"mixer": mixer}, checkpoint_id=stored[PACKED] / "site"))
    assert steps == STEPS - SAVED_AT
    assert weights == pytest.approx(read(stored[PACKED] / "site.json"), **CLOSE)


@pytest.mark.parametrize(("release", "name"), CONVERTED)
def test_a_converted_file_resumes(found, stored, release, name):
    for rank, (result, warnings) in enumerate(found[release, name, "converts"]):
        assert_continues(result, read(stored[release] / f"{rank}.json")[name], name)
        assert warnings == []


@pytest.mark.parametrize(("release", "name"), PARTIAL)
def test_a_partial_load_is_refused(found, release, name):
    for error, _ in found[release, name, "partial"]:
        assert ADVICE in error


@pytest.mark.parametrize("name", ["plain", "auto", "split"])
def test_a_single_rank_resumes(name, tmp_path):
    saved, new = (GossipMixer(nn.Linear(2, 2), **{"schedule": "ring"} | CASES[name]) for _ in range(2))
    saved.skip_to(60)
    with in_one_process():
        dcp.save({"mixer": saved}, checkpoint_id=tmp_path)
        dcp.load({"mixer": new}, checkpoint_id=tmp_path)
    assert new.rounds == 60 // new.every


def test_the_error_for_a_wrong_key_lists_the_valid_ones(stored):
    with pytest.raises(InputError, match=r"under 'mixer'; its mixers are: rank.\.mixer"):
        read_state(stored["d91614f"] / "plain", "mixer")


def test_a_site_resumes(tmp_path):
    expected, _ = run_site(folder=tmp_path)
    assert run_site(lambda mixer: dcp.load({"mixer": mixer}, checkpoint_id=tmp_path)) == (expected, STEPS - SAVED_AT)


@pytest.mark.parametrize("release", RELEASES)
def test_a_released_site_resumes_after_a_conversion(stored, release):
    folder = stored[release] / "site"
    with pytest.raises(InputError, match=ADVICE):
        run_site(lambda mixer: dcp.load({"mixer": mixer}, checkpoint_id=folder))
    weights, steps = run_site(lambda mixer: mixer.load_state_dict(read_state(folder, "mixer")))
    assert steps == STEPS - SAVED_AT
    assert weights == pytest.approx(read(folder.with_suffix(".json")), **CLOSE)


def test_a_split_batch_resumes_with_the_compressor_that_it_has_chosen(tmp_path):
    for saved, loaded in run_all(2, {"split": (after_choosing_a_compressor, tmp_path)})["split"]:
        assert any(saved[0])
        assert loaded == saved


@pytest.mark.parametrize(("ranks", "options"), [(4, CASES["auto,under-way"]), (2, None)], ids=["fixed", "site"])
def test_each_shard_needs_its_own_state(tmp_path, ranks, options):
    calls = {key: (resumed_shards, tmp_path / key, options, key == "own") for key in ("own", "shared")}
    if options:  # the state of plain gossip fits all shards
        calls["plain"] = (resumed_shards, tmp_path / "plain", {"schedule": "complete"}, False)
    found = run_all(ranks, calls, timeout=200)
    assert all("belongs to another shard" in str(error) for error in found["shared"]), found
    assert all(found[key] == (True,) * ranks for key in calls.keys() - {"shared"}), found
