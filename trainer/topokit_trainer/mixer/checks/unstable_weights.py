"""Warn if the script's optimizer has a momentum with which the schedule's weights can diverge."""

from __future__ import annotations

from topokit.schedule import Schedule
from topokit_trainer.common.messages import warn
from topokit_trainer.common.momentum import local_momentum_warning
from topokit_trainer.mixer.checks.switch import checks_are_on
from topokit_trainer.mixer.checks.training import Training
from topokit_trainer.mixer.settings import Settings


class UnstableWeights:
    """Checks a schedule once, in the first step of an optimizer. Only then is it known whether the weights are scaled.

    Attributes
    ----------
    warning : str
        The warning that was given, or an empty string.
    """

    def __init__(self, schedule: Schedule, settings: Settings, training: Training) -> None:
        self.warning = ""
        self._schedule = schedule
        self._rounds_per_step = settings.rounds_per_step
        self._training = training
        # Outer steps and compressed gossip apply the weights with step sizes of their own.
        self._is_due = checks_are_on() and settings.momentum_mixing == "local" and not settings.needs_state

    def after_step(self, scale: float) -> None:
        """Call this after each optimizer step, with the scale of the weights in the step's round."""
        if not self._is_due:
            return
        optimizers = self._training.optimizers()
        if not optimizers:
            return
        self._is_due = False
        if scale == 1:
            self.warning = local_momentum_warning(self._schedule, optimizers, self._rounds_per_step)
        if self.warning:
            warn(self.warning)
