"""Stop if ranks that correct their drift have different learning rates."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterable

from topokit_trainer.mixer.checks.equal_steps import Notes
from topokit_trainer.mixer.checks.switch import checks_are_on

EARLY_STEPS = 256
PAUSES = 16, 128  # the steps between two comparisons, early and later
TOLERANCE = 0.08  # of the largest rate so far; a scheduler lags a little on a rank whose gradient scaler skips a step
LASTING_STEPS = 128  # such a lag can also cause a large difference, above all early in a warm-up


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
