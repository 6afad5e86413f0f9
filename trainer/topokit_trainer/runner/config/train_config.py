"""The settings of a training run: one frozen dataclass, shared by the command line, `torchrun` and Python.

Importing this module loads no PyTorch, so that `--help` and validation stay quick.
"""

from __future__ import annotations

import argparse
from collections.abc import Collection, Mapping, Sequence
from copy import copy
from dataclasses import Field, InitVar, asdict, dataclass, fields, replace
from inspect import signature
from numbers import Real
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal, get_args, get_origin, get_type_hints

from topokit.errors import InputError, join_with_and
from topokit_trainer.common.specs import as_compressor_text, name_of_function
from topokit_trainer.runner.config import groups
from topokit_trainer.runner.config.catalog import ALGORITHMS
from topokit_trainer.runner.config.given_objects import GivenAlgorithm, as_given_algorithm, as_links, as_partition
from topokit_trainer.runner.config.option_values import canonical_model_size, canonical_step_time, parse_outer_step
from topokit_trainer.runner.config.problem_specs import check_problem_settings
from topokit_trainer.runner.config.settings import (
    DEFAULT_ADAPTIVE_LR,
    DEFAULT_LR,
    Automatic,
    AutomaticSize,
    DefaultRounds,
    NameOrCode,
    NameOrSplit,
    option_flag,
    shorten_value_in_errors,
    validate_setting,
)

__all__ = ["ASYNCHRONOUS", "TrainConfig", "add_arguments", "config_from_arguments"]

ASYNCHRONOUS = tuple(name for name, facts in ALGORITHMS.items() if "clock" in facts.options)
DILOCO_ALGORITHMS = tuple(name for name, facts in ALGORITHMS.items() if "outer_step" in facts.options)
NESTEROV_ALGORITHMS = tuple(name for name, facts in ALGORITHMS.items() if facts.nesterov)
SLOWMO_DEFAULTS = {"outer_lr": 1.0, "outer_momentum": 0.5}  # the defaults of the outer steps that --outer-every adds
TIMING_SETTINGS = ("step_time", "links", "model_size")  # they change the results only on the timed clock
MAX_ALGORITHMS_IN_HELP = 5  # an option's help text names the algorithms that use it, if there are at most this many


