"""Time the steps of a loop and those of `train` in the same way: in stretches, between which the GPU is awaited."""

import time
from collections.abc import Callable
from itertools import pairwise
from statistics import median

import torch

from topokit_trainer import train

STRETCHES = 5
STRETCH_SECONDS = 0.08
MAX_STRETCH_STEPS = 200
WARM_UP_STEPS = 5


def clock(device: str) -> float:
    """Return the time at which the device has finished its work."""
    if device == "cuda":
        torch.cuda.synchronize()
    return time.perf_counter()


def steps_in_stretch(step_seconds: float) -> int:
    return max(1, min(MAX_STRETCH_STEPS, int(STRETCH_SECONDS / step_seconds)))


def median_step(times: list[float], stretch: int) -> float:
    return median(end - start for start, end in pairwise(times)) / stretch


def time_loop(step: Callable[[], object], device: str) -> float:
    """Return the seconds of a call."""
    step()  # loads the kernels
    start = clock(device)
    step()
    stretch = steps_in_stretch(clock(device) - start)
    times = [clock(device)]
    for _ in range(STRETCHES):
        for _ in range(stretch):
            step()
        times.append(clock(device))
    return median_step(times, stretch)


def time_training(schedule, device: str, stretch: int, **settings) -> tuple[float, str]:
    """Return the seconds of a step of `train`, without its start and its evaluations, and its gradient engine."""
    last_timed = WARM_UP_STEPS + STRETCHES * stretch
    timed_steps = range(WARM_UP_STEPS, last_timed + 1, stretch)
    times = []

    def record_time(step: int) -> None:
        if step in timed_steps:
            times.append(clock(device))

    steps = last_timed + 1  # the last step is followed by an evaluation
    result = train(schedule, device=device, steps=steps, eval_every=steps, on_step=record_time, **settings)
    if result.diverged:
        raise RuntimeError(f"the run has diverged: {result.final['diverged']}")
    return median_step(times, stretch), result.engine
