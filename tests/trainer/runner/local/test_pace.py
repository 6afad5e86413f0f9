"""Stragglers on purpose: how much time is lost, how, and where that means something."""

from types import SimpleNamespace

import pytest
import torch

from topokit import design
from topokit.errors import InputError
from topokit_trainer import TrainConfig, Trainer
from topokit_trainer.common.ranks.world import World
from topokit_trainer.runner.local import pace as paces
from topokit_trainer.runner.local.pace import Slowdown, slowdown_for_rank

from support.processes.ranks import run_ranks
from support.runner.async_workers import Drowsy
from support.runner.workers import train_all

RUN = {"steps": 8, "eval_every": 8, "batch_size": 8, "checkpoint_every": 0, "device": "cpu"}


class Clock:
    """A clock that advances only by sleeping and by matrix products, which take a millisecond."""

    def __init__(self):
        self.spent = {"work": 0.0, "sleep": 0.0, "burn": 0.0}

    def perf_counter(self):
        return sum(self.spent.values())

    def advance(self, by, seconds):
        self.spent[by] += seconds

    def sleep(self, seconds):
        self.advance("sleep", seconds)


@pytest.fixture
def clock(monkeypatch):
    clock = Clock()
    monkeypatch.setattr(paces, "time", clock)
    monkeypatch.setattr("topokit_trainer.common.timing.time", clock)
    monkeypatch.setattr(torch, "mm", lambda *_: clock.advance("burn", 0.001))
    return clock


@pytest.mark.parametrize("by", ["sleep", "burn"])
def test_a_gradient_is_slowed_down_by_the_given_factor(clock, by):
    with Slowdown(0.25, by):
        clock.advance("work", 0.05)
    assert clock.spent == pytest.approx({"work": 0.05, "sleep": 0, "burn": 0} | {by: 0.15}, rel=0.01)


def test_queued_gpu_work_counts_as_computation(clock, monkeypatch):
    monkeypatch.setattr(torch.cuda, "is_initialized", lambda: True)
    stream = SimpleNamespace(synchronize=lambda: clock.advance("work", 0.05))
    monkeypatch.setattr(torch.cuda, "current_stream", lambda: stream)
    with Slowdown(0.25, "sleep"):
        pass  # a kernel is started, and runs for 50 ms
    assert clock.spent["sleep"] == pytest.approx(0.15)  # what ran before it does not count


def test_a_suspension_does_not_count_as_computation(monkeypatch):
    times, waits = iter([0, 0.01, 1, 4]), []
    monkeypatch.setattr(paces, "synchronized_time", lambda: next(times))
    monkeypatch.setattr(paces, "time", SimpleNamespace(perf_counter=lambda: 0, sleep=waits.append))
    pace = Slowdown(0.1)
    for _ in range(2):
        with pace:
            pass
    assert waits == pytest.approx([0.1, 4 + 9 * 0.1])


def test_an_error_is_raised_without_delay(clock):
    def fail():
        clock.advance("work", 0.01)
        raise ValueError("out of order")

    with pytest.raises(ValueError, match="out of order"), Slowdown(0.001, "sleep"):
        fail()
    assert clock.spent["sleep"] == 0


def test_the_times_of_nodes_on_one_rank_add_up():
    config = TrainConfig(speeds="1,0:0.1")
    assert slowdown_for_rank(config, 4, World(rank=0, size=4)).speed == pytest.approx(0.1)
    assert slowdown_for_rank(config, 4, World(rank=0, size=2)).speed == pytest.approx(2 / 11)
    assert slowdown_for_rank(config, 4, World(rank=1, size=2)).speed == 1


@pytest.mark.parametrize(
    ("speeds", "message"),
    [("1,2:3", "a node of speed 3, but real ranks can only be slowed down"), ("1,4:0.1", "names node 4")],
)
def test_invalid_speeds_are_refused(speeds, message):
    with pytest.raises(InputError, match=message):
        slowdown_for_rank(TrainConfig(speeds=speeds), 4, World(size=4))


def test_one_process_takes_the_steps_of_its_nodes_together():
    with pytest.raises(InputError, match="--speeds has no effect on dsgd in one process"):
        Trainer(design("ring", 4), TrainConfig(speeds="1,0:0.1", **RUN))
    Trainer(design("pairwise", 4), TrainConfig(algorithm="async-gossip", speeds="1,0:0.1", **RUN), World())


@pytest.mark.slow
@pytest.mark.dist
def test_rounds_wait_for_the_straggler():
    # The second rank takes 110 ms a step: 10 for a node of speed 1 and 100 for one of 0.1, or 10 at a speed of 0.09.
    runs = [(design("ring", 4), TrainConfig(speeds="1,3:0.1", gradients="loop", **RUN))]
    runs += [(design("ring", 2), TrainConfig(algorithm="allreduce", speeds="1,1:0.09", **RUN))]
    for _, rows in run_ranks(train_all, 2, runs, {"loss": Drowsy(0.01)})[0]:
        assert rows[-1]["seconds"] > RUN["steps"] * 0.11
