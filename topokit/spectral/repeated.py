"""Remove repeated eigenvalues in exact arithmetic. Small directed graphs often have them, and floats split them.

A polynomial is an array of fractions that starts with the constant term.
"""

from __future__ import annotations

from fractions import Fraction
from math import lcm
from typing import Any

import numpy as np
from numpy.polynomial.polynomial import polycompanion, polyder, polydiv
from scipy import sparse

from topokit.matrix import EPS, FloatArray

MAX_NODES = 16  # the roots of longer polynomials are themselves too sensitive to rounding
MAX_DENOMINATOR = 10**6


def without_repeated_eigenvalues(W: sparse.csr_array) -> FloatArray | None:
    """Return a matrix that has each eigenvalue of W - J once. None unless W is small and consists of simple fractions.

    Examples
    --------
    >>> W = sparse.csr_array(np.array([[2, 1, 1], [1, 1, 0], [0, 1, 2]]) / 3)
    >>> np.sort(abs(np.linalg.eigvals(without_repeated_eigenvalues(W)))).round(12).tolist()
    [0.0, 0.333333333333]
    """
    nodes = W.shape[0]
    if nodes > MAX_NODES:
        return None
    weights = W.toarray().ravel()
    fractions = [Fraction(weight).limit_denominator(MAX_DENOMINATOR) for weight in weights]
    if np.abs(np.array(fractions, dtype=float) - weights).max() > 4 * EPS:
        return None
    polynomial = _characteristic_polynomial(np.array(fractions).reshape(W.shape) - Fraction(1, nodes))
    # A root of multiplicity k is a root of multiplicity k - 1 of the derivative.
    with_simple_roots, _ = polydiv(polynomial, _greatest_common_divisor(polynomial, polyder(polynomial)))
    return np.asarray(polycompanion(with_simple_roots), dtype=np.float64)


def _characteristic_polynomial(matrix: Any) -> Any:
    """Apply the Faddeev-LeVerrier algorithm to a matrix of fractions. It runs on integers, which are faster."""
    denominator = lcm(*(entry.denominator for entry in matrix.flat))
    integers = matrix * denominator // 1
    identity = np.eye(len(matrix), dtype=object)
    coefficients = [Fraction(1)]
    product = integers
    for k in range(1, len(matrix) + 1):
        coefficient = -product.trace() // k
        coefficients.append(Fraction(coefficient, denominator**k))
        product = integers @ (product + coefficient * identity)
    return np.array(coefficients[::-1])


def _greatest_common_divisor(one: Any, other: Any) -> Any:
    while any(other):
        _, remainder = polydiv(one, other)
        one = other / other[-1]  # this keeps the fractions short
        other = remainder
    return one
