"""One SIGTERM ends a run that is stuck, but not one that is slow, or one that is writing a checkpoint."""

from dataclasses import replace
from functools import partial
from signal import SIGTERM
from types import SimpleNamespace

import pytest

from topokit import design
from topokit_trainer import TrainConfig, Trainer, train
from topokit_trainer.runner.folder.stored_run import StoredRun
from topokit_trainer.runner.ranks import signals
from topokit_trainer.runner.ranks.signals import StallLimit

from support.processes.ranks import mortal_ranks
from support.runner.stopping import send, train_impatiently, train_with

RING = design("ring", 4)


@pytest.fixture
def clock(monkeypatch):
    """Give a clock that only tests advance. As an event that is never set, it advances by a second in each wait."""

    def wait(_):
        clock.now += 1

    clock = SimpleNamespace(now=0.0, monotonic=lambda: clock.now, wait=wait)
    monkeypatch.setattr(signals, "time", clock)
    return clock


@pytest.mark.parametrize(("durations", "allowed"), [([], 30), ([1, 14, 2], 30), ([3, 40, 3], 80)])
def test_the_limit_is_the_minimum_or_twice_the_longest_step(clock, durations, allowed):
    limit = StallLimit(signals.ALONE_SECONDS)
    for duration in durations:
        clock.now += duration
        limit.record_progress()
    with limit.saving():
        clock.now += 1000
    limit.record_progress()
    clock.now += 500  # the time before the signal does not count
    signalled_at = clock.now
    assert limit.wait_for_stall(clock)
    assert clock.now - signalled_at == allowed + 1


def test_each_step_after_the_signal_renews_the_limit(clock):
    limit = StallLimit(30)

    def take_a_step(_):
        clock.now += 20
        limit.record_progress()
        return clock.now > 200

    assert not limit.wait_for_stall(SimpleNamespace(wait=take_a_step))


def settings(folder, **changes):
    return TrainConfig(out=folder / "run", steps=60, problem="quadratic", checkpoint_every=2, device="cpu", **changes)


def test_a_resumed_run_knows_how_long_its_evaluations_take(tmp_path, clock):
    def evaluate(_):
        clock.now += 50
        return {}

    config = replace(settings(tmp_path), steps=4)
    train(RING, config, on_evaluation=evaluate)
    allowed = []
    trainer = Trainer(RING, replace(config, steps=6), on_step=lambda _: allowed.append(trainer._stall_limit.seconds))
    trainer.run()
    assert allowed == [100, 100]


def end_of(ranks):
    for process in ranks.processes.values():
        process.join(120)
    return [process.exitcode for process in ranks.processes.values()]


def last_checkpoint(config):
    return max(path.name for path in StoredRun(config.out).checkpoints())


@pytest.mark.integration
@pytest.mark.dist
def test_a_process_that_is_stuck_ends_and_keeps_its_last_checkpoint(tmp_path):
    config = settings(tmp_path)
    actions = {(0, 5): partial(send, SIGTERM, then_sleep=600)}
    with mortal_ranks(train_impatiently, 1, RING, config, actions, tmp_path / "log") as ranks:
        assert end_of(ranks) == [128 + SIGTERM]
    assert "terminated without saving, because the run has made no progress for" in (tmp_path / "log").read_text()
    assert last_checkpoint(config) == "step-00000004"


@pytest.mark.integration
@pytest.mark.dist
def test_a_checkpoint_may_take_longer_than_the_limit(tmp_path):
    config = settings(tmp_path)
    with mortal_ranks(train_impatiently, 1, RING, config, {}, tmp_path / "log", 4) as ranks:
        assert end_of(ranks) == [-SIGTERM]
    assert "saved; repeat the command to resume" in (tmp_path / "log").read_text()
    assert int(last_checkpoint(config).removeprefix("step-")) >= 4


@pytest.mark.slow
@pytest.mark.dist
def test_ranks_that_are_all_stuck_end_after_the_timeout(tmp_path):
    config = settings(tmp_path, timeout=20)
    actions = {(rank, 5): partial(send, SIGTERM, then_sleep=600) for rank in range(2)}
    with mortal_ranks(train_with, 2, RING, config, actions) as ranks:
        assert end_of(ranks) == [128 + SIGTERM] * 2
    assert last_checkpoint(config) == "step-00000004"
