"""The event triggers of SPARQ-SGD and SQuARM-SGD, and their text form. This module does not load PyTorch."""

from __future__ import annotations

from collections.abc import Mapping

from topokit_trainer.common.specs import NumberSpec, Stage, parse_stage


class Trigger(Stage):
    """An event trigger: node i sends only when ||x_i - hat x_i||^2 > c_t eta^2.

    hat x_i is the node's public estimate, eta is the learning rate, and c_t is `threshold`. `TRIGGERS` lists the
    arguments of each kind of trigger.
    """

    def threshold(self, step: int) -> float:
        """Return c_t after ``step`` gradient steps."""
        if self.name == "constant":
            return self.numbers[0]
        if self.name == "step":
            start, increment, every, *until = self.numbers
            counted_steps = min([step, *until])
            return start + increment * (counted_steps // every)
        if self.name == "power":
            start = self.numbers[0]
            exponent = self.numbers[1]
            return start * float(step**exponent)
        return 0.0

    def limit(self, step: int, lr: float) -> float:
        """Return c_t eta^2: the squared distance from its public estimate up to which a node sends nothing."""
        return self.threshold(step) * lr**2

    def __str__(self) -> str:
        numbers = ",".join(f"{number:.12g}" for number in self.numbers)
        if not numbers:
            return self.name
        return f"{self.name}:{numbers}"


TRIGGERS: Mapping[str, tuple[NumberSpec, ...]] = {
    "none": (),
    "constant": (NumberSpec("a finite threshold of at least 0"),),
    "step": (
        NumberSpec("a first threshold of at least 0"),
        NumberSpec("an increment of at least 0"),
        NumberSpec("a number of steps (at least 1) between increments", lambda value: value >= 1),
        NumberSpec("a step after which the threshold stays constant", optional=True),
    ),
    "power": (
        NumberSpec("a first threshold of at least 0"),
        NumberSpec("an exponent from 0 to below 1", lambda value: 0 <= value < 1),
    ),
}


def parse_trigger(text: str, option: str = "--trigger") -> Trigger:
    """Parse a trigger."""
    stage = parse_stage(text, option, TRIGGERS, TRIGGERS)
    return Trigger(stage.name, stage.numbers)
