"""Checks of the arguments of public functions."""

from __future__ import annotations

import inspect
from collections.abc import Callable, MutableSequence
from functools import wraps
from numbers import Integral, Real
from typing import Any, ParamSpec, TypeVar

from topokit.errors import InputError
from topokit.system.integers import to_python_number

P = ParamSpec("P")
ResultT = TypeVar("ResultT")

# The options of commands that functions call differently, with the keywords that a function may have for them.
KEYWORDS_BY_OPTION = {
    "bandwidth": ("network",),
    "figure_width": ("width",),
    "frozen_size": ("frozen_bytes",),
    "graph": ("what",),
    "invite": ("elastic",),
    "latency": ("network",),
    "links": ("network", "allowed"),
    "model_size": ("message_bytes",),
    "pass_time": ("pass_seconds",),
    "sigma": ("noise",),
    "step_time": ("step_seconds",),
    "topology": ("inner", "what", "schedule"),
    "zeta": ("heterogeneity",),
}
NETWORK_ADVICE = "from topokit.network.Network.load or Network.uniform"


def checks_keywords(function: Callable[P, ResultT]) -> Callable[P, ResultT]:
    """Answer a command's name for an argument with the function's own keyword, and make NumPy's numbers plain.

    Examples
    --------
    >>> checks_keywords(lambda message_bytes: None)(model_size="1GB")
    Traceback (most recent call last):
    TypeError: <lambda>() got an unexpected keyword argument 'model_size'; pass message_bytes=
    """
    keywords = inspect.signature(function).parameters

    @wraps(function)
    def call(*args: Any, **kwargs: Any) -> ResultT:
        for name in kwargs:
            own = [keyword for keyword in KEYWORDS_BY_OPTION.get(name, ()) if keyword in keywords]
            if own and name not in keywords:
                advice = f", {NETWORK_ADVICE}" if own[0] == "network" else ""
                raise TypeError(
                    f"{function.__name__}() got an unexpected keyword argument {name!r}; pass {own[0]}={advice}"
                )
        args = tuple(map(to_python_number, args))
        kwargs = {name: to_python_number(value) for name, value in kwargs.items()}
        return function(*args, **kwargs)

    return call


def require_type(name: str, value: object, kind: Any, expected: str) -> None:
    """Raise `InputError` unless the argument `name` is an instance of `kind`, which is `expected` in words.

    Examples
    --------
    >>> require_type("name", 8, str, "a string")
    Traceback (most recent call last):
    topokit.errors.InputError: name must be a string, got 8
    """
    if not isinstance(value, kind):
        raise InputError(f"{name} must be {expected}, got {describe_value(value)}")


def require_integer(name: str, value: Any) -> int:
    """Return an argument as an `int`, or raise `InputError` if it is no integer."""
    number = to_python_number(value)
    require_type(name, number, Integral, "an integer")
    return int(number)


def as_plain_lists(value: Any) -> Any:
    """Return a mutable sequence, such as Hydra's ``ListConfig``, as a list, with those in it. Keep any other value.

    Examples
    --------
    >>> from collections import UserList
    >>> rows = as_plain_lists(UserList([UserList([0, 1]), (2, 3)]))
    >>> [type(each).__name__ for each in (rows, *rows)]
    ['list', 'list', 'tuple']
    """
    if isinstance(value, list) or not isinstance(value, MutableSequence):
        return value
    return [as_plain_lists(item) for item in value]


def describe_value(value: object) -> str:
    """Return a number or a text as it is written in Python, and the class of anything else."""
    if isinstance(value, str | Real):
        return f"{value!r:.60}"
    return type(value).__name__
