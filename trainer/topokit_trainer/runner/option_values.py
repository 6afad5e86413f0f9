"""Parse the options of `topokit train` that are written as text: triggers, speeds, user-defined algorithms, ..."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from math import inf

from topokit.errors import InputError
from topokit_trainer.common.specs import Number, Stage, parse_stage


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
            return start + increment * (min([step, *until]) // every)
        if self.name == "power":
            return self.numbers[0] * float(step ** self.numbers[1])
        return 0.0


TRIGGERS: Mapping[str, tuple[Number, ...]] = {
    "none": (),
    "constant": (Number("a finite threshold of at least 0"),),
    "step": (
        Number("a first threshold of at least 0"),
        Number("an increment of at least 0"),
        Number("a number of steps (at least 1) between increments", lambda value: value >= 1),
        Number("a step after which the threshold stays constant", optional=True),
    ),
    "power": (
        Number("a first threshold of at least 0"),
        Number("an exponent from 0 to below 1", lambda value: 0 <= value < 1),
    ),
}


def parse_trigger(text: str) -> Trigger:
    """Parse a trigger."""
    stage = parse_stage(text, "--trigger", TRIGGERS, TRIGGERS)
    return Trigger(stage.name, stage.numbers)


def parse_consensus_step(text: str) -> float | None:
    """Parse a consensus step size. Return None for ``tuned`` and ``theory``."""
    if text in ("tuned", "theory"):
        return None
    with suppress(ValueError):
        if 0 < float(text) <= 1:
            return float(text)
    raise InputError(f"--consensus-step must be 'tuned', 'theory', or a number above 0 and at most 1; got {text!r}")


def parse_outer_step(text: str) -> tuple[float | None, float | None]:
    """Parse the learning rate and the momentum of outer steps. ``auto`` returns None for both."""
    if text == "auto":
        return None, None
    with suppress(ValueError):
        lr, momentum = map(float, text.split(","))
        if 0 < lr < inf and 0 <= momentum < 1:
            return lr, momentum
    raise InputError(
        "--outer-step must be 'auto', or a learning rate above 0 and a momentum in [0, 1), such as '0.7,0.9'; got "
        f"{text!r}"
    )


def parse_speeds(text: str) -> tuple[float, dict[int, float]]:
    """Parse compute speeds. Return the default speed, and the speeds of individual nodes."""
    words = text.split(",")
    with suppress(ValueError):
        common = 1.0 if ":" in words[0] else float(words.pop(0))
        own = {int(node): float(speed) for node, speed in (word.split(":") for word in words)}
        positive = all(0 < speed < inf for speed in (common, *own.values()))
        if positive and len(own) == len(words) and min(own, default=0) >= 0:
            return common, own
    raise InputError(
        "--speeds must be like '1' or '1,3:0.1,5:2': a default speed, then NODE:SPEED pairs (speeds above 0, nodes "
        f"numbered from 0, each node at most once); got {text!r}"
    )


def parse_algorithm(text: str) -> tuple[str, dict[str, bool | int | float | str]]:
    """Parse ``NAME,key=value,...`` into an algorithm's name and settings. Values are numbers, booleans or text."""
    path, *words = text.split(",")
    settings: dict[str, bool | int | float | str] = {}
    for word in words:
        name, equals, value = map(str.strip, word.partition("="))
        if not equals or not name.isidentifier() or name in settings:
            raise InputError(
                f"--algorithm {path}: settings are written like 'beta=0.9', each at most once; got {word!r}"
            )
        settings[name] = _plain_value(value)
    return path.strip(), settings


def _plain_value(text: str) -> bool | int | float | str:
    if text.lower() in ("true", "false"):
        return text.lower() == "true"
    for kind in (int, float):
        with suppress(ValueError):
            return kind(text)
    return text


def text_length(data: str) -> int | None:
    """Return the characters per sample for ``--data text`` or ``--data text:LENGTH``, and None for other data."""
    name, _, length = data.partition(":")
    if name != "text" or not (length.isdecimal() or data == name):
        return None
    if length and int(length) < 1:
        raise InputError(f"--data text takes a length of at least 1, got {length}")
    return int(length or 64)
