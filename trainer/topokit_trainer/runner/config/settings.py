"""Declare one setting of `TrainConfig` with its help text and rules, and validate its value against those rules."""

from __future__ import annotations

import operator
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import Field, dataclass, field
from difflib import get_close_matches
from inspect import isfunction
from math import isfinite
from pathlib import Path
from typing import TYPE_CHECKING, Any, Generic, Optional, TypeVar

from topokit.errors import InputError
from topokit.system.own_code import import_path_of, with_module_name
from topokit_trainer.runner.config.given_objects import PartitionFile
from topokit_trainer.runner.config.option_values import TUNE

Value = TypeVar("Value")

if TYPE_CHECKING:

    class Deferred(Generic[Value]):
        """The type of a setting that may be None. The code that reads it gets the settings with their defaults."""

        def __get__(self, instance: object, owner: object) -> Value: ...

        def __set__(self, instance: object, value: Value | None) -> None: ...

    class NameOrCode:
        """The type of a setting that accepts a name, a class or a function, and stores a name."""

        def __get__(self, instance: object, owner: object) -> str: ...

        def __set__(self, instance: object, value: str | Callable[..., Any]) -> None: ...

    class NameOrSplit:
        """The type of a setting that also accepts a path, lists, arrays or a dictionary."""

        def __get__(self, instance: object, owner: object) -> str | PartitionFile: ...

        def __set__(self, instance: object, value: Path | PartitionFile | Iterable[Any] | None) -> None: ...

else:
    Deferred = Optional
    NameOrCode = NameOrSplit = str

MAX_VALUE_CHARACTERS = 60  # characters of a value in a message
MAX_MESSAGE_CHARACTERS = 700


@dataclass(frozen=True)
class Condition:
    """When a setting has an effect.

    Attributes
    ----------
    holds
        Gets the values of all settings by their names. In a sweep, some may be a script's objects.
    otherwise
        The error's text after the name of the option. It may name settings in braces, as in ``{optimizer}``.
    excused_by
        A deferred setting. If that is passed, the option is ignored without an error, so that a loop over that setting
        can pass the option each time. The error waits until a run starts, because `train` may still add the setting.
    """

    holds: Callable[[Mapping[str, Any]], bool]
    otherwise: str
    excused_by: str = ""


def option(
    default: Any,
    text: str,
    *,
    at_least: float | None = None,
    above: float | None = None,
    below: float | None = None,
    known: Collection[str] = (),
    own: str = "",
    advice: str = "",
    read: Callable[[str], object] | None = None,
    deferred: bool = False,
    only_with: Sequence[Condition] = (),
    changeable: bool = False,
    group: str = "",
) -> Any:
    """Declare a setting with its default, help text and validation rules.

    `text` is the help text. If only a few algorithms use the setting, their names are prepended. `group` starts a new
    heading in the help.

    A number is checked against the bounds `at_least`, `above` and `below`. A name must be in `known`, or have the
    user-defined form `own`, such as ``package.module:function``; the error for another name ends with `advice`. `read`
    parses a text value, and raises if it is invalid.

    A `deferred` setting stays None unless it is passed, and gets its `default` when a run starts. A setting has an
    effect `only_with` all of its conditions: otherwise a single run refuses any value but the default, and a sweep
    leaves it out of that row. A `changeable` setting does not affect the training results, so a run can resume with a
    different value.
    """
    rules = {"at_least": at_least, "above": above, "below": below, "known": known, "own": own, "read": read}
    shown = {"help": text, "group": group, "advice": advice}
    use = {"default": default, "only_with": only_with, "changeable": changeable}
    return field(default=None if deferred else default, metadata={**use, **shown, **rules})


def option_flag(name: str) -> str:
    """Return the command-line spelling of a field."""
    return "--" + name.replace("_", "-")


