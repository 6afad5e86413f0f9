"""Warn if ranks stay exactly equal through local steps, which means that something besides gossip synchronizes them."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Protocol

from torch import nn

from topokit_trainer.common.messages import warn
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