@dataclass(frozen=True, kw_only=True)
class TrainConfig(  # dataclasses take the fields of the last base first
    groups.MachineSettings,
    groups.FailureSettings,
    groups.ClockSettings,
    groups.CompressionSettings,
    groups.AlgorithmSettings,
    groups.OptimizerSettings,
    groups.DataSettings,
    groups.RunSettings,
):
    """Settings of one training run; each is also an option of `topokit train` and `python -m topokit_trainer`.

    With ``node_weights="samples"``, each gradient is multiplied by n times its node's share of the training samples:

    - Weight decay, the averaged model's parameters, the designs of `for_data` and a model's reported losses are not
      weighted. The averaged model's BatchNorm statistics are. A problem's loss and optimum are those of all samples.
    - `clip` applies before the factor, unless the algorithm averages gradients (``allreduce``, ``gradient-tracking``
      and ``push-pull``). These accept the same optimizers as without the factor, but ``allreduce`` does not use DDP.
    - Other algorithms need SGD. Adam and AdamW also work with `correct_drift`, and in TELEPORTATION if their state
      travels after every step.
    - Unlike FedAvg, a round averages the models without weights, so many local steps weaken the effect.

    Raises
    ------
    InputError
        When a value cannot be used; the message names the option.

    Examples
    --------
    >>> TrainConfig(steps=10).batch_size
    32
    >>> TrainConfig(lr=-1)
    Traceback (most recent call last):
    ...
    topokit.errors.InputError: --lr must be at least 0, got -1.0
    """

    if TYPE_CHECKING:  # for inherited fields, mypy would forget that the stored value is a name
        data: NameOrCode = NameOrCode()
        model: NameOrCode = NameOrCode()
        loss: NameOrCode = NameOrCode()
        partition: NameOrSplit = NameOrSplit()
        algorithm: NameOrCode = NameOrCode()
        compressor: NameOrCode = NameOrCode()

    # This is no setting. As an argument, it lets `dataclasses.replace` pass on where `batch_size` came from: True if
    # it was left out, False if it was chosen, and None if a script has passed what may be a copy of the default.
    _default_batch: InitVar[bool | None] = None

    def __init_subclass__(cls, **keywords: Any) -> None:
        """Let a subclass define ``__post_init__`` without the argument `_default_batch`."""
        super().__init_subclass__(**keywords)
        own_post_init = cls.__post_init__

        def post_init(self: TrainConfig, *arguments: Any) -> None:
            try:
                signature(own_post_init).bind(self, *arguments)
            except TypeError:
                vars(self)["_default_batch"] = arguments[0]
                arguments = arguments[1:]
            own_post_init(self, *arguments)

        cls.__post_init__ = post_init  # type: ignore[method-assign, assignment]

    def __post_init__(self, _default_batch: bool | None = False) -> None:  # noqa: RUF033 (subclasses omit it)
        """Validate the values, and convert them to the types of their fields."""
        origin = vars(self).get("_default_batch", _default_batch)
        if isinstance(self.batch_size, AutomaticSize):
            origin = True
        self._convert_values()
        if self.batch_size != TrainConfig.batch_size or (origin is None and self.data != "digits"):
            origin = False
        vars(self)["_default_batch"] = origin
        if isinstance(vars(self)["dtype"], Automatic):
            vars(self)["dtype"] = Automatic("float64" if self.problem else "float32")
        if self.has_default_lr:
            vars(self)["lr"] = self._default_lr
        if self.problem:
            check_problem_settings(changed_settings(self))
        self._check_data()
        self._check_optimizer()
        self._check_timing()
        if self.target_loss is not None and self.average_only:
            raise InputError("--target-loss needs the losses of the nodes' own models; omit --average-only")
        if self.warmup > self.steps:
            raise InputError(f"--warmup {self.warmup} is more than the {self.steps} --steps of the run")
        self._check_algorithm()

    def _convert_values(self) -> None:
        """Validate each value by itself, and convert it to the type of its field."""
        if isinstance(self.consensus_step, Real) and not isinstance(self.consensus_step, bool):
            vars(self)["consensus_step"] = repr(float(self.consensus_step))
        if self.step_time is not None:
            vars(self)["step_time"] = canonical_step_time(self.step_time)
        if self.model_size is not None:
            vars(self)["model_size"] = canonical_model_size(self.model_size)
        self._adopt_given_algorithm()
        vars(self)["links"] = as_links(self.links)
        vars(self)["partition"] = as_partition(self.partition)
        for name in ("compressor", "outer_compressor"):
            vars(self)[name] = as_compressor_text(getattr(self, name))
        for f in fields(self):
            if isinstance(vars(self)[f.name], DefaultRounds):  # a plain number would count as passed
                continue
            with shorten_value_in_errors(vars(self)[f.name]):
                vars(self)[f.name] = validate_setting(
                    f, getattr(self, f.name), SETTING_TYPES[f.name], SETTING_CHOICES.get(f.name, ())
                )

    def _adopt_given_algorithm(self) -> None:
        """Store an algorithm's instance or partial as text. Arguments such as ``local_steps`` are the run's."""
        given = as_given_algorithm(self.algorithm)
        if not isinstance(given, GivenAlgorithm):
            return
        vars(self)["algorithm"] = given.setting
        for name, value in given.options.items():
            if getattr(self, name) != getattr(TrainConfig, name):
                given.require_same(name, getattr(self, name))
            vars(self)[name] = value

    def _check_algorithm(self) -> None:
        """Refuse the settings that the algorithm, or one of its options, cannot be combined with."""
        if self.algorithm in NESTEROV_ALGORITHMS and self.optimizer != "sgd":
            raise InputError(
                f"{self.algorithm} is SGD with Nesterov momentum; with {self.optimizer}, use the algorithm 'sparq-sgd'"
            )
        if self.algorithm in DILOCO_ALGORITHMS:
            self._check_diloco()
        else:
            self._check_slowmo()
        if self.algorithm in ALGORITHMS:  # a user-defined algorithm declares its own options
            self.refuse_ignored(ALGORITHMS[self.algorithm].options)
        if self.correct_drift:
            conflicts = {"--order cta": self.order == "cta", "--momentum-mixing": self.momentum_mixing != "local"}
            self._refuse_conflicts("--correct-drift", conflicts)
        if self.rounds_per_step > 1:
            from topokit.kinds.steps import check_rounds_per_step  # not at the top, so that --help needs no NumPy

            check_rounds_per_step(self.rounds_per_step, "--rounds-per-step")
            conflicts = {f"--order {self.order}": self.order != "atc", "--for-data": self.for_data != "no"}
            self._refuse_conflicts("--rounds-per-step", conflicts)

    @property
    def has_default_lr(self) -> bool:
        """Whether `lr` was left out, so that it depends on the optimizer."""
        return self.lr is DEFAULT_LR or self.lr is DEFAULT_ADAPTIVE_LR

    @property
    def _default_lr(self) -> float:
        return DEFAULT_LR if self.optimizer == "sgd" else DEFAULT_ADAPTIVE_LR

    @property
    def has_default_batch(self) -> bool:
        """Whether `batch_size` is the default, which a run on the digits may lower.

        In Python, a passed 32 counts too, because it may be ``TrainConfig().batch_size``. It does not count on the
        command line, or as one of a sweep's several sizes.
        """
        return vars(self).get("_default_batch", False) is not False

    @property
    def omits_batch_size(self) -> bool:
        """Whether `batch_size` was left out, so that the size of a training DataLoader applies."""
        return vars(self).get("_default_batch") is True

    @property
    def has_timed_clock(self) -> bool:
        """Whether the algorithm is asynchronous, and real ranks are simulated for it."""
        if self.algorithm not in ASYNCHRONOUS:
            return False
        return self.clock == "timed" or (self.clock == "auto" and self.step_time is not None)

    def _check_timing(self) -> None:
        if self.links is not None and self.step_time is None:
            raise InputError("--links needs --step-time, the compute time of a step")
        if self.model_size is not None and self.links is None:
            raise InputError("--model-size needs a network: pass --links too")
        if self.step_time is not None and self.clock in ("simulated", "real"):
            raise InputError(
                f"seconds cannot be predicted with --clock {self.clock}; pass --clock timed, or omit --step-time"
            )
        if self.has_timed_clock and self.algorithm == "async-diloco":
            raise InputError(
                "async-diloco has no timed clock, so its seconds cannot be predicted; use --clock simulated or real, "
                "without --step-time"
            )
        if self.has_timed_clock and self.step_seconds == 0:
            raise InputError("--step-time must be above 0 for an asynchronous algorithm")

    def _refuse_conflicts(self, option: str, own_conflicts: dict[str, bool]) -> None:
        """Refuse what conflicts with an option that needs gossip among all nodes in each step.

        `own_conflicts` maps the options that conflict only with this one to whether they are set.
        """
        conflicts = {
            "--local-steps": self.local_steps > 1,
            **own_conflicts,
            "--outer-every": self.outer_every > 0,
            # The corrections would no longer sum to zero, and only the last round can be repeated.
            "--on-failure reweight": self.on_failure == "reweight",
        }
        for other, is_set in conflicts.items():
            if is_set:
                raise InputError(f"{option} does not work with {other}; omit one of them")

    def _check_diloco(self) -> None:
        if self.outer_every and self.local_steps not in (1, self.outer_every):
            raise InputError(
                f"--local-steps {self.local_steps} and --outer-every {self.outer_every} both set the interval of "
                f"the outer steps of {self.algorithm}: pass only one of them"
            )
        for name in SLOWMO_DEFAULTS:
            if getattr(self, name) is not None and self.outer_step != "auto":
                raise InputError(
                    f"--outer-step {self.outer_step} already sets the learning rate and the momentum: omit either "
                    f"--outer-step or {option_flag(name)}"
                )
        if self.outer_lr == 0:
            raise InputError(f"--outer-lr of {self.algorithm} must be above 0, got 0")

    def _check_slowmo(self) -> None:
        if self.outer_every > self.steps:
            raise InputError(f"--outer-every {self.outer_every} is more than the {self.steps} --steps of the run")
        for name, default in SLOWMO_DEFAULTS.items():
            if not self.outer_every and getattr(self, name) not in (None, default):
                raise InputError(
                    f"{option_flag(name)} only applies to outer steps: pass --outer-every, "
                    "or an --algorithm such as 'diloco'"
                )

    def _canonical_values(self) -> dict[str, Any]:
        """Return the values in which `canonical` differs from what was passed."""
        if self.algorithm not in DILOCO_ALGORITHMS:
            if not self.outer_every:
                return dict.fromkeys(SLOWMO_DEFAULTS)
            passed = {name: getattr(self, name) for name in SLOWMO_DEFAULTS if getattr(self, name) is not None}
            return SLOWMO_DEFAULTS | passed
        derived: dict[str, Any] = {"local_steps": self.outer_every or self.local_steps, "outer_every": 0}
        if self.outer_lr is not None and self.outer_momentum is not None:
            derived |= {"outer_step": f"{self.outer_lr},{self.outer_momentum}", **dict.fromkeys(SLOWMO_DEFAULTS)}
        return derived

    def canonical(self) -> TrainConfig:
        """Return the same run in the spelling that algorithms read and run folders store.

        SlowMo's defaults are filled in. DiLoCo and related algorithms use `local_steps` instead of `outer_every`, and
        `outer_step` instead of both `outer_lr` and `outer_momentum`.

        Examples
        --------
        >>> config = TrainConfig(algorithm="diloco", outer_every=30)
        >>> config.local_steps, config.canonical().local_steps
        (1, 30)
        """
        return replace(self, **self._canonical_values())

    def outer_constants(self) -> tuple[float | None, float | None]:
        """Return the learning rate and the momentum of the outer steps. None means the algorithm's default."""
        config = self.canonical()
        if config.outer_step == "auto":
            return config.outer_lr, config.outer_momentum
        return parse_outer_step(config.outer_step)

    def refuse_ignored(self, read: Collection[str]) -> None:
        """Raise `InputError` if a setting that the algorithm would ignore differs from its default.

        `read` lists the algorithm-specific settings that the algorithm uses.
        """
        values = vars(self) | self._canonical_values()
        for f in fields(self):
            if f.name in read or values[f.name] == f.default:
                continue
            algorithms = algorithms_with_option(f.name)
            if not algorithms:  # the setting is common to all
                continue
            message = (
                f"{option_flag(f.name)} only applies to {join_with_and(algorithms)}; {self.algorithm} would ignore it"
            )
            if f.name == "compressor" and "outer_compressor" in read and not name_of_function(self.compressor):
                message += "; use --outer-compressor instead"
            raise InputError(message)

    def __deepcopy__(self, memo: object) -> TrainConfig:
        """Return a copy in which an `Automatic` value stays one."""
        return copy(self)

    def __getstate__(self) -> dict[str, Any]:
        """Mark a default rate, which loses its identity in a pickle."""
        return vars(self) | {"_has_default_lr": self.has_default_lr}

    def __setstate__(self, state: dict[str, Any]) -> None:
        """Undo `__getstate__`."""
        vars(self).update(state)
        if vars(self).pop("_has_default_lr", False):
            vars(self)["lr"] = self._default_lr

    def to_dict(self) -> dict[str, Any]:
        """Return the settings as plain JSON values."""
        values = asdict(self) | {"node": None}  # each rank has its own, so a run does not store it
        return {name: str(v) if isinstance(v, Path) else v for name, v in values.items()}

    def trajectory(self) -> dict[str, Any]:
        """Return the settings that determine the training results. A run can only resume if they are unchanged."""
        values = self.to_dict() | self._canonical_values()
        names = [f.name for f in fields(self) if not f.metadata["changeable"]]
        if self.has_timed_clock:
            names += TIMING_SETTINGS
        return {name: values[name] for name in names}


