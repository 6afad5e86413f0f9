"""Circulant rounds with irrational weights that remove chosen Fourier modes exactly, stored symbolically."""

from __future__ import annotations

from dataclasses import dataclass
from decimal import Decimal, localcontext
from fractions import Fraction
from typing import Any

import numpy as np

from topokit.errors import InputError

# Far more digits than float64 has, so that the final rounding gives the same weights on every platform.
DECIMAL_PRECISION = 60
PI = Decimal("3.14159265358979323846264338327950288419716939937510582097494459230781640628620899862803483")


@dataclass(frozen=True)
class NullFilter:
    """The circulant matrix (1 - 2w) I + w (P^s + P^-s) with w = 1/(2 - 2 cos(2 pi turn)).

    Its symbol at Fourier mode i of n nodes is 1 - 2w + 2w cos(2 pi s i / n), which is 0 if and only if s i / n is turn
    or -turn, modulo 1. This can be checked in integers, although w is irrational.

    Attributes
    ----------
    shift
        Distance s between a node and each of its two peers.
    turn
        Angle of the removed mode as a fraction of a full turn, above 0 and at most 1/2.
    """

    shift: int
    turn: Fraction

    def __post_init__(self) -> None:
        if not 0 < self.turn <= Fraction(1, 2):
            raise InputError(f"the turn of a null filter must be more than 0 and at most 1/2, got {self.turn}")

    def removes(self, mode: Any, nodes: int) -> Any:
        """Return whether the filter's eigenvalue at a Fourier mode is exactly 0. `mode` may be an array."""
        removed_mode = self.turn * nodes
        zeros = []
        if removed_mode.denominator == 1:
            zeros = [int(removed_mode), nodes - int(removed_mode)]
        return np.isin(self.shift % nodes * mode % nodes, zeros)

    def weights(self) -> tuple[float, float]:
        """Return the weight of a node's own value and of each of its two peers, correctly rounded."""
        with localcontext(prec=DECIMAL_PRECISION + 10):
            # cos(x) = 2 cos(x/2)^2 - 1: a small angle makes the series short.
            square = (2 * PI * self.turn.numerator / self.turn.denominator / 64) ** 2
            term = cosine = Decimal(1)
            for k in range(2, DECIMAL_PRECISION, 2):
                term *= -square / (k * (k - 1))
                cosine += term
            for _ in range(6):
                cosine = 2 * cosine * cosine - 1
            peer = 1 / (2 - 2 * cosine)
            return float(1 - 2 * peer), float(peer)
