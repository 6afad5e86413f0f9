"""Loops with start() and finish() can save after any step, and are warned only if their rounds are lost."""

import numpy as np
import pytest
from torch.optim import SGD

from support.gossip import overlapped
from support.gossip.overlapped import DualAveraging, OwnSgd
from support.gossip.workers import run_all

pytestmark = [pytest.mark.dist, pytest.mark.integration]

OPTIONS = {
    "plain": {},
    "int8": {"message_dtype": "int8"},
    "trees": {"schedule": "tree-packing"},
    "compressed trees": {"schedule": "tree-packing", "compressor": "int:4"},
}
# The optimizer, whether rounds overlap, whether the loop restores the weights, the gradients' noise, and the steps
UNDONE = [(SGD, True, True, 0.1), (OwnSgd, True, True, 0.1)]
UNDONE += [(DualAveraging, True, False, 0.1), (DualAveraging, False, False, 10, 258)]
SOUND = [(kind, overlap, False, 0.01) for kind in (SGD, OwnSgd) for overlap in (False, True)]
SOUND += [(OwnSgd, False, True, 0.0)]


@pytest.fixture(scope="module")
def found():
    calls = {name: (overlapped.interrupted, options) for name, options in OPTIONS.items()}
    calls |= {(name, joins): (overlapped.uneven, OPTIONS[name], joins) for name in OPTIONS for joins in (False, True)}
    calls |= {case: (overlapped.pulled_apart, *case) for case in UNDONE + SOUND}
    return run_all(3, calls | {"max_norm": (overlapped.with_max_norm, 32), "early": (overlapped.saved_before_finish,)})


def check_interrupted(ranks):
    own, means, ends = map(np.array, zip(*ranks, strict=True))
    np.testing.assert_allclose(means, [own.mean(axis=0)] * len(own), rtol=0, atol=1e-7)
    for straight, *others in ends:
        np.testing.assert_array_equal(others, [straight] * 3)


@pytest.mark.parametrize("name", OPTIONS)
def test_averaging_saving_and_resuming_within_a_round_change_no_bit(found, name):
    check_interrupted(found[name])


@pytest.mark.gpu
def test_gpus_resume_within_a_round():
    calls = {name: (overlapped.interrupted, options, 6, "cuda") for name, options in OPTIONS.items()}
    for ranks in run_all(2, calls, gpus=2).values():
        check_interrupted(ranks)


@pytest.mark.parametrize("joins", [False, True])
@pytest.mark.parametrize("name", OPTIONS)
def test_uneven_loops_may_end_within_a_round(found, name, joins):
    own, means, rounds = zip(*found[name, joins], strict=True)
    np.testing.assert_allclose(means, [np.mean(own, axis=0)] * 3, rtol=0, atol=1e-7)
    assert set(rounds) == {3 if joins else 2}


def test_a_step_must_be_finished_before_it_is_saved(found):
    assert ["call finish()" in error for error in found["early"][0]] == [True, True]


def test_a_forward_pass_that_changes_weights_is_no_step(found):
    assert found["max_norm"] == (([], 2),) * 3


@pytest.mark.parametrize("case", UNDONE, ids=str)
def test_overwritten_float32_weights_are_reported_once(found, case):
    for (warning,) in found[case]:
        assert "has undone a round" in warning


@pytest.mark.parametrize("case", SOUND, ids=str)
def test_a_gradient_that_reverses_the_round_is_not_reported(found, case):
    assert not any(found[case])
