"""Only a rollback discards the drift correction, and one that cannot work is reported."""

from functools import partial
from itertools import product

import pytest

from support.gossip.loads import publishes_after_a_rollback, resumed_with_outer_steps, trained
from support.gossip.workers import run_all

pytestmark = [pytest.mark.integration, pytest.mark.dist]

BOTH = (False, True)
HARMLESS = ("target", "own_optimizer", "own_model", "ema", "ema_in_place", "restored_in_place", "in_turns")
# Each of these loads only weights, and should act like the second action, which calls no load_state_dict.
ALIKE = {"average": "average_in_place", "ema_after_clamping": "clamping"}


@pytest.fixture(scope="module")
def found():
    actions = (*HARMLESS, *ALIKE, *ALIKE.values(), "nothing", "rollback", "rollback_once", "late")
    calls = {case: (trained, *case) for case in product(actions, BOTH)}
    calls |= {
        ("scripted", action): (partial(trained, scripted=True), action) for action in ("nothing", "rollback_once")
    }
    calls |= {("outer", scripted): (resumed_with_outer_steps, scripted) for scripted in BOTH}
    calls["store"] = (publishes_after_a_rollback,)
    return run_all(4, calls)


@pytest.mark.parametrize("overlap", BOTH)
@pytest.mark.parametrize("action", HARMLESS)
def test_harmless_loads_change_nothing(found, action, overlap):
    assert found[action, overlap] == found["nothing", overlap]


@pytest.mark.parametrize("overlap", BOTH)
@pytest.mark.parametrize("action", ALIKE)
def test_loading_only_weights_keeps_the_correction(found, action, overlap):
    assert found[action, overlap] == found[ALIKE[action], overlap]


def test_torchscript_models_train_and_load_like_others(found):
    for action in ("nothing", "rollback_once"):
        assert found["scripted", action] == found[action, False]
    assert found["outer", True] == found["outer", False]


@pytest.mark.parametrize("overlap", BOTH)
@pytest.mark.parametrize(("action", "text"), [("rollback", "has discarded"), ("late", "before the same step")])
def test_repeated_and_late_rollbacks_warn_once(found, action, text, overlap):
    for told, _ in found[action, overlap]:
        assert sum(text in each for each in told) == 1


def test_steps_after_a_rollback_do_not_publish_their_counters(found):
    assert not any(found["store"])


@pytest.mark.parametrize(("overlap", "idle", "correct_drift"), [(False, [3], True), (True, [0, 1], False)])
def test_all_ranks_raise_if_idle_ranks_miss_a_load_of_the_mixer(overlap, idle, correct_drift):
    for told, _ in run_all(4, {"idle": (trained, "with_mixer", overlap, 12, idle, correct_drift)})["idle"]:
        assert "or reload only the model and the optimizer" in told[-1]
