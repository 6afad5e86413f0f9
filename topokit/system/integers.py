"""Accept NumPy's numbers in place of Python's.

They may overflow, lack methods such as ``bit_length``, and cannot be saved as JSON, so public functions convert them.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import fields
from functools import wraps
from typing import Any, ParamSpec, TypeVar

import numpy as np

P = ParamSpec("P")
ResultT = TypeVar("ResultT")


def plain(value: Any) -> Any:
    """Convert a NumPy number, or a list or tuple of integers that has one. Return any other value as it is.

    Examples
    --------
    >>> plain(np.int64(8)), plain((np.uint8(2), 3)), plain(np.arange(2))
    (8, (2, 3), array([0, 1]))
    """
    if isinstance(value, np.generic | np.ndarray) and not value.ndim:
        return value.item()
    if type(value) in (list, tuple) and any(isinstance(item, np.integer) for item in value):
        return type(value)(map(plain, value))
    return value


def takes_numpy(function: Callable[P, ResultT]) -> Callable[P, ResultT]:
    """Make a function's arguments `plain`."""

    @wraps(function)
    def wrapper(*args: Any, **kwargs: Any) -> ResultT:
        return function(*map(plain, args), **{name: plain(value) for name, value in kwargs.items()})

    return wrapper


def make_plain(instance: Any) -> None:
    """Make the fields of a dataclass `plain`, even if it is frozen."""
    for field in fields(instance):
        if field.init:
            object.__setattr__(instance, field.name, plain(getattr(instance, field.name)))
