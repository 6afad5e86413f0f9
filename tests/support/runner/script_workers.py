"""What ranks do in the tests of `train` in a user's script."""

import os
import time
from typing import Any

import pytest
import torch
import torch.distributed as dist

from topokit.errors import InputError
from topokit.schedule import Schedule
from topokit_trainer import TrainConfig, train
from topokit_trainer.common.ranks.run_store import open_store
from topokit_trainer.runner.ranks.process_group import open_world
from topokit_trainer.runner.record.telemetry import RunResult

from support.cases.problems import blobs, linear
from support.runner.breaking import without_time
from support.runner.workers import train_on

PARTS = {"model": linear, "data": blobs()}


def essence(result: RunResult) -> tuple[list[dict[str, Any]], list[list[float]]]:
    """Evaluations without times, and the parameters of the averaged model."""
    return without_time(result.metrics), [parameter.flatten().tolist() for parameter in result.model.parameters()]


def train_in_order(runs: list[tuple[Schedule, TrainConfig]], environment: dict[str, str] | None = None) -> list[Any]:
    """Train several times, as a script does; give what every run came to."""
    os.environ.update(environment or {})
    return [essence(train(schedule, config, **PARTS)) for schedule, config in runs]


def break_off_and_go_on(schedule: Schedule, config: TrainConfig, stop: int) -> list[Any]:
    """Train up to a step, go on to the end, and once more; give what the last two came to."""
    train_on(schedule, config, PARTS, stop)
    return train_in_order([(schedule, config)] * 2)


def train_in_own_group(group: dict[str, Any], runs: list[tuple[Schedule, TrainConfig]]) -> tuple[Any, float]:
    """Train in a script that has a process group; give what the runs came to, and a sum over the group afterwards."""
    if "init_method" in group:  # nothing else says who the ranks are
        group = group | {"rank": int(os.environ.pop("RANK")), "world_size": int(os.environ.pop("WORLD_SIZE"))}
        del os.environ["MASTER_ADDR"], os.environ["MASTER_PORT"]
    dist.init_process_group(**group)
    results = train_in_order(runs)
    total = torch.ones(1)
    dist.all_reduce(total)
    dist.destroy_process_group()
    return results, float(total)


def check_refusals(backend: str, schedule: Schedule, configs: dict[str, TrainConfig]) -> None:
    """Check that a script with such a process group is refused each run, in the words that it stands under."""
    dist.init_process_group(backend)
    store = open_store(20)  # a rank that left at once would cut off the other while it connects
    store.set(f"connected{dist.get_rank()}", "")
    store.wait(["connected0", "connected1"])
    for words, config in configs.items():
        with pytest.raises(InputError, match=f"^{words}"):
            train(schedule, config, **PARTS)
    dist.destroy_process_group()


def meet_again() -> list[int]:
    """Open a world; the first time stay there, the second time give who is in it.

    The second time the ranks have unlike counts of restarts, as on several hosts, where each agent counts its own.
    """
    outside, rank = open_store(20), os.environ["RANK"]
    again = outside.check(["again"])
    os.environ["TORCHELASTIC_RESTART_COUNT"] = rank if again else "0"
    with open_world(TrainConfig(device="cpu", timeout=10)) as world:
        if not again:
            world.notify("left over")
            outside.set(f"met {rank}", "")
            time.sleep(60)
        assert world.store is not None
        assert not world.store.check(["left over"])
        return world.gather(world.rank)


def sum_with_a_loss(lost: int, number: int, late: int, seconds: float, timeout: float = 30.0) -> None:
    """Sum over all ranks while one sends itself a signal, and another comes late."""
    with open_world(TrainConfig(device="cpu", timeout=timeout)) as world:
        world.barrier()
        if world.rank == lost:
            os.kill(os.getpid(), number)
        if world.rank == late:
            time.sleep(seconds)
        world.sum(torch.ones(1))
