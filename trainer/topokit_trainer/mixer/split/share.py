"""`Share`, one rank's part of a split batch, and the measurement of its speed."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Sequence
from time import perf_counter
from typing import NamedTuple

import torch
from torch import nn

from topokit.errors import InputError
from topokit_trainer.mixer.model_tensors import ModelTensors

BATCH_NORMS = (nn.BatchNorm1d, nn.BatchNorm2d, nn.BatchNorm3d, nn.SyncBatchNorm)
SHORTEST = 1e-6  # seconds; stands for a step that is too short for the clock


class TimedStep(NamedTuple):
    """The samples of one step on this rank, and the seconds from requesting them until the call of ``mix``."""

    samples: int
    seconds: float


class Share(ABC):
    """Says which samples this rank trains on in each step of the current round, and measures how long that takes.

    Only the time from `begin_step` to `end_step` is measured, so evaluations and checkpoints do not count.

    Attributes
    ----------
    batch : int
        The samples per step of the whole run, or 0 until `declare` is called.
    least : int
        The fewest samples with which this rank can take a step.
    least_per_batch : int
        The fewest samples in one forward pass. Batch normalization needs two.
    last_size : int
        This rank's samples in the most recent step.
    """

    def __init__(self, tensors: ModelTensors) -> None:
        self.batch = 0
        self.least_per_batch = 2 if _has_batch_norm(tensors.model) else 1
        self.least = self.least_per_batch
        self.last_size = 0
        self._device = tensors.device
        self._timed: list[TimedStep] = []
        self._began: float | None = None

    def declare(self, batch: int, least: int, data: list[int | str]) -> None:
        """Set `batch` and `least`. `data` describes the dataset and the batch, which must be equal on all ranks."""
        self.batch = batch
        self.least = least

    @property
    @abstractmethod
    def position(self) -> tuple[int, int]:
        """A number that identifies the current round, and the steps that this rank has taken in that round."""

    @abstractmethod
    def steps(self) -> list[Sequence[int]]:
        """Return this rank's samples for each step of the current round, as places in the run's order of the data."""

    def begin_step(self, samples: int) -> None:
        """Start the clock for a step."""
        if self._began is not None:
            raise InputError(
                "with split_batch=True, the size of a step's batches is known only after the previous step; call mix() "
                "once after each step's batches, and do not read ahead. With gradient accumulation, pass accumulation="
            )
        self.last_size = samples
        self._began = perf_counter()

    def cancel_step(self) -> None:
        """Forget a step that has begun, and will not be taken."""
        self._began = None

    def end_step(self) -> None:
        """Stop the clock. This waits for the device, whose work would otherwise not be measured."""
        if self._began is None:
            raise InputError(
                "split_batch=True chooses the samples of each step, but this step has requested none; loop over "
                "mixer.loader(loader, steps=...), and call mix() once after each step's batches. With a callback, each "
                "step must have one optimizer step and the same gradient accumulation"
            )
        if self._device.type == "mps":  # its function takes no device
            torch.mps.synchronize()
        elif self._device.type != "cpu":
            torch.get_device_module(self._device).synchronize(self._device)
        self._timed.append(TimedStep(self.last_size, max(perf_counter() - self._began, SHORTEST)))
        self._began = None

    def take_speed(self) -> float | None:
        """Return this rank's samples per second since the last call, or None if it has taken no step."""
        timed = self._timed
        self._timed = []
        if len(timed) > 1:  # leave out a warm-up, or a single stall
            timed.remove(max(timed, key=lambda step: step.seconds / step.samples))
        return sum(step.samples for step in timed) / sum(step.seconds for step in timed) if timed else None

    @property
    def seconds(self) -> float:
        """The duration of the steps since the last call of `take_speed`."""
        return sum(step.seconds for step in self._timed)


def _has_batch_norm(model: nn.Module | None) -> bool:
    return model is not None and any(isinstance(module, BATCH_NORMS) for module in model.modules())
