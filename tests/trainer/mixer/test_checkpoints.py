"""All ranks stop for parts that were not saved together, and for nothing else. Copies of the model stay plain."""

from itertools import permutations

import pytest

from support.gossip.workers import run_all
from support.mixer import resuming
from support.mixer.resuming import MODES, PARTS, changes_in_copies
from support.processes.ranks import error_of, run_ranks

pytestmark = [pytest.mark.dist, pytest.mark.integration, pytest.mark.timeout(400)]

SILENT = [[], [], []]
# The part for which each rank stops
IN_ALL_MODES = {
    "own mixer, dummy step, own tensors, own optimizer": SILENT,
    "averaged model, own optimizer, own mixer": SILENT,
    "own model, first optimizer, own mixer": [["optimizer"]] * 3,
    "own mixer, earlier model, own optimizer": [["model"]] * 3,
}
SCRIPTS = IN_ALL_MODES | {", ".join(f"own {part}" for part in order): SILENT for order in permutations(PARTS)}
SCRIPTS |= {
    "own mixer, own model, own optimizer, clamp weights": SILENT,
    "own mixer, own tensors, own optimizer, uneven epoch": SILENT,
    "own mixer, averaged tensors": SILENT,
    "own mixer, own tensors, own optimizer, round weights": SILENT,
    "own mixer, halved model, halved optimizer": SILENT,
    "inside mixer, own model, own optimizer": SILENT,
    "own mixer, own model": SILENT,
    "own mixer, own optimizer": [["model"]] * 3,
    "own mixer, first model, own optimizer": [["model"]] * 3,
    "own mixer, own model, earlier optimizer": [["optimizer"]] * 3,
}
STARTS = ["plain", "overlapped drift", "outer", "outer gossip", "pairwise"]
ROUNDED = ["plain", "bfloat16", "outer", "outer gossip"]
RATES = {"halved": [0.5] * 12, "nearly equal": [0.99] * 12, "briefly halved": [0.5] * 7 + [1, 1, 0.5, 0.5]}
COPIED = {mode: ("mixer", options) for mode, options in MODES.items()} | {
    "split": ("mixer", {"schedule": "tree-packing", "split_batch": True}),
    "choco": ("mixer", {"compressor": "sign", "consensus_step": 0.3}),
    "gossip()": ("gossip()", {"overlap": True, "momentum_mixing": "quasi-global"}),
}


@pytest.fixture(scope="module")
def found(tmp_path_factory):
    folder = tmp_path_factory.mktemp("checkpoints")
    calls = {"shared keys": (resuming.with_shared_keys, folder / "shared")}
    calls |= {("manual", mode): (resuming.as_in_the_manual, mode, folder / mode) for mode in STARTS[:3]}
    calls |= {("start", mode): (resuming.loaded_on, mode, [0]) for mode in STARTS}
    calls |= {("rounded", mode): (resuming.after_rounding_on_one_rank, mode) for mode in ROUNDED}
    calls |= {"all load": (resuming.loaded_on, "plain", range(3)), "sent": (resuming.loaded_on, "plain", [0], True)}
    calls |= {name: (error_of, resuming.with_rate_of_last_rank, *factors) for name, factors in RATES.items()}
    calls |= {("copies", name): (changes_in_copies, *case) for name, case in COPIED.items()}
    calls["copies", "ddp"] = (resuming.changes_in_copies_of_ddp,)
    return run_all(3, calls, timeout=380)


@pytest.mark.parametrize("mode", [pytest.param(mode, marks=[pytest.mark.slow] * (mode != "plain")) for mode in MODES])
def test_only_parts_that_were_not_saved_with_the_mixer_are_reported(mode):
    scripts = SCRIPTS if mode == "plain" else IN_ALL_MODES
    everyone = run_ranks(resuming.blamed_parts, 3, mode, scripts)
    for script in scripts:
        blamed = [own[script] for own in everyone]
        if mode == "pairwise":  # no rank waits for a verdict, so some may only find that another has ended
            own_verdicts = [texts for texts in blamed if "which failed or ended" not in "".join(texts)]
            assert own_verdicts
            assert own_verdicts == SCRIPTS[script][: len(own_verdicts)], script
        else:
            assert blamed == SCRIPTS[script], script


def test_shared_keys_are_reported(found):
    assert list(found["shared keys"]) in ([["model"]] * 3, [["optimizer"]] * 3)


@pytest.mark.parametrize("mode", STARTS[:3])
def test_the_example_of_the_manual_resumes_exactly(found, mode):
    for expected, resumed in found["manual", mode]:
        assert resumed == (expected, [])


@pytest.mark.parametrize("mode", STARTS)
def test_weights_that_only_one_rank_loads_are_refused(found, mode):
    error, *others = (told[0] for told in found["start", mode])
    assert "loaded after the mixer was created, but not on ranks 1" in error
    assert mode == "pairwise" or others == [error, error]


@pytest.mark.parametrize("mode", ROUNDED)
def test_a_change_of_the_last_bits_is_no_load(found, mode):
    for told, distance in found["rounded", mode]:
        assert told == []
        assert mode == "bfloat16" or distance < 1e-4


def test_weights_that_reach_all_ranks_are_accepted(found):
    assert list(found["all load"]) == list(found["sent"]) == SILENT


def test_the_drift_correction_stops_all_ranks_if_learning_rates_stay_unequal(found):
    assert ["from 0.015 to 0.03" in error for error in found["halved"]] == [True] * 3
    assert list(found["nearly equal"]) == list(found["briefly halved"]) == [""] * 3


@pytest.mark.parametrize("name", [*COPIED, "ddp"])
def test_copies_of_the_model_have_nothing_of_the_mixer(found, name):
    assert found["copies", name] == (set(),) * 3


@pytest.mark.parametrize("options", [{"every": 2}, {"split_batch": True}])
def test_copies_of_the_model_have_nothing_of_a_site(options):
    assert changes_in_copies("elastic", options) == set()


def test_a_script_may_save_after_it_has_destroyed_its_group():
    assert run_ranks(resuming.saves_after_the_group_has_ended, 2) == [True, True]
