"""Parse the text form of compressors, triggers, speeds and user-defined algorithms, without loading PyTorch.

A compressor is written ``name``, ``name:number`` or ``name:number,number``. Two can be joined by a plus, as in
``top-k:0.01+sign``: the first selects the entries to send, and the second encodes their values. Triggers use the same
syntax.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from contextlib import suppress
from dataclasses import astuple, dataclass
from math import inf, isfinite

from topokit.errors import InputError
from topokit_trainer.catalog import COMPRESSORS


@dataclass(frozen=True)
class Stage:
    """One ``name:number,number`` part of a compressor or trigger, parsed into its name and its numbers."""

    name: str
    numbers: tuple[float, ...] = ()


@dataclass(frozen=True)
class Number:
    """The valid values of a compressor's or trigger's argument. `words` describes them, and `fits` tests a value."""

    words: str
    fits: Callable[[float], bool] = lambda value: value >= 0
    optional: bool = False


def _whole(value: float) -> bool:
    return 1 <= value <= 2**24 and value == int(value)


FRACTION = Number("a fraction above 0, at most 1", lambda value: 0 < value <= 1)
BUCKET = Number("a whole number of values in a bucket from 1 to 2^24", _whole, optional=True)
NUMBERS: Mapping[str, tuple[Number, ...]] = {
    "top-k": (FRACTION,),
    "rand-k": (FRACTION,),
    "qsgd": (Number("a whole number of levels from 1 to 2^24", _whole), BUCKET),
    "int": (Number("a whole number of bits from 2 to 16", lambda value: value in range(2, 17)), BUCKET),
    "low-rank": (Number("a whole rank of at least 1", _whole),),
    "sparse": (
        Number("a density above 0, at most 1", FRACTION.fits),
        Number("a whole number of bits from 2 to 8", lambda value: value in range(2, 9), optional=True),
        Number("a decay from 0 to 1", lambda value: 0 <= value <= 1, optional=True),
    ),
}
CHOOSING = ("top-k", "rand-k", "low-rank")  # compressors that can be followed by an encoding of the values
WRITING = {"low-rank": ("bf16", "fp16")}  # compressors that only support some encodings


def parse_compressor(text: str, option: str = "--compressor") -> tuple[Stage, ...]:
    """Parse a compressor."""
    stages = tuple(_stage(part, option, COMPRESSORS, NUMBERS) for part in text.split("+"))
    if len(stages) > 2:
        raise InputError(
            f"{option} {text!r} has {len(stages)} parts; expected at most two: one that selects entries and one that "
            "encodes them"
        )
    if len(stages) == 2:
        first, second = stages
        if first.name not in CHOOSING:
            raise InputError(f"{option} {text!r}: the part before the plus must be one of {', '.join(CHOOSING)}")
        others = tuple(name for name in COMPRESSORS if name not in (*CHOOSING, "identity", "sparse"))
        writers = WRITING.get(first.name, others)
        if second.name not in writers:
            raise InputError(f"{option} {text!r}: the part after {first.name} must be one of {', '.join(writers)}")
    return stages


def parse_dense_compressor(text: str, option: str = "--compressor") -> tuple[Stage, ...]:
    """Parse a compressor, and reject ``sparse``, which only the sparse outer steps support."""
    stages = parse_compressor(text, option)
    if stages[0].name == "sparse":
        raise InputError(
            f"{option} {text!r} works only with the outer steps 'sparseloco' and 'sparse-isoloco'; use one of them, "
            "or another compressor such as 'int:4'"
        )
    return stages


@dataclass(frozen=True)
class Sparsity:
    """The settings of sparse outer steps, written as the compressor ``sparse:DENSITY,BITS,DECAY``.

    Attributes
    ----------
    density : float
        The fraction of the entries of each tile that is sent.
    bits : int
        The number of bits per sent value.
    decay : float
        The factor by which the error buffer is multiplied in each round.
    """

    density: float = 0.03125
    bits: int = 2
    decay: float = 0.95

    def __str__(self) -> str:
        return f"sparse:{self.density},{self.bits},{self.decay}"


def parse_sparsity(text: str | None, option: str = "compressor") -> Sparsity:
    """Parse the compressor of sparse outer steps, and fill in the defaults.

    Examples
    --------
    >>> parse_sparsity("sparse:0.01")
    Sparsity(density=0.01, bits=2, decay=0.95)
    """
    if text is None:
        return Sparsity()
    stage = parse_compressor(text, option)[0]
    if stage.name != "sparse":
        raise InputError(
            f"sparseloco and sparse-isoloco have their own compressor, and cannot use {text!r}; omit the compressor, "
            f"or pass 'sparse:DENSITY', 'sparse:DENSITY,BITS' or 'sparse:DENSITY,BITS,DECAY' (default: {Sparsity()})"
        )
    omitted = astuple(Sparsity())[len(stage.numbers) :]
    density, bits, decay = stage.numbers + omitted
    return Sparsity(density, int(bits), decay)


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
    stage = _stage(text, "--trigger", TRIGGERS, TRIGGERS)
    return Trigger(stage.name, stage.numbers)


def parse_consensus_step(text: str) -> float | None:
    """Parse a consensus step size. Return None for ``tuned`` and ``theory``."""
    if text in ("tuned", "theory"):
        return None
    with suppress(ValueError):
        if 0 < float(text) <= 1:
            return float(text)
    raise InputError(f"--consensus-step must be 'tuned', 'theory', or a number above 0 and at most 1; got {text!r}")


def _stage(text: str, option: str, known: Collection[str], numbers: Mapping[str, tuple[Number, ...]]) -> Stage:
    name, colon, rest = text.strip().partition(":")
    if name not in known:
        raise InputError(f"{option} must be one of {', '.join(known)}; got {name!r}")
    taken = numbers.get(name, ())
    given = rest.split(",") if colon else []
    needed = [number.words for number in taken if not number.optional]
    if not len(needed) <= len(given) <= len(taken):
        wanted = f"takes {', '.join(needed) or 'no number'}"
        wanted += "".join(f" (and optionally {number.words})" for number in taken[len(needed) :])
        raise InputError(f"{option}: {name} {wanted}; got {rest!r}" if given else f"{option}: {name} {wanted}")
    return Stage(name, tuple(_value(f"{option}: {name}", *pair) for pair in zip(taken, given, strict=False)))


def _value(stage: str, number: Number, text: str) -> float:
    with suppress(ValueError):
        value = float(text)
        if isfinite(value) and number.fits(value):
            return value
    raise InputError(f"{stage} takes {number.words}; got {text.strip()}")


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
