"""The example of a plain Accelerate loop, on two fixed ranks, on two sites, and on one site of two ranks."""

from functools import partial
from importlib.util import find_spec

import numpy as np
import pytest
import torch

from support.callbacks.accelerate_workers import (
    EVERY,
    SAVED,
    STEPS,
    as_sites,
    flat,
    mistakes,
    on_separate_hosts,
    run_and_resume,
)
from support.elastic.sites import lighthouses
from support.processes.ranks import in_turn, run_ranks

pytestmark = [
    pytest.mark.integration,
    pytest.mark.dist,
    pytest.mark.skipif(find_spec("accelerate") is None, reason="needs accelerate"),
]


def on_two_ranks(function, *arguments):
    return run_ranks(function, 2, *arguments, loaded=["accelerate"])


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    return tmp_path_factory.mktemp("accelerate")


@pytest.fixture(scope="module")
def fixed_ranks(folder):
    return on_two_ranks(in_turn, [(run_and_resume, folder), (mistakes, folder / "mistakes")])


def check_run(outcome, rounds):
    assert outcome.dtypes == {torch.bfloat16}
    assert (outcome.optimizer_steps, outcome.rounds) == (STEPS, rounds)
    assert outcome.rate == pytest.approx(0, abs=1e-12)  # the end of the cosine


def check_resumed(resumed, whole):
    assert (whole.batches, resumed.batches) == (2 * STEPS, 2 * (STEPS - SAVED))
    np.testing.assert_array_equal(resumed.weights, whole.weights)
    np.testing.assert_array_equal(resumed.saved, whole.saved)


def test_fixed_ranks_train_in_bfloat16_and_save_their_mean(fixed_ranks):
    first, second = (whole for (whole, _), _ in fixed_ranks)
    for outcome in (first, second):
        check_run(outcome, STEPS // EVERY)
        assert not outcome.has_ddp
    apart = np.linalg.norm(first.weights - second.weights)
    # The differences from the slow weights are sent in 4 bits or more.
    assert np.linalg.norm(first.saved - (first.weights + second.weights) / 2) < 0.2 * apart


def test_fixed_ranks_resume_exactly_from_their_own_states(fixed_ranks, folder):
    checkpoint = folder / "whole" / f"checkpoint-{SAVED}"
    first, second = (flat(torch.load(checkpoint / f"rank-{rank}.pt")["model"]) for rank in range(2))
    assert not np.array_equal(first, second)
    assert (checkpoint / "model.safetensors").exists()
    for (whole, resumed), _ in fixed_ranks:
        check_resumed(resumed, whole)


def test_the_obvious_ways_get_advice(fixed_ranks):
    ((of_ddp,), of_state, refusal), (warnings, same_error, _) = (said for _, said in fixed_ranks)
    assert "accelerator.prepare_model(model, evaluation_mode=True)" in of_ddp
    assert "rank 1 has loaded the mixer's state of rank 0" in of_state
    assert (warnings, same_error) == ([], of_state)
    assert "leave the DataLoader out of accelerator.prepare()" in refusal


@pytest.mark.slow
def test_a_step_that_one_rank_skips_counts_as_a_step(tmp_path):
    ranks = on_two_ranks(partial(run_and_resume, overflows=True), tmp_path, "--mixed-precision", "no")
    assert [whole.optimizer_steps for whole, _ in ranks] == [STEPS, STEPS - 1]
    for whole, resumed in ranks:
        assert whole.rounds == STEPS // EVERY
        assert np.isfinite(whole.saved).all()
        check_resumed(resumed, whole)


@pytest.mark.slow
def test_sites_save_the_same_model_and_resume_exactly(tmp_path):
    pytest.importorskip("torchft")
    with lighthouses(2) as addresses:
        sites = on_two_ranks(as_sites, tmp_path, addresses)
    for whole, resumed in sites:
        check_run(whole, STEPS // EVERY + 1)  # a round follows the last step
        np.testing.assert_array_equal(whole.saved, sites[0][0].weights)
        check_resumed(resumed, whole)


@pytest.mark.slow
def test_the_ranks_of_a_site_use_ddp_and_resume_together(tmp_path):
    first, second = on_two_ranks(run_and_resume, tmp_path, "--sites", 1)
    assert first[1].batches == 2 * (STEPS - SAVED)
    for one, other in zip(first, second, strict=True):
        assert one.has_ddp
        assert (one.dtypes, one.optimizer_steps) == ({torch.bfloat16}, STEPS)
        assert one.rate == pytest.approx(0, abs=1e-12)
        np.testing.assert_array_equal(one.weights, other.weights)
        np.testing.assert_array_equal(one.saved, one.weights)


@pytest.mark.slow
@pytest.mark.parametrize("words", [(), ("--sites", 1)], ids=["fixed ranks", "one site"])
def test_hosts_without_a_shared_folder_resume(tmp_path, words):
    for whole, resumed in on_two_ranks(on_separate_hosts, tmp_path, *words):
        assert (resumed.batches, resumed.optimizer_steps) == (2 * (STEPS - SAVED), STEPS)
        if not words:
            check_resumed(resumed, whole)
