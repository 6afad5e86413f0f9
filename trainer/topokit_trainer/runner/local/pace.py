"""Simulate stragglers by slowing down their gradient computation."""

from __future__ import annotations

import time
from math import inf
from typing import Literal

import numpy as np
import torch

from topokit.errors import InputError
from topokit.matrix import FloatArray
from topokit_trainer.common.ranks.world import World
from topokit_trainer.common.timing import synchronized_time
from topokit_trainer.runner.config.option_values import parse_speeds
from topokit_trainer.runner.config.train_config import TrainConfig

MAX_TIME_GROWTH = 10  # a gradient's measured time is capped at this multiple of the previous gradient's time
BURN_MATRIX_SIZE = 96  # size of the matrices that "burn" multiplies; a product takes tens of microseconds


def parse_node_speeds(text: str, nodes: int) -> FloatArray:
    """Return the speed of every node from the text of ``--speeds``."""
    common, own = parse_speeds(text)
    speeds = np.full(nodes, common)
    for node, speed in own.items():
        if node >= nodes:
            raise InputError(f"--speeds names node {node}, but the schedule has nodes 0 to {nodes - 1}")
        speeds[node] = speed
    return speeds


class Slowdown:
    """A context manager that makes its block take 1 / speed times as long, by sleeping or computing."""

    def __init__(self, speed: float = 1.0, by: Literal["sleep", "burn"] = "sleep") -> None:
        self.speed = speed
        self.by = by
        self._started = 0.0
        self._last_seconds = inf

    def __enter__(self) -> None:
        if self.speed < 1:
            self._started = synchronized_time()

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        if self.speed >= 1 or error is not None:
            return
        done = synchronized_time()
        # Cap the time, so that a period in which the process was suspended does not count as computation.
        self._last_seconds = min(done - self._started, MAX_TIME_GROWTH * self._last_seconds)
        until = done + self._last_seconds * (1 / self.speed - 1)
        if self.by == "sleep":
            time.sleep(max(0.0, until - time.perf_counter()))
            return
        matrix = torch.zeros(BURN_MATRIX_SIZE, BURN_MATRIX_SIZE, device="cpu")
        while time.perf_counter() < until:
            torch.mm(matrix, matrix)  # releases the GIL, so that other threads can run


def slowdown_for_rank(config: TrainConfig, nodes: int, world: World) -> Slowdown:
    """Return the `Slowdown` that slows this rank down as if its nodes computed in turn, each at its ``--speeds``."""
    speeds = parse_node_speeds(config.speeds, nodes).tolist()
    if world.size == 1 and config.step_time is not None:  # the speeds only enter the predicted seconds
        return Slowdown()
    if max(speeds) > 1:
        raise InputError(
            f"--speeds has a node of speed {max(speeds):g}, but real ranks can only be slowed down; use speeds of at "
            "most 1"
        )
    if world.size == 1 < nodes and min(speeds) < 1:
        raise InputError(
            f"--speeds has no effect on {config.algorithm} in one process, whose nodes step together; pass --step-time "
            "to predict the seconds, or start several processes (--processes)"
        )
    local = world.local_nodes(nodes)
    return Slowdown(len(local) / sum(1 / speeds[node] for node in local), config.slow_by)
