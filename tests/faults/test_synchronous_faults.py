"""Synchronous runs of eight ranks that lose some of them, at any moment, again and again."""

import random
import time

import pytest

from topokit import design

from support.processes.ranks import KILL, STOP, mortal_ranks
from support.runner.recovery_workers import check_rounds, train_and_note

pytestmark = [pytest.mark.dist, pytest.mark.slow, pytest.mark.timed, pytest.mark.timeout(900)]

RANKS = 8
SETTINGS = {
    **{"on_failure": "reweight", "steps": 150, "eval_every": 50, "checkpoint_every": 0, "dtype": "float64"},
    **{"perturb": 0.1, "batch_size": 16, "timeout": 30.0, "gradients": "loop"},
}
TARGET = 0.8  # accuracy of the averaged model on the digits


@pytest.mark.parametrize(
    ("topology", "repetitions", "settings"),
    [
        ("ring", 4, {}),
        ("one-peer-exponential", 2, {"order": "awc", "local_steps": 3}),
        ("one-peer-exponential", 2, {"order": "cta", "momentum": 0.9, "momentum_mixing": "mixed", "lr": 0.02}),
    ],
)
def test_a_rank_is_killed_at_a_random_moment(topology, repetitions, settings):
    seconds, draw = [], random.Random(topology)
    for victim in range(0, RANKS, RANKS // repetitions):
        with mortal_ranks(train_and_note, RANKS, topology, RANKS, SETTINGS | settings, timeout=120) as group:
            group.word(*(f"trains {rank}" for rank in range(RANKS)))
            time.sleep(draw.uniform(0, 0.4))
            group.signal(victim, KILL)
            results = group.results(*(rank for rank in range(RANKS) if rank != victim))
        assert check_rounds(design(topology, RANKS), results) == 3
        first = next(result for result in results if result["rank"] == 0)
        assert [loss["nodes"] for loss in first["lost"]] == [(victim,)]
        assert first["rows"][-1]["accuracy"] > TARGET
        seconds.append(max(result["lost"][0]["seconds"] for result in results))
    assert max(seconds) < SETTINGS["timeout"], "the others have waited for a rank that was known to be dead"


def test_ranks_are_lost_one_after_the_other_and_while_others_are_agreed_on():
    end = [(5, 20, "sent", KILL), (0, 20, "before", KILL), (3, 21, "sent", KILL), (7, 60, "before", STOP)]
    settings = SETTINGS | {"lost_after": 1.5}
    with mortal_ranks(train_and_note, RANKS, "one-peer-exponential", RANKS, settings, end, timeout=120) as group:
        results = group.results(1, 2, 4, 6)
    assert check_rounds(design("one-peer-exponential", RANKS), results) == 3
    first = next(result for result in results if result["rank"] == 0)
    assert sorted(node for loss in first["lost"] for node in loss["nodes"]) == [0, 3, 5, 7]
    assert first["rows"][-1]["accuracy"] > TARGET
