"""Rounds that preserve the mean only together: the mixer and the runner equal the all-reduce, or say why not."""

import warnings

import numpy as np
import pytest
from torch import nn
from torch.optim import SGD

from topokit import design, with_failures
from topokit.errors import InputError
from topokit_trainer import train
from topokit_trainer.gossip import GossipMixer

from support.cases.tree_rounds import path_mean
from support.gossip import whole_steps
from support.gossip.workers import run_all

RANKS, ROUNDS = 4, 6
TREE = path_mean(RANKS)
LIKE_DDP = {
    "plain": (ROUNDS, {}),
    "two periods": (2 * ROUNDS, {}),
    "corrected": (ROUNDS, {"correct_drift": True}),
    "mixed momentum": (ROUNDS, {"momentum_mixing": "mixed"}),
}


@pytest.mark.integration
@pytest.mark.dist
@pytest.mark.timeout(400)
class TestRanks:
    @pytest.fixture(scope="class")
    @classmethod
    def found(cls):
        calls = {name: (whole_steps.with_mixer, TREE, *case) for name, case in LIKE_DDP.items()}
        calls["ddp"] = (whole_steps.with_ddp,)
        calls["hook"] = (whole_steps.with_ddp, TREE)
        calls["uneven"] = (whole_steps.with_uneven_data, TREE, ROUNDS)
        calls["uneven, complete"] = (whole_steps.with_uneven_data, "complete", 1)
        calls["adam"] = (whole_steps.with_corrected_adam, TREE, ROUNDS)
        return run_all(RANKS, calls, timeout=300)

    @pytest.mark.parametrize("name", [*LIKE_DDP, "hook"])
    def test_momentum_sgd_equals_ddp(self, found, name):
        np.testing.assert_allclose(found[name], found["ddp"], rtol=0, atol=1e-12)

    def test_ranks_without_data_pass_the_mean_on(self, found):
        np.testing.assert_allclose(found["uneven"], found["uneven, complete"], rtol=0, atol=1e-12)

    def test_the_correction_with_adam_preserves_the_mean(self, found):
        moved, weights, least_moments = zip(*found["adam"], strict=True)
        assert np.abs(moved).max() > 0.01
        np.testing.assert_allclose(np.sum(moved, axis=0), 0, atol=1e-12)
        np.testing.assert_allclose(weights, [weights[0]] * RANKS, rtol=0, atol=1e-12)
        assert min(least_moments) > 0


def mixer_of(schedule, **options):
    model = nn.Linear(2, 2)
    return GossipMixer(model, schedule, optimizer=SGD(model.parameters(), 0.1), **options)


@pytest.mark.parametrize(
    ("schedule", "options", "reason"),
    [
        (TREE, {}, "a step has 1 round; pass rounds_per_step=6"),
        (TREE, {"rounds_per_step": 9, "correct_drift": True}, "a step has 9 rounds; pass rounds_per_step=6"),
        (TREE, {"rounds_per_step": 6, "message_dtype": "int8"}, "not rounded"),
        (TREE, {"outer": "gossip-diloco"}, "use plain gossip.*rounds_per_step=6"),
        (TREE, {"compressor": "int:8"}, "use plain gossip.*rounds_per_step=6"),
        (with_failures(TREE, link_failures=0.1), {"rounds_per_step": 6}, "every message arrives"),
    ],
)
def test_the_mixer_refuses_steps_that_change_the_mean(schedule, options, reason):
    with pytest.raises(InputError, match=reason):
        mixer_of(schedule, **options)


def test_the_rounds_of_a_step_cannot_overlap():
    with pytest.raises(InputError, match="works only with mix"):
        mixer_of(TREE, rounds_per_step=ROUNDS).start()
    with pytest.raises(InputError, match="works only with mix"):
        mixer_of("chebyshev:graph=path").start()


def test_the_mixer_warns_of_a_whole_chebyshev_step_only_if_values_are_rounded():
    chebyshev = design("chebyshev:graph=ring,rounds=4", 16)
    with warnings.catch_warnings(action="error"):
        mixer_of(chebyshev, rounds_per_step=4)
        mixer_of("chebyshev:graph=path")
    with pytest.warns(RuntimeWarning, match="amplify the rounding errors"):
        mixer_of(chebyshev, rounds_per_step=4, message_dtype="int8")
    with pytest.warns(RuntimeWarning, match="amplify the rounding errors"):
        GossipMixer(nn.Linear(2, 2).bfloat16(), chebyshev)


def run_of(**options):
    """Return the last norm of the gradient, and the notes on the mean."""
    lines = []
    final = train(TREE, problem="quadratic:zeta=3", lr=0.02, steps=12, report=lines.append, **options).final
    return final["gradient_norm"], [line for line in lines if "preserve" in line]


@pytest.mark.integration
class TestRunner:
    @pytest.mark.parametrize("correct_drift", [False, True])
    def test_whole_steps_equal_the_all_reduce(self, correct_drift):
        expected, notes = run_of(algorithm="allreduce")
        assert not notes
        assert run_of(rounds_per_step=ROUNDS, correct_drift=correct_drift) == (pytest.approx(expected, rel=1e-5), [])

    @pytest.mark.parametrize(
        ("options", "reason"),
        [
            ({}, "pass --rounds-per-step 6"),
            ({"order": "awc"}, "pass --rounds-per-step 6"),
            ({"rounds_per_step": 4}, "pass --rounds-per-step 6"),
            ({"rounds_per_step": 6, "message_dtype": "int8"}, "not rounded"),
            ({"rounds_per_step": 6, "link_failures": 0.1}, "every message arrives"),
        ],
    )
    def test_other_steps_get_a_note_and_no_correction(self, options, reason):
        _, (note,) = run_of(algorithm="dsgd", **options)
        assert reason in note
        with pytest.raises(InputError, match=reason):
            run_of(algorithm="dsgd", correct_drift=True, **options)

    @pytest.mark.parametrize("options", [{}, {"order": "awc"}, {"rounds_per_step": 4}])
    def test_steps_that_lead_to_another_optimum_need_a_named_algorithm(self, options):
        with pytest.raises(InputError, match=r"another optimum.*pass --rounds-per-step 6.*pass --algorithm dsgd"):
            run_of(**options)

    def test_other_algorithms_name_the_one_that_works(self):
        with pytest.raises(InputError, match="pass --algorithm dsgd --rounds-per-step 6"):
            run_of(algorithm="gradient-tracking")
