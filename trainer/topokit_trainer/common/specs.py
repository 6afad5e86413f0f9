"""List the compressors and the event triggers of SPARQ-SGD and SQuARM-SGD, and parse their text without PyTorch.

A compressor is written ``name``, ``name:number`` or ``name:number,number``. Two can be joined by a plus, as in
``top-k:0.01+sign``: the first selects the entries to send, and the second encodes their values. A user's function is
written ``package.module:function``, or with parameters ``package.module:function:name=value,name=value``.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Collection, Iterable, Mapping
from contextlib import suppress
from dataclasses import astuple, dataclass
from functools import partial
from inspect import isfunction
from math import isfinite
from typing import Any

from topokit.errors import InputError
from topokit.system.own_code import PYTHON_FILE_PATTERN, import_path_of, register_object

OwnSettings = dict[str, bool | int | float | str]  # what follows the name of a user's class or function


@dataclass(frozen=True, kw_only=True)
class CompressorFacts:
    """The catalog entry of a compressor: its syntax, contraction and message size."""

    summary: str
    written: str  # how the compressor is written on the command line
    contraction: str  # omega in E ||x - C(x)||^2 <= (1 - omega) ||x||^2, for a vector x of d numbers
    bits: str  # the message size for a vector of d numbers
    source: str = ""
    gossip_dtype: str | None = None  # if set, outer steps gossip the weights in this dtype, without CHOCO's estimates


COMPRESSORS: dict[str, CompressorFacts] = {
    "identity": CompressorFacts(summary="no compression", written="identity", contraction="1", bits="32 d (float32)"),
    "bf16": CompressorFacts(
        summary="rounded to bfloat16", written="bf16", contraction="1 - 2^-16", bits="16 d", gossip_dtype="bfloat16"
    ),
    "fp16": CompressorFacts(
        summary="rounded to half precision, scaled by a power of two so that nothing overflows",
        written="fp16",
        contraction="1 - 2^-22",
        bits="16 d + 32",
    ),
    "sign": CompressorFacts(
        summary="signs, times the mean absolute value",
        written="sign",
        contraction="at least 1/d; |x|_1^2 / (d |x|_2^2), 0.64 for Gaussian values",
        bits="d + 32",
        source="Bernstein et al. 2018; Karimireddy et al. 2019",
    ),
    "rotated-sign": CompressorFacts(
        summary="signs after a random rotation of blocks of 256 entries; --correct-drift uses it for sign",
        written="rotated-sign",
        contraction="1/2 in expectation; 0.64 for most values",
        bits="d + 16 d/256",
        source="Vargaftik et al. 2021 (DRIVE)",
    ),
    "qsgd": CompressorFacts(
        summary="randomly rounded to s levels of each group's norm, then scaled down to make it a contraction",
        written="qsgd:S (groups of 1024) or qsgd:S,GROUP",
        contraction="1 / (1 + min(b/s^2, sqrt(b)/s)), b numbers in a group",
        bits="d (1 + ceil(log2(s + 1))) + 32 d/b",
        source="Alistarh et al. 2017",
    ),
    "int": CompressorFacts(
        summary="rounded to signed integers of B bits, scaled by the largest absolute value of each group",
        written="int:B (groups of 64) or int:B,GROUP",
        contraction="1 / (1 + (b - 1)/(2^B - 2)^2), b numbers in a group",
        bits="d B + 32 d/b",
    ),
    "top-k": CompressorFacts(
        summary="keeps a fraction of the entries, largest in magnitude; +sign is SignTopK, +qsgd:S is QSGD-TopK",
        written="top-k:FRACTION, top-k:FRACTION+ENCODING",
        contraction="k/d, times that of the value compressor; min(k/d, 1/k) with +sign",
        bits="at most k (2 + log2(d/k)) for the positions, plus the values",
        source="Alistarh et al. 2018; Basu et al. 2019 (SignTopK, QSGD-TopK)",
    ),
    "rand-k": CompressorFacts(
        summary="keeps a random fraction of the entries; receivers draw the same positions, which are not sent",
        written="rand-k:FRACTION, rand-k:FRACTION+ENCODING",
        contraction="k/d in expectation, times that of the value compressor",
        bits="the k values",
        source="Stich et al. 2018",
    ),
    "low-rank": CompressorFacts(
        summary="one power iteration from a random start: each matrix as rank-r factors; vectors uncompressed",
        written="low-rank:R, low-rank:R+bf16, low-rank:R+fp16",
        contraction="r / min(a, b) in expectation, for a x b matrices",
        bits="32 r (a + b)",
        source="Vogels et al. 2019 (PowerSGD)",
    ),
    "sparse": CompressorFacts(
        summary="for sparseloco and sparse-isoloco only: the largest entries of each 64 x 64 tile, in B bits",
        written="sparse:DENSITY, sparse:DENSITY,B or sparse:DENSITY,B,DECAY (default: sparse:0.03125,2,0.95)",
        contraction="at most 1; no lower bound is claimed",
        bits="k (B + 2 + log2(d/k)), and 32 2^B per tensor",
        source="SparseLoCo, arXiv:2508.15706",
    ),
}


@dataclass(frozen=True)
class Stage:
    """One ``name:number,number`` part of a compressor or trigger, parsed into its name and its numbers."""

    name: str
    numbers: tuple[float, ...] = ()


@dataclass(frozen=True)
class NumberSpec:
    """The valid values of a compressor's or trigger's argument. `is_valid` tests a value."""

    description: str
    is_valid: Callable[[float], bool] = lambda value: value >= 0
    optional: bool = False


def _is_positive_integer(value: float) -> bool:
    return 1 <= value <= 2**24 and value == int(value)


FRACTION_ARGUMENT = NumberSpec("a fraction above 0, at most 1", lambda value: 0 < value <= 1)
GROUP_SIZE_ARGUMENT = NumberSpec(
    "a whole number of values in a group from 1 to 2^24", _is_positive_integer, optional=True
)
COMPRESSOR_ARGUMENTS: Mapping[str, tuple[NumberSpec, ...]] = {
    "top-k": (FRACTION_ARGUMENT,),
    "rand-k": (FRACTION_ARGUMENT,),
    "qsgd": (NumberSpec("a whole number of levels from 1 to 2^24", _is_positive_integer), GROUP_SIZE_ARGUMENT),
    "int": (
        NumberSpec("a whole number of bits from 2 to 16", lambda value: value in range(2, 17)),
        GROUP_SIZE_ARGUMENT,
    ),
    "low-rank": (NumberSpec("a whole rank of at least 1", _is_positive_integer),),
    "sparse": (
        NumberSpec("a density above 0, at most 1", FRACTION_ARGUMENT.is_valid),
        NumberSpec("a whole number of bits from 2 to 8", lambda value: value in range(2, 9), optional=True),
        NumberSpec("a decay from 0 to 1", lambda value: 0 <= value <= 1, optional=True),
    ),
}
COMPRESSOR_OF_DTYPE = {"bfloat16": "bf16", "float16": "fp16", "int8": "int:8", "int4": "int:4"}
SELECTING_COMPRESSORS = ("top-k", "rand-k", "low-rank")  # compressors that can be followed by an encoding of the values
RESTRICTED_ENCODINGS = {"low-rank": ("bf16", "fp16")}  # compressors that only support some encodings
FUNCTION_PATH_PATTERN = re.compile(
    rf"(?P<path>(?P<module>[\w. -]+|{PYTHON_FILE_PATTERN}):(?P<name>(?!\d)[\w<>]+)(?P<number>#\d+)?)"
    r"(?:[:,](?P<parameters>.*))?"
)


def as_compressor_text(compressor: Any) -> Any:
    """Return the path of a function or another callable, and any other value unchanged."""
    if not callable(compressor):
        return compressor
    if isfunction(compressor) and compressor.__module__ not in COMPRESSORS:
        return import_path_of(compressor)
    named = compressor.func if isinstance(compressor, partial) else compressor
    name = getattr(named, "__name__", type(named).__name__)
    return register_object(compressor, f"{getattr(named, '__module__', 'builtins')}:{name}")


def name_of_function(compressor: object) -> str | None:
    """Return the name of the user's function that a compressor's text refers to, or None if it refers to none.

    Examples
    --------
    >>> [name_of_function(text) for text in ("mine:signs", "mine:top:k=3", "sign", "int:four", "topk:1")]
    ['signs', 'top', None, None, None]
    """
    match = FUNCTION_PATH_PATTERN.fullmatch(str(compressor))
    if match is None or (match["module"] in COMPRESSORS and not match["number"]):
        return None
    return match["name"]


def parse_function(text: str) -> tuple[str, OwnSettings]:
    """Split the text of a user's compressor into the function's path and its parameters.

    Examples
    --------
    >>> parse_function("mine:top:fraction=0.2,signed=true")
    ('mine:top', {'fraction': 0.2, 'signed': True})
    """
    match = FUNCTION_PATH_PATTERN.fullmatch(text)
    assert match is not None  # see `name_of_function`
    path = match["path"]
    if match["parameters"] is None:
        return path, {}
    words = re.split("[:,]", match["parameters"])
    if len(words) == 2 and "=" in words[0] and isinstance(_parse_scalar(words[1]), int | float):
        name, _, _ = words[0].partition("=")
        raise InputError(
            f"the parameter {name} takes one value; to compare several, name the compressor once for each: "
            f"{path}:{words[0]},{path}:{name}={words[1].strip()}"
        )
    return path, parse_own_settings(words, f"the compressor {path}")


def parse_own_settings(words: Iterable[str], owner: str) -> OwnSettings:
    """Parse words such as ``beta=0.9``. Values are numbers, booleans or text. An error begins with `owner`."""
    settings: OwnSettings = {}
    for word in words:
        name, equals, value = map(str.strip, word.partition("="))
        if not equals or not name.isidentifier() or name in settings:
            raise InputError(f"{owner}: settings are written like 'beta=0.9', each at most once; got {word!r}")
        settings[name] = _parse_scalar(value)
    return settings


def _parse_scalar(text: str) -> bool | int | float | str:
    if text.lower() in ("true", "false"):
        return text.lower() == "true"
    for kind in (int, float):
        with suppress(ValueError):
            return kind(text)
    return text


def parse_compressor(text: str, option: str = "--compressor") -> tuple[Stage, ...]:
    """Parse a built-in compressor."""
    if name := name_of_function(as_compressor_text(text)):
        raise InputError(
            f"{option} is the function {name}, but functions work only in choco-sgd, sparq-sgd and squarm-sgd, in "
            "your own algorithms, and in the compressed gossip of GossipMixer, without outer steps, trees or a split "
            "batch; use a built-in compressor, such as 'int:4'"
        )
    equivalent = COMPRESSOR_OF_DTYPE.get(str(text).removeprefix("torch."))
    if equivalent:
        raise InputError(f"{option} {text!r} is the name of a dtype; the compressor is written {equivalent!r}")
    stages = tuple(parse_stage(part, option, COMPRESSORS, COMPRESSOR_ARGUMENTS) for part in text.split("+"))
    if len(stages) > 2:
        raise InputError(
            f"{option} {text!r} has {len(stages)} parts; expected at most two: one that selects entries and one that "
            "encodes them"
        )
    if len(stages) == 2:
        first, second = stages
        if first.name not in SELECTING_COMPRESSORS:
            raise InputError(
                f"{option} {text!r}: the part before the plus must be one of {', '.join(SELECTING_COMPRESSORS)}"
            )
        all_encodings = tuple(
            name for name in COMPRESSORS if name not in (*SELECTING_COMPRESSORS, "identity", "sparse")
        )
        encodings = RESTRICTED_ENCODINGS.get(first.name, all_encodings)
        if second.name not in encodings:
            raise InputError(f"{option} {text!r}: the part after {first.name} must be one of {', '.join(encodings)}")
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


def is_four_bits(text: str | None) -> bool:
    """Return whether a compressor is plain ``int:4``, which exact means send in the tiles of `four_bits`."""
    return text is not None and parse_compressor(text, "compressor") == parse_compressor("int:4")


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


def parse_sparsity(text: str | None) -> Sparsity:
    """Parse the compressor of sparse outer steps, and fill in the defaults.

    Examples
    --------
    >>> parse_sparsity("sparse:0.01")
    Sparsity(density=0.01, bits=2, decay=0.95)
    """
    if text is None:
        return Sparsity()
    stage = parse_compressor(text, "compressor")[0]
    if stage.name != "sparse":
        raise InputError(
            f"sparseloco and sparse-isoloco have their own compressor, and cannot use {text!r}; omit the compressor, "
            f"or pass 'sparse:DENSITY', 'sparse:DENSITY,BITS' or 'sparse:DENSITY,BITS,DECAY' (default: {Sparsity()})"
        )
    omitted = astuple(Sparsity())[len(stage.numbers) :]
    density, bits, decay = stage.numbers + omitted
    return Sparsity(density, int(bits), decay)


def parse_stage(text: str, option: str, known: Collection[str], numbers: Mapping[str, tuple[NumberSpec, ...]]) -> Stage:
    """Parse ``name:number,number``. `numbers` describes the arguments of the `known` names that take any."""
    name, colon, rest = text.strip().partition(":")
    if name not in known:
        raise InputError(f"{option} must be one of {', '.join(known)}; got {name!r}")
    accepted = numbers.get(name, ())
    given = rest.split(",") if colon else []
    required = [number.description for number in accepted if not number.optional]
    if not len(required) <= len(given) <= len(accepted):
        usage = f"takes {', '.join(required) or 'no number'}"
        usage += "".join(f" (and optionally {number.description})" for number in accepted[len(required) :])
        message = f"{option}: {name} {usage}"
        if given:
            message += f"; got {rest!r}"
        raise InputError(message)
    values = []
    for number, argument in zip(accepted, given, strict=False):
        values.append(_parse_number(f"{option}: {name}", number, argument))
    return Stage(name, tuple(values))


def _parse_number(stage: str, number: NumberSpec, text: str) -> float:
    with suppress(ValueError):
        value = float(text)
        if isfinite(value) and number.is_valid(value):
            return value
    raise InputError(f"{stage} takes {number.description}; got {text.strip()}")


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
