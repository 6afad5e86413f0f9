"""Training steps with several rounds each. With K rounds per step, step t has the rounds K t to K t + K - 1."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from math import gcd
from numbers import Integral
from typing import Any

from topokit.errors import InputError
from topokit.kinds.kind import found_value

MAX_ROUNDS_PER_STEP = 64  # the time of the analysis grows with them, and an exact mean along a tree seldom needs more


def check_rounds_per_step(value: Any, option: str = "rounds_per_step") -> int:
    """Validate and return the number of rounds per step.

    Examples
    --------
    >>> check_rounds_per_step(4)
    4
    """
    if isinstance(value, bool) or not isinstance(value, Integral) or not 1 <= int(value) <= MAX_ROUNDS_PER_STEP:
        raise InputError(f"{option} must be a whole number from 1 to {MAX_ROUNDS_PER_STEP}, got {found_value(value)}")
    return int(value)


def rounds_of_step(step: int, rounds_per_step: int) -> range:
    """Return the numbers of a step's rounds.

    Examples
    --------
    >>> list(rounds_of_step(1, 3))
    [3, 4, 5]
    """
    return range(rounds_per_step * step, rounds_per_step * (step + 1))


def period_in_steps(period: int | None, rounds_per_step: int) -> int | None:
    """Return after how many steps a period of rounds repeats, or None for random rounds.

    Examples
    --------
    >>> period_in_steps(6, 4)
    3
    """
    if period is None:
        return None
    return period // gcd(period, rounds_per_step)


@dataclass(frozen=True)
class LazyMatrixProduct:
    """Matrices that are applied in turn. Multiplying them with each other would fill in sparse ones.

    Examples
    --------
    >>> import numpy as np
    >>> (LazyMatrixProduct([np.diag([2, 1]), np.array([[0, 1], [1, 0]])]) @ np.ones(2)).tolist()
    [1.0, 2.0]
    """

    factors: Sequence[Any]

    def __matmul__(self, values: Any) -> Any:
        for factor in self.factors:
            values = factor @ values
        return values

    def transpose(self) -> LazyMatrixProduct:
        """Return the transposed product."""
        return LazyMatrixProduct([factor.T for factor in reversed(self.factors)])
