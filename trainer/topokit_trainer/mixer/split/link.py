"""Measure how long an exchange of gradients takes, with small messages, before a run commits itself to large ones."""

from __future__ import annotations

from collections.abc import Callable

import torch
from torch import nn

from topokit_trainer.common.averaging.interface import Averaging
from topokit_trainer.mixer.split.gradients import Contribution, GradientMean
from topokit_trainer.mixer.split.status import Link

SMALLEST = 1 << 14  # values of the first probe; 64 KB take half a second even at 1 Mbit/s
LARGEST = 1 << 23  # 32 MB; a larger probe would measure a fast link better, and need more memory
GROWTH = 4  # a larger factor needs fewer probes, but the last one can take this many times `ENOUGH`
ENOUGH = 0.15  # seconds of a transfer beyond the latency; less would measure jitter, and more would delay the start
COMPRESSED_AT_ONCE = 1 << 18  # values; more would delay the start, and fewer would time mostly the fixed cost
CODEC_WORK = 1.5  # an estimate: a machine with peers decodes more than one that averages alone


def measure_link(together: Averaging, alone: Averaging, values: int, clock: Callable[[], float]) -> Link:
    """Return the seconds of an exchange of a gradient with so many `values`. All machines call this together.

    Parameters
    ----------
    together : Averaging
        The uncompressed mean over all machines.
    alone : Averaging
        The compressed mean over this machine alone, which sends nothing.
    """
    tiny = _Probe(together, 1, clock)
    tiny.run()  # opens the connections, and waits for the last machine
    latency = tiny.run()
    size = min(SMALLEST, values)
    while True:
        own = _Probe(together, size, clock).run()
        latency = min(latency, tiny.run(value=own - latency))
        if tiny.mean >= ENOUGH or size >= min(values, LARGEST):  # all machines get the same mean
            break
        size = min(size * GROWTH, values, LARGEST)
    sample = min(values, COMPRESSED_AT_ONCE)
    codec = _Probe(alone, sample, clock)
    codec.run()  # may compile kernels
    return Link(latency, max(tiny.mean, 0.0) * values / size, CODEC_WORK * codec.run() * values / sample)


class _Probe:
    """The exchange of a gradient of a given size. `mean` is the mean of what the machines have passed to `run`."""

    def __init__(self, averaging: Averaging, size: int, clock: Callable[[], float]) -> None:
        device = averaging.members.world.device
        parameter = nn.Parameter(torch.empty(size, dtype=torch.float32, device=device))
        parameter.grad = torch.ones_like(parameter)
        self.mean = 0.0
        self._gradients = GradientMean([parameter], None, device)
        self._averaging = averaging
        self._clock = clock

    def run(self, value: float = 0.0) -> float:
        began = self._clock()
        self.mean = self._gradients.average_(self._averaging, 0, Contribution(1.0, 1.0, [value])).values[0]
        return self._clock() - began
