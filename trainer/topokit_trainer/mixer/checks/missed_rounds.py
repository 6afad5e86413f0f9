"""Check that rounds happen while the model trains."""

from __future__ import annotations

from collections.abc import Hashable

from topokit_trainer.common.logger import warn

PATIENCE = 20  # the optimizer steps that may pass without the mixer
PER_CALL = 2  # a wrapper and its inner optimizer both report one step
ADVICE = (
    "so rounds are missing and the models drift apart. Call mix() after every optimizer step, or start() and finish() "
    "before it, and choose the steps between rounds with every=. With gossip(), pass the optimizer whose step() ends "
    "each training step. To train without rounds on purpose, use GossipMixer.paused()"
)


class MissedRounds:
    """Compares the steps of each optimizer with the calls of the mixer, and warns once if calls are missing.

    It refers to no model, so that it can give its last warning when the mixer is deleted.
    """

    def __init__(self) -> None:
        self._steps: dict[Hashable, int] = {}  # of each optimizer, since the last call
        self._has_surplus = False  # whether any of those numbers is above PER_CALL
        self._uncounted = 0  # since the last round
        self._usual = PER_CALL
        self._has_warned = False

    def count_step(self, optimizer: Hashable) -> None:
        """Count a step of one of the model's optimizers."""
        steps = self._steps[optimizer] = self._steps.get(optimizer, 0) + 1
        if steps > PER_CALL:
            self._has_surplus = True
        if steps > PATIENCE:
            self.warn(f"an optimizer has taken {steps} steps without a call of the mixer")

    def count_call(self) -> None:
        """Count a call of the mixer."""
        if self._has_surplus and self._steps:
            self._has_surplus = False
            self._usual = max(self._usual, *self._steps.values())
            fewest = min(self._steps.values())  # a critic may take several steps for each step of its generator
            self._uncounted += max(fewest - PER_CALL, 0)
            if self._uncounted > PATIENCE:
                self.warn(f"the mixer is called only once in {fewest} optimizer steps")
        self._steps.clear()

    def count_round(self) -> None:
        """Count a round."""
        self._uncounted = 0

    def end(self) -> None:
        """Warn if the training has ended with more steps than usually come between two calls."""
        steps = max(self._steps.values(), default=0)
        self._steps.clear()
        if steps > self._usual:
            self.warn(f"the training has ended with {steps} optimizer steps without a call of the mixer")

    def warn(self, problem: str) -> None:
        """Warn of the first problem."""
        if not self._has_warned:
            self._has_warned = True
            warn(f"{problem}, {ADVICE}")
