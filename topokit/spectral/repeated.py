"""Remove repeated eigenvalues before floats split them. Directed graphs often have them.

In line graphs, such as those of Kautz and de Bruijn, they come from nodes with the same neighbours, which can be
merged. Small matrices are reduced in exact arithmetic, where a polynomial is an array of fractions that starts with the
constant term.
"""

from __future__ import annotations

from fractions import Fraction
from math import lcm
from typing import Any, NamedTuple

import numpy as np
from numpy.polynomial.polynomial import polycompanion, polyder, polydiv
from scipy import sparse

from topokit.matrix import EPS, FloatArray

MAX_NODES = 16  # the roots of longer polynomials are themselves too sensitive to rounding
MAX_DENOMINATOR = 10**6
MAX_SELF_WEIGHTS = 8  # twins are looked for with this many of the most frequent self weights
MAX_MERGING_PASSES = 32  # a pass undoes one of the steps that made an iterated line graph
TWIN_TOLERANCE = 4 * EPS  # weights that differ by less are roundings of the same number


class Quotient(NamedTuple):
    """A matrix on groups of nodes. W - J has the eigenvalues of ``matrix - shares``, and the `removed` ones."""

    matrix: sparse.csr_array
    shares: FloatArray  # of all nodes, in each group
    removed: frozenset[float]


def merge_twins(W: sparse.csr_array) -> Quotient:
    """Merge twins, again and again: nodes whose rows of W - c I are equal, for a self weight c.

    A round multiplies the difference between twins by c. So c is an eigenvalue, and all others belong to vectors in
    which twins are equal.

    Examples
    --------
    >>> quotient = merge_twins(sparse.csr_array(np.array([[2, 0, 2], [0, 2, 2], [1, 1, 2]]) / 4))
    >>> quotient.matrix.toarray().tolist(), set(quotient.removed)
    ([[0.5, 0.5], [0.5, 0.5]], {0.5})
    """
    values, counts = np.unique(W.diagonal(), return_counts=True)
    self_weights = values[np.argsort(-counts, kind="stable")[:MAX_SELF_WEIGHTS]]
    quotient = Quotient(W, np.full(W.shape[0], 1 / W.shape[0]), frozenset())
    for _ in range(MAX_MERGING_PASSES):
        before = quotient
        for self_weight in self_weights.tolist():
            quotient = _merge_twins_once(quotient, self_weight)
        if quotient is before:
            break
    return quotient


def _merge_twins_once(quotient: Quotient, self_weight: float) -> Quotient:
    nodes = quotient.shares.size
    shifted = sparse.csr_array(quotient.matrix - self_weight * sparse.eye_array(nodes))
    # Equal rows have equal products with a random vector. The rows themselves then confirm each match.
    keys = (shifted @ np.random.default_rng(0).random(nodes)).round(10)
    _, first_with_key, key_index = np.unique(keys, return_index=True, return_inverse=True)
    twin = first_with_key[key_index]
    differences = sparse.coo_array(shifted - shifted[twin])
    unmatched = differences.row[np.abs(differences.data) > TWIN_TOLERANCE]
    twin[unmatched] = unmatched
    representatives, group = np.unique(twin, return_inverse=True)
    if representatives.size == nodes:
        return quotient
    membership = sparse.csr_array((np.ones(nodes), (np.arange(nodes), group)))
    matrix = sparse.csr_array(quotient.matrix[representatives] @ membership)
    shares = np.asarray(membership.T @ quotient.shares, dtype=np.float64)
    return Quotient(matrix, shares, quotient.removed | {self_weight})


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
