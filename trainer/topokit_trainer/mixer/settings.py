"""The settings of a mixer: their defaults, their validation and their comparison."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import asdict, dataclass, field, replace
from math import inf
from numbers import Real
from typing import Any

from topokit.errors import InputError
from topokit.kinds.steps import check_rounds_per_step
from topokit.network import strategies
from topokit.schedule import Schedule
from topokit.schedule.model import rounds_per_step_of
from topokit_trainer.common.logger import warn
from topokit_trainer.common.outer import OuterStep
from topokit_trainer.common.specs import (
    Trigger,
    as_compressor_text,
    name_of_function,
    parse_compressor,
    parse_dense_compressor,
    parse_sparsity,
    parse_trigger,
)
from topokit_trainer.mixer.agreement import plain

LOCAL_STEPS = 30  # the default number of local steps between two outer steps
EVERY = "number of local steps"
# A resumed run may change these settings, because the saved tensors keep their meaning.
ADJUSTABLE = frozenset(
    {EVERY, "outer lr", "outer momentum", "outer overlap"}
    | {"trigger", "message_dtype", "momentum_mixing", "correct_drift"}
)
MESSAGE_DTYPES = ("int8", "bfloat16")
OTHER_SPELLINGS = {"bf16": "bfloat16", "auto": None, "none": None}  # those of compressors and of the command line
MOMENTUM_MIXINGS = ("local", "mixed", "quasi-global")


@dataclass(frozen=True)
class Settings:
    """How a mixer mixes. The attributes are the arguments of `GossipMixer`; `of` fills in the defaults.

    A split batch `adapts` if it may average gradients, and choose its own local steps. The other attributes then apply
    only if it cannot.

    Examples
    --------
    >>> Settings.of(4, None, "top-k:0.10").values()  # doctest: +ELLIPSIS
    {'number of local steps': 4, 'outer step': None, 'compressor': 'top-k:0.1', 'split_batch': False, ...}
    """

    every: int
    outer: OuterStep | None = None
    compressor: str | None = None
    split_batch: bool = False
    adapts: bool = False
    trigger: Trigger | None = None
    acid: bool = False
    message_dtype: str | None = None
    momentum_mixing: str = "local"
    scale_weights: bool = True
    correct_drift: bool = False
    rounds_per_step: int = 1
    has_default_rounds: bool = field(default=False, compare=False)  # then a schedule or a loaded state sets them
    momentum_floor: float = field(default=0.0, compare=False)  # of short rounds; only a split batch's plan sets it

    def __post_init__(self) -> None:
        if str(self.message_dtype).startswith("int:"):
            raise InputError(
                f"message_dtype is {self.message_dtype!r}, which is a compressor; pass message_dtype='int8' to round "
                f"the weights, or compressor={self.message_dtype!r} to compress their changes"
            )
        if self.message_dtype not in (None, *MESSAGE_DTYPES):
            raise InputError(
                f"message_dtype is {self.message_dtype!r}; it must be 'int8', 'bfloat16', or None for the dtype of the "
                "parameters"
            )
        if self.momentum_mixing not in MOMENTUM_MIXINGS:
            raise InputError(
                f"momentum_mixing is {self.momentum_mixing!r}; it must be 'local', 'mixed' or 'quasi-global'"
            )
        for name in ("scale_weights", "correct_drift"):
            if getattr(self, name) not in (True, False):  # the command line's "no" would count as true
                raise InputError(f"{name} is {getattr(self, name)!r}; it must be True or False")
        if self.outer is not None:
            self.outer.check_pace(self.every)
            self.outer.check_compressor(self.compressor)
        elif self.compressor is not None and not name_of_function(self.compressor):
            parse_dense_compressor(self.compressor, "compressor")
        if self.split_batch and self.outer is not None and (self.outer.is_sparse or self.outer.overlap):
            # A sparse mean takes an entry in full from its only sender, and overlap needs frequent steps on all nodes.
            raise InputError(
                "split_batch=True supports neither sparse outer steps nor overlap, with which a slow machine would "
                "count too much or delay the others; use outer='auto' with compressor='int:4'"
            )

    @classmethod
    def of(
        cls,
        every: int | None,
        outer: OuterStep | str | None,
        compressor: str | Callable[..., Any] | None,
        split_batch: bool = False,
        *,
        trigger: str | None = None,
        acid: bool = False,
        message_dtype: object = None,
        momentum_mixing: str = "local",
        scale_weights: bool = True,
        correct_drift: bool = False,
        rounds_per_step: int | None = None,
    ) -> Settings:
        """Return the settings for a user's arguments, or raise `InputError`."""
        adapts = bool(split_batch) and every is None and outer is None
        if split_batch and outer is None:
            outer = "auto"
        if split_batch and every is None:
            every = strategies.LOCAL_STEPS
        if every is None:
            every = 1 if outer is None else LOCAL_STEPS
        step = outer if outer is None or isinstance(outer, OuterStep) else OuterStep(outer)
        parsed = None if trigger in (None, "none") else parse_trigger(str(trigger), "trigger")
        spelling = str(message_dtype).lower().removeprefix("torch.")
        dtype = OTHER_SPELLINGS.get(spelling, spelling)
        every = positive("every", every, "steps")
        has_default_rounds = rounds_per_step is None
        rounds = 1 if has_default_rounds else check_rounds_per_step(rounds_per_step)
        of_gossip = (parsed, bool(acid), dtype, momentum_mixing, scale_weights, correct_drift, rounds)
        return cls(
            every, step, as_compressor_text(compressor), bool(split_batch), adapts, *of_gossip, has_default_rounds
        )

    @property
    def needs_state(self) -> bool:
        """Whether the mixer keeps tensors between rounds, as outer steps and compression do."""
        return self.outer is not None or self.compressor is not None

    def with_rounds_of(self, schedule: Schedule) -> Settings:
        """Use the rounds per step that a schedule was designed for, by default, in plain gossip after every step."""
        if not self.has_default_rounds or self.needs_state or self.trigger is not None or self.every > 1:
            return self
        return replace(self, rounds_per_step=rounds_per_step_of(schedule))

    @property
    def compares_updates(self) -> bool:
        """Whether exploded updates are left out. Single steps vary too much for that, and are too many to measure."""
        return self.outer is not None and self.every > 1

    @property
    def steps_per_round(self) -> int:
        """The number of optimizer steps between two rounds."""
        return self.every if self.outer is None else self.every // self.outer.fragments

    def values(self) -> dict[str, Any]:
        """Return the settings that ranks, sites and checkpoints compare, independent of how they were written."""
        outer = {"method": None} if self.outer is None else asdict(self.outer)
        values = {EVERY: self.every, **outer_values(outer), "compressor": self._normalized_compressor()}
        values["split_batch"] = self.split_batch
        values["trigger"] = None if self.trigger is None else str(self.trigger)
        values["message_dtype"] = self.message_dtype
        values["momentum_mixing"] = self.momentum_mixing
        values["correct_drift"] = bool(self.correct_drift)
        values["rounds_per_step"] = self.rounds_per_step
        return {name: plain(value) for name, value in values.items()}

    def _normalized_compressor(self) -> str | None:
        if self.outer is not None and self.outer.is_sparse:  # with the defaults filled in
            return str(parse_sparsity(self.compressor))
        if self.compressor is None:
            return None
        if name := name_of_function(self.compressor):  # its module's name depends on how the script was started
            return f"function {name}"
        stages = []
        for stage in parse_compressor(self.compressor, "compressor"):
            numbers = ",".join(f"{number:g}" for number in stage.numbers)
            stages.append(f"{stage.name}:{numbers}" if numbers else stage.name)
        return "+".join(stages)


