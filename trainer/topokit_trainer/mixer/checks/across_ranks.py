"""Compare the ranks' parameters and learning rates after some steps, without any rank waiting for another.

`EqualSteps` warns if ranks stay exactly equal through local steps, which means that something besides gossip
synchronizes them. `EqualRates` stops if ranks that correct their drift have different learning rates.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterable, Sequence
from typing import Protocol

from torch import nn

from topokit_trainer.common.logger import warn
from topokit_trainer.common.parameters.rows import sample_parameter_values
from topokit_trainer.common.ranks.world import World
from topokit_trainer.mixer.checks.switch import checks_are_on
from topokit_trainer.mixer.fingerprints import digest

# Check several steps, because a warm-up may leave the parameters unchanged at first. Skip the first step: with Adam it
# depends only on the signs of the gradients, in which the ranks of a small model may agree.
CHECKED_STEPS = (2, 4, 8, 16, 32, 64)
EQUAL = (
    "all ranks hold exactly the same parameters after a local step. Either the ranks communicate in every step, so "
    "that gossip saves nothing (DistributedDataParallel over the ranks that gossip, ZeroRedundancyOptimizer, or "
    "another optimizer that reduces gradients), or they all train on the same data. Do not wrap the gossiping ranks in "
    "DDP, use an optimizer that does not communicate, and give each rank different data. With an Accelerator, "
    "prepare the model with accelerator.prepare_model(model, evaluation_mode=True), which keeps mixed precision and "
    "checkpoints, and omits only DDP"
)

EARLY_STEPS = 256
PAUSES = 16, 128  # the steps between two comparisons, early and later
TOLERANCE = 0.08  # of the largest rate so far; a scheduler lags a little on a rank whose gradient scaler skips a step
LASTING_STEPS = 128  # such a lag can also cause a large difference, above all early in a warm-up


class Notes(Protocol):
    """The part of the ranks' `Coordinator` through which they exchange texts without waiting."""

    world: World

    def publish(self, name: str, text: str) -> None:
        """Store this rank's text."""

    def collect(self, name: str) -> list[str] | None:
        """Return the texts of all ranks, or None if one is missing."""


class EqualSteps:
    """Warns if all ranks hold identical parameters after a local step, which means that gossip has no effect.

    It compares a small sample of values at a few early steps. No rank waits for another, and only rank 0 warns.
    """

    def __init__(self, parameters: Sequence[nn.Parameter], coordinator: Notes) -> None:
        self._parameters = parameters
        self._coordinator = coordinator
        self._compares = coordinator.world.rank == 0
        self._checked = CHECKED_STEPS if checks_are_on() else ()
        self._steps = 0
        self._before = ""

    def before_step(self) -> None:
        """Call this after the mixer has handled a step, and before the next optimizer step."""
        if self._steps + 1 in self._checked:
            self._before = self._fingerprint()

    def after_step(self) -> None:
        """Call this after every optimizer step, before the round."""
        # Compare one step late. If the ranks communicate in every step, they have all published their values by then.
        # With overlap, a rank can be one more step behind, so look again in the next step.
        for step in (self._steps - 1, self._steps):
            if step in self._checked and self._compares:
                self._judge(self._coordinator.collect(f"step {step}"))
        self._steps += 1
        if self._steps in self._checked:
            now = self._fingerprint()
            self._coordinator.publish(f"step {self._steps}", "" if now == self._before else now)

    def _fingerprint(self) -> str:
        return digest(sample_parameter_values(self._parameters)).hex()

    def _judge(self, everyone: list[str] | None) -> None:
        if everyone is None or not any(everyone):  # a fingerprint is missing, or no rank's parameters have changed
            return
        self._compares = False
        if len(set(everyone)) == 1:
            warn(EQUAL)


class EqualRates:
    """Compares the learning rates of some steps. No rank waits for another, and rank 0 calls `fail`."""

    def __init__(self, notes: Notes, fail: Callable[[str], None]) -> None:
        self._notes = notes
        self._fail = fail
        self._unequal_since: dict[int, int] = {}  # a step for each parameter group whose rates differ
        self._is_on = checks_are_on()
        self._largest: dict[int, float] = {}

    def after_step(self, number: int, rates: Iterable[float]) -> None:
        """Publish the parameter groups' rates if that is due. Half a pause later, most ranks have done so."""
        pause = PAUSES[number > EARLY_STEPS]
        if self._is_on and number % pause == 0:
            self._notes.publish("rates", json.dumps([number, *rates]))
        elif self._is_on and number % pause == pause // 2 and self._notes.world.rank == 0:
            everyone = [json.loads(text) for text in self._notes.collect("rates") or ()]
            self._judge(number, [rates for when, *rates in everyone if when == everyone[0][0]])

    def _judge(self, step: int, everyone: list[list[float]]) -> None:
        for group, rates in enumerate(zip(*everyone, strict=False)):
            self._largest[group] = max(self._largest.get(group, 0.0), *rates)
            if max(rates) - min(rates) <= TOLERANCE * self._largest[group]:
                self._unequal_since.pop(group, None)
            elif step - self._unequal_since.setdefault(group, step) >= LASTING_STEPS:
                self._is_on = False
                self._fail(
                    f"the ranks' learning rates range from {min(rates):.3g} to {max(rates):.3g}, but "
                    "correct_drift=True needs equal ones, or it shifts the mean of the models. Step the scheduler "
                    "equally on all ranks; give ReduceLROnPlateau the loss of the averaged model on common data"
                )
                return