def _value_type(hint: Any) -> Any:
    """Return the type of a setting's values: `str` for a `Literal`, and X for ``X | None``."""
    if get_origin(hint) is Literal:
        return str
    members = get_args(hint)
    return members[0] if members else hint


TYPE_HINTS = {name: hint for name, hint in get_type_hints(TrainConfig).items() if not isinstance(hint, InitVar)}
SETTING_CHOICES = {name: get_args(hint) for name, hint in TYPE_HINTS.items() if get_origin(hint) is Literal}
SETTING_TYPES = {name: _value_type(hint) for name, hint in TYPE_HINTS.items()}


def changed_settings(config: TrainConfig) -> dict[str, Any]:
    """Return the settings that must be passed to get this configuration."""
    changed = {}
    for f in fields(config):
        value = getattr(config, f.name)
        if isinstance(f.default, Automatic | DefaultRounds):
            is_default = isinstance(value, Automatic | DefaultRounds)
        elif f.name == "batch_size" and not config.problem:  # a problem ignores it, but its stored settings have it
            is_default = config.has_default_batch
        elif f.name == "lr":
            is_default = config.has_default_lr
        else:
            is_default = value == f.default
        if not is_default:
            changed[f.name] = value
    return changed


def algorithms_with_option(setting: str) -> list[str]:
    """Return the algorithms that use a setting, or an empty list if the setting is common to all."""
    return [name for name, facts in ALGORITHMS.items() if setting in facts.options]


