"""Ranks that take unlike numbers of steps, or go on from unlike states."""

import numpy as np
import pytest
import torch
from torch import nn

from topokit import design
from topokit_trainer.gossip import GossipMixer
from topokit_trainer.gossip.coordinator import MAX_CATCH_UP_STEPS

from support.gossip.uneven_loops import average_apart, loop, resumed
from support.gossip.workers import COLUMNS, run_all
from support.processes.ranks import run_ranks

pytestmark = pytest.mark.integration

UNEVEN = [6, 3, 5 + MAX_CATCH_UP_STEPS, 9]
CASES = {
    "few": ([8, 5, 8, 7], "mix", False, {}),
    "mix": (UNEVEN, "mix", True, {}),
    "start every": (UNEVEN, "start", True, {"every": 4}),
    "measure": (UNEVEN, "measure", True, {"every": 4}),
    "average": (UNEVEN, "average", True, {}),
    "outer": (UNEVEN, "mix", True, {"every": 4, "outer": "gossip-diloco"}),
    "compressed": (UNEVEN, "mix", True, {"compressor": "sign", "consensus_step": 0.5}),
    "int8": (UNEVEN, "start", True, {"message_dtype": "int8"}),
    "no data": ([0, 2, 0, 0], "mix", True, {}),
    "no data, exact mean": ([0, 4, 0, 0], "mix", True, {"every": 2, "outer": "auto"}),
}


@pytest.fixture(scope="module")
def loops():
    """What four ranks, started once, come to in each case."""
    return run_all(4, {name: (loop, *case) for name, case in CASES.items()})


@pytest.mark.dist
@pytest.mark.parametrize("name", CASES)
def test_all_ranks_gossip_until_the_last_loop_ends(loops, name):
    steps, how, joined, options = CASES[name]
    every = options.get("every", 1)
    ranks = loops[name]
    assert {rank["rounds"] for rank in ranks} == {-(-max(steps) // every) if how == "start" else max(steps) // every}
    for rank in ranks:
        np.testing.assert_allclose(rank["mean"], np.mean([each["last"] for each in ranks], axis=0), rtol=1e-12)
        if joined:
            assert rank["told"] == []
        else:
            assert len(rank["told"]) == 1
            assert "(rank 1: 5; rank 3: 7; ranks 0, 2: 8)" in rank["told"][0]


@pytest.mark.dist
@pytest.mark.parametrize("name", ["few", "mix", "measure", "average"])
def test_a_finished_rank_mixes_without_training(loops, name):
    steps, _, _, options = CASES[name]
    schedule, every = design("one-peer-hypercube", 4), options.get("every", 1)
    x = np.arange(4.0)
    for step in range(max(steps)):
        x += np.arange(4) * (step < np.array(steps))
        if (step + 1) % every == 0:
            x = schedule.round(step // every).to_dense() @ x
    found = np.stack([rank["last"] for rank in loops[name]])
    np.testing.assert_allclose(found, np.tile(x[:, None], COLUMNS), rtol=1e-12)


@pytest.mark.dist
def test_all_ranks_must_request_the_averaged_model():
    told = run_ranks(average_apart, 2, [3, 3 + 2 * MAX_CATCH_UP_STEPS], timeout=30)
    assert "stopped gossiping: after 3 rounds it has left its training loop, or asked for the averaged model" in told[0]
    assert told[0].endswith("must be called on all ranks, not only on rank 0")
    assert "rank 1 waited for rank 0" in told[1]


@pytest.mark.dist
def test_states_of_different_steps_are_refused_before_the_first_round():
    found = run_all(3, {"apart": (resumed, [4, 2, 4]), "alike": (resumed, [3, 3, 3])})
    assert found["alike"] == ([], [], [])
    for (told,) in found["apart"]:
        assert "the states of different steps (rank 1: 2; ranks 0, 2: 4)" in told


def statistics_after_join(steps):
    """Give the running mean of the averaged model after rank 0's last step, and this rank's own after the block."""
    model = nn.BatchNorm1d(1, momentum=1.0)
    mixer = GossipMixer(model, "complete")
    inside = None
    with mixer.join():
        for _ in range(steps[mixer.rank]):
            model(torch.full((2, 1), 1.0 + mixer.rank))
            mixer.mix()
        if mixer.rank == 0:
            with mixer.averaged():
                inside = model.running_mean.item()
    return inside, model.running_mean.item()


@pytest.mark.dist
def test_the_statistics_of_an_idle_rank_fade():
    found = run_all(2, {missed: (statistics_after_join, [2 + missed, 2]) for missed in (0, 1, 80)})
    assert found[0] == ((1.5, 1.0), (None, 2.0))
    for missed, mean in [(1, (1 + 0.9 * 2) / 1.9), (80, 1.0)]:
        expected = pytest.approx(mean, abs=1e-3)
        assert found[missed] == ((expected, expected), (None, expected))