@contextmanager
def shorten_value_in_errors(value: Any) -> Iterator[None]:
    """Shorten a long value in the message of an `InputError`, whichever parser raises it."""
    try:
        yield
    except InputError as error:
        full_text = repr(value)
        if len(full_text) > MAX_VALUE_CHARACTERS:
            message = str(error).replace(full_text, f"{full_text[:MAX_VALUE_CHARACTERS]}...")
            if len(message) > MAX_MESSAGE_CHARACTERS:  # a parser may also quote a long part of the value
                half = MAX_MESSAGE_CHARACTERS // 2
                message = f"{message[:half]} ... {message[-half:]}"
            error.args = (message,)
        raise


def validate_setting(setting: Field[Any], value: Any, kind: type, choices: Sequence[str]) -> Any:
    """Validate the value of a setting of type `kind`, and return it in its stored form. `choices` may be empty."""
    name = option_flag(setting.name)
    rules = setting.metadata
    if value is None or isinstance(value, PartitionFile):
        return value
    if kind in (int, float):
        number = _to_finite_number(name, value, is_integer=kind is int)
        _check_bounds(name, number, rules)
        return number
    if kind is bool and value not in (True, False):  # a text such as "no" would count as true
        raise InputError(f"{name} must be True or False, got {value!r}")
    if kind is Path and isinstance(value, str):
        return Path(value)
    if choices and value not in choices:
        raise InputError(f"{name} must be one of {', '.join(choices)}; got {value!r}")
    if rules["known"] or rules["read"]:
        return _validate_text(name, value, rules)
    return value


def _check_bounds(name: str, number: float, rules: Mapping[str, Any]) -> None:
    for rule, holds in (("at_least", operator.ge), ("above", operator.gt), ("below", operator.lt)):
        if rules[rule] is not None and not holds(number, rules[rule]):
            raise InputError(f"{name} must be {rule.replace('_', ' ')} {rules[rule]}, got {number}")


def _validate_text(name: str, value: Any, rules: Mapping[str, Any]) -> str:
    """Validate a text setting against its known names and its parser, and return it in its stored form."""
    if rules["own"] and (isinstance(value, type) or isfunction(value)):
        value = import_path_of(value)
    if not isinstance(value, str):
        raise InputError(f"{name} must be text, got {value!r}")
    text = value
    if rules["own"] or name == "--compressor":  # both spellings of a function are stored alike
        text = with_module_name(text, name)
    is_import_path = rules["own"] and all(text.partition(":"))
    if rules["known"] and text not in rules["known"] and not is_import_path:
        raise InputError(_unknown_name_message(name, text, rules))
    if rules["read"]:
        parsed = rules["read"](text)
        if isinstance(parsed, float):  # 1, "1" and "1.0" are stored alike
            return repr(parsed)
    return text


def _unknown_name_message(name: str, value: str, rules: Mapping[str, Any]) -> str:
    if matches := get_close_matches(value, rules["known"], n=1, cutoff=0.75):
        return f"unknown {name} {value!r}; did you mean {matches[0]!r}?"
    message = f"{name} must be one of {', '.join(rules['known'])}"
    if rules["own"]:
        message += f", or {rules['own']}"
    message += f"; got {value!r}"
    if rules["advice"]:
        message += f". {rules['advice']}"
    return message


def _to_finite_number(name: str, value: Any, *, is_integer: bool) -> float:
    """Convert a number, possibly from NumPy, to a Python number that can be written as JSON."""
    try:
        number = operator.index(value) if is_integer else float(value)
    except (TypeError, ValueError):
        if name == "--lr" and isinstance(value, str) and value == TUNE:
            raise InputError(f"--lr {TUNE} needs several runs; pass it to `topokit train`, or to sweep()") from None
        expected = "whole number" if is_integer else "number"
        raise InputError(f"{name} must be a {expected}, got {value!r}") from None
    if not isfinite(number):
        raise InputError(f"{name} must be a finite number, got {number}")
    return number
