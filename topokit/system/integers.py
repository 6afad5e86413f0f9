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


def to_python_number(value: Any) -> Any:
    """Convert a NumPy number, or a list or tuple of integers that has one. Return any other value as it is.

    Examples
    --------
    >>> to_python_number(np.int64(8)), to_python_number((np.uint8(2), 3)), to_python_number(np.arange(2))
    (8, (2, 3), array([0, 1]))
    """
    if isinstance(value, np.generic | np.ndarray) and not value.ndim:
        return value.item()
    if type(value) in (list, tuple) and any(isinstance(item, np.integer) for item in value):
        return type(value)(map(to_python_number, value))
    return value


def converts_numpy_arguments(function: Callable[P, ResultT]) -> Callable[P, ResultT]:
    """Convert a function's arguments with `to_python_number`."""

    @wraps(function)
    def wrapper(*args: Any, **kwargs: Any) -> ResultT:
        return function(
            *map(to_python_number, args), **{name: to_python_number(value) for name, value in kwargs.items()}
        )

    return wrapper


def convert_numpy_fields(instance: Any) -> None:
    """Convert the fields of a dataclass with `to_python_number`, even if it is frozen."""
    for field in fields(instance):
        if field.init:
            object.__setattr__(instance, field.name, to_python_number(getattr(instance, field.name)))
