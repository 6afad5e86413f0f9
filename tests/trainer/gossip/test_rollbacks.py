"""Only a rollback discards the drift correction, and one that cannot work is reported."""

from itertools import product

import pytest

from support.gossip.loads import publishes_after_a_rollback, trained
from support.gossip.workers import run_all

pytestmark = [pytest.mark.integration, pytest.mark.dist]

BOTH = (False, True)
HARMLESS = ("target", "own_optimizer", "own_model", "ema", "ema_in_place", "restored_in_place")


@pytest.fixture(scope="module")
def found():
    calls = {case: (trained, *case) for case in product((*HARMLESS, "nothing", "rollback", "late"), BOTH)}
    calls["rest"] = trained, "nothing", False, 260
    calls["store"] = (publishes_after_a_rollback,)
    return run_all(4, calls)


@pytest.mark.parametrize("overlap", BOTH)
@pytest.mark.parametrize("action", HARMLESS)
def test_harmless_loads_change_nothing(found, action, overlap):
    assert found[action, overlap] == found["nothing", overlap]


@pytest.mark.parametrize("overlap", BOTH)
@pytest.mark.parametrize(("action", "text"), [("rollback", "has discarded"), ("late", "before the same step")])
def test_repeated_and_late_rollbacks_warn_once(found, action, text, overlap):
    for told, _ in found[action, overlap]:
        assert sum(text in each for each in told) == 1


def test_weights_at_rest_are_not_taken_for_clamped(found):
    assert not [text for told, _ in found["rest"] for text in told if "seems to clamp" in text]


def test_steps_after_a_rollback_do_not_publish_their_counters(found):
    assert not any(found["store"])


@pytest.mark.parametrize(("overlap", "idle", "correct_drift"), [(False, [3], True), (True, [0, 1], False)])
def test_all_ranks_raise_if_idle_ranks_miss_a_load_of_the_mixer(overlap, idle, correct_drift):
    for told, _ in run_all(4, {"idle": (trained, "with_mixer", overlap, 12, idle, correct_drift)})["idle"]:
        assert "or reload only the model and the optimizer" in told[-1]
