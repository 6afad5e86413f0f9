"""TELEPORTATION: teams, what travels with a token, and ranks that hold none."""

import numpy as np
import pytest
from torch import nn

from topokit import design
from topokit_trainer import Trainer

from support.cases.algorithms import case_of
from support.cases.problems import blobs, settings
from support.processes.ranks import run_ranks
from support.runner.workers import fail_in_round, final_parameters, idle_while_others_work, tokens_of_all


def test_every_team_is_evaluated():
    trainer = case_of("teleportation, reset")
    final, X = trainer.run().final, final_parameters(trainer)
    parts = {"k=1": X[:1], "k=2": X[1:3], "k=4": X[3:]}
    assert list(final["teams"]) == list(parts)
    best = min(parts, key=lambda name: final["teams"][name]["validation_loss"])
    assert (final["best"], final["loss"]) == (best, final["teams"][best]["loss"])
    for name, part in parts.items():
        distance = np.sqrt(((part - part.mean(axis=0)) ** 2).sum(axis=1).mean())
        assert final["teams"][name]["consensus_distance"] == pytest.approx(distance, rel=1e-9, abs=1e-15)
    flat = np.concatenate([p.detach().numpy().ravel() for p in trainer.evaluator.average.parameters()])
    assert np.abs(flat - parts[best].mean(axis=0)).max() < 1e-14


def test_momentum_without_effect_gets_a_note():
    notes = [case_of("teleportation", handover="reset", local_steps=steps).algorithm.notes() for steps in (1, 2)]
    assert "momentum has no effect" in notes[0][0]
    assert notes[1] == []


def normalised():
    return nn.Sequential(nn.Linear(5, 6), nn.BatchNorm1d(6), nn.ReLU(), nn.Dropout(0.2), nn.Linear(6, 3))


@pytest.mark.dist
def test_batch_norm_statistics_and_dropout_go_with_the_token():
    schedule = design("teleportation", 8, active=[3], inner="ring")
    run = schedule, settings(steps=12, lr=0.1, batch_size=8, eval_every=6)
    trainer = Trainer(*run, model=normalised, data=blobs())
    metrics = trainer.run().metrics
    ranks = run_ranks(tokens_of_all, 2, [run], {"model": normalised, "data": blobs()})
    rows = {token: row for rank in ranks for token, row in rank[0][0].items()}
    assert np.abs(np.stack([rows[token] for token in range(3)]) - final_parameters(trainer)).max() < 1e-12
    for here, there in zip(metrics, ranks[0][0][1], strict=True):
        assert there["loss"] == pytest.approx(here["loss"], rel=1e-9)


@pytest.mark.slow
@pytest.mark.dist
@pytest.mark.timed
def test_idle_ranks_sleep_beyond_the_time_out_and_cost_nothing():
    # One token on four ranks, steps of 0.6 s, a time-out of 2.4: a rank that is not visited for six steps would be long
    # dead if it waited in the network.
    schedule = design("teleportation", 4, active=[1], seed=4)
    holders = [int(schedule.rule.holders(t)[0][0]) for t in range(12)]
    visits = [[-1, *(t for t, h in enumerate(holders) if h == node), 12] for node in range(4)]
    assert max(int(np.diff(times).max()) for times in visits) > 6
    config = settings(steps=12, lr=0.1, timeout=2.4)
    for wall, busy in run_ranks(idle_while_others_work, 4, schedule, config, 0.6, timeout=90):
        assert wall > 11 * 0.6
        assert busy < 0.25 * wall


@pytest.mark.integration
@pytest.mark.dist
def test_a_failing_rank_ends_the_idle_ranks():
    schedule = design("teleportation", 4, active=[1], seed=4)
    messages = run_ranks(fail_in_round, 4, schedule, settings(steps=40, lr=0.1), 6)
    failing = int(schedule.rule.holders(6)[0][0])
    assert messages.pop(failing) == "ValueError: out of order"
    assert set(messages) == {
        f"TopokitError: another rank has failed (rank {failing}: out of order); start the same command again; it "
        "resumes from the last checkpoint, if --out has one"
    }