def setting_help_text(setting: Field[Any]) -> str:
    """Return the help text of a setting."""
    text: str = setting.metadata["help"]
    algorithms = algorithms_with_option(setting.name)
    if 0 < len(algorithms) <= MAX_ALGORITHMS_IN_HELP:
        return f"for {join_with_and(algorithms)}: {text}"
    return text


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add one option for each field of `TrainConfig` to an argparse parser."""
    add = parser.add_argument
    for f in fields(TrainConfig):
        if f.metadata["group"]:
            add = parser.add_argument_group(f.metadata["group"]).add_argument
        if SETTING_TYPES[f.name] is bool:
            add(option_flag(f.name), action="store_true", help=setting_help_text(f))
            continue
        flags = [option_flag(f.name)]
        if f.name == "out":
            flags.insert(0, "-o")
        shown_default = "none" if f.default is None else f.default
        text = f"{setting_help_text(f)} (default: {shown_default})"
        if f.name in SETTING_CHOICES:  # a type would turn an `Automatic` default into a plain text
            add(*flags, default=f.default, help=text, choices=SETTING_CHOICES[f.name])
        else:
            add(*flags, default=f.default, help=text, type=SETTING_TYPES[f.name])


def config_from_arguments(values: Mapping[str, Any] | argparse.Namespace) -> TrainConfig:
    """Build the configuration from parsed options, ignoring entries that are not settings."""
    entries = vars(values) if isinstance(values, argparse.Namespace) else values
    settings = {f.name: entries[f.name] for f in fields(TrainConfig) if f.name in entries}
    return TrainConfig(**settings, _default_batch=False)  # a parser's own default is an `AutomaticSize`


def arguments_from_config(config: TrainConfig) -> Sequence[str]:
    """Return the command-line options that reproduce this configuration, for starting ranks."""
    words: list[str] = []
    for name, value in changed_settings(config).items():
        words.append(option_flag(name))
        if value is not True:  # a switch takes no value
            words.append(str(value))
    return words