def outer_values(fields: Mapping[str, Any]) -> dict[str, Any]:
    """Name the fields of an `OuterStep` for `Settings.values`. Where the state is kept may differ."""
    compared = {name: value for name, value in fields.items() if name != "offload"}
    return {"outer step" if name == "method" else f"outer {name}": value for name, value in compared.items()}


def check_resumed(saved: Mapping[str, Any], own: Mapping[str, Any]) -> None:
    """Compare saved settings with the current ones. Warn if only `ADJUSTABLE` ones differ, and raise if others do.

    Examples
    --------
    >>> check_resumed({"outer step": "diloco"}, {"outer step": "gasloc"})  # doctest: +ELLIPSIS
    Traceback (most recent call last):
    topokit.errors.InputError: the state was saved with other settings: the outer step was 'diloco' and is 'gasloc'; ...
    """
    changed = [name for name in own if name in saved and plain(saved[name]) != own[name]]
    if not changed:
        return
    differences = ", ".join(f"the {name} was {saved[name]!r} and is {own[name]!r}" for name in changed)
    problem = f"the state was saved with other settings: {differences}"
    if not ADJUSTABLE.issuperset(changed):
        raise InputError(f"{problem}; use the settings of the saved run, or load only the model and start a new mixer")
    warn(f"{problem}; the run resumes with the new settings")


def positive(name: str, value: int, unit: str) -> int:
    """Return the argument `name` as an integer, or raise `InputError` unless it is a whole number of at least 1."""
    if not isinstance(value, Real) or not 1 <= value < inf or int(value) != value:
        raise InputError(f"{name} is {value!r}; it must be a number of {unit}, at least 1")
    return int(value)
