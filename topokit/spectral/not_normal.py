"""The SLEM of one matrix that is not normal, with an estimate of its error.

Rounding errors hardly move the eigenvalues of most such matrices, but can move a repeated one far: de Bruijn's matrix
of 1,024 nodes gets the SLEM 0.02 instead of 0. The SLEM is therefore computed a second time, with much larger errors
added to the matrix, and the difference estimates its error. Condition numbers would reject too many matrices, because
those of small repeated eigenvalues are infinite even if these stay far below the SLEM.

If the rows or the columns of W sum to 1, then W - J has the eigenvalues of W, with 0 in place of one eigenvalue 1.

Directed graphs often have repeated eigenvalues, which are removed before floats split them. In line graphs, such as
those of Kautz and de Bruijn, they come from nodes with the same neighbours, which can be merged. Small matrices are
reduced in exact arithmetic, where a polynomial is an array of fractions that starts with the constant term.
"""

from __future__ import annotations

from collections.abc import Iterator
from fractions import Fraction
from math import inf, isqrt, lcm, nan
from typing import Any, NamedTuple
from weakref import WeakKeyDictionary

import numpy as np
from numpy.polynomial.polynomial import polycompanion, polyder, polydiv
from scipy import sparse

from topokit.errors import ConvergenceError
from topokit.graphs.adjacency import as_csr
from topokit.matrix import EPS, FloatArray, MatrixLike, MixingMatrix
from topokit.spectral.intervals import DENSE_LIMIT
from topokit.spectral.near_one import radii_near_one

PERTURBATION_FACTOR = 1000  # the errors that test an eigenvalue are this many times larger than the solver's
MAX_EIGENVALUE_ERROR = 1e-9  # an eigenvalue or a SLEM with a larger estimated error is not reported
MAX_RELATIVE_GAP_ERROR = 2e-4  # a gap is printed with four digits
# Relative to the gap. Larger errors come from long Jordan blocks, which the larger perturbation moves little further.
MAX_TRUSTED_GAP_ERROR = 0.02
NEGLIGIBLE_GAP_ERROR = 1e-12
VANISHED_ERROR = 1e-14  # a consensus error that has shrunk by this factor may consist of rounding errors
MIN_ERROR_BEFORE_VANISHING = 1e-5  # if it was smaller one round earlier, it has only decayed
ARNOLDI_TOLERANCE = 1e-10  # for an eigenvalue of W; that of its p-th power may have p times the relative error
MAX_ARNOLDI_VECTORS = 400  # enough for the cluster of eigenvalues that nodes with equal self weights cause
MIN_ARNOLDI_VECTORS = 120  # that are allowed for any number of nodes
MAX_ARNOLDI_VALUES = 25_000_000  # in all vectors together
ARNOLDI_CHECK_INTERVAL = 20  # vectors between two tests of convergence
FAR_FROM_CONVERGENCE = 100  # a residual that is this many times too large needs several more intervals
MAX_SUM_ERROR = 1e-11  # row or column sums within this distance of 1 count as 1
MIN_POWER = 25  # a lower power of W does not separate the largest eigenvalues of a random graph
MAX_WORK_PER_POWER = 2e7  # limit on the multiplications for applying a power of W to one vector
WORK_PER_ROUND = 10_000  # fixed cost of a round, in multiplications

MAX_NODES = 16  # the roots of longer polynomials are themselves too sensitive to rounding
MAX_DENOMINATOR = 10**6
MAX_SELF_WEIGHTS = 8  # twins are looked for with this many of the most frequent self weights
MAX_MERGING_PASSES = 32  # a pass undoes one of the steps that made an iterated line graph
TWIN_TOLERANCE = 4 * EPS  # weights that differ by less are roundings of the same number


class SlemEstimate(NamedTuple):
    """The spectral radius of W - J, and its estimated error, which is infinite if the solver did not converge."""

    value: float
    error: float
    eigenvalues: np.ndarray[Any, Any] | None = None  # those of W by descending modulus after the 1, if all are accurate
    is_dense: bool = True  # two iterative results may instead differ because both have missed the largest eigenvalue

    @property
    def determines_gap(self) -> bool:
        """Whether 1 - `value` has about four correct digits."""
        return self.error <= max(NEGLIGIBLE_GAP_ERROR, MAX_RELATIVE_GAP_ERROR * abs(1 - self.value))

    @property
    def approximates_gap(self) -> bool:
        """Whether 1 - `value` has any correct digits."""
        if self.determines_gap:
            return True
        return self.is_dense and self.error <= MAX_TRUSTED_GAP_ERROR * abs(1 - self.value)

    @property
    def is_accurate(self) -> bool:
        """Whether `value` may be reported as the SLEM."""
        return self.determines_gap and self.error <= MAX_EIGENVALUE_ERROR

    @property
    def reason(self) -> str:
        """Why the value is not accurate."""
        if self.error == inf:
            return "the matrix is not normal, and the eigensolver did not converge"
        return f"the matrix is not normal, and rounding errors may move its second eigenvalue by {self.error:.1g}"


_ESTIMATE_CACHE: WeakKeyDictionary[MixingMatrix, SlemEstimate] = WeakKeyDictionary()


def estimate_slem(matrix: MatrixLike) -> SlemEstimate:
    """Compute the SLEM of a matrix whose rows or columns sum to 1, and estimate its error.

    Examples
    --------
    >>> estimate = estimate_slem(np.array([[1, 0, 2], [1, 2, 0], [1, 1, 1]]) / 3)
    >>> round(estimate.value, 12), estimate.is_accurate
    (0.333333333333, True)
    """
    if not isinstance(matrix, MixingMatrix):
        return _compute_estimate(as_csr(matrix))
    if matrix not in _ESTIMATE_CACHE:
        _ESTIMATE_CACHE[matrix] = _compute_estimate(as_csr(matrix))
    return _ESTIMATE_CACHE[matrix]


def _compute_estimate(W: sparse.csr_array) -> SlemEstimate:
    nodes = W.shape[0]
    max_power = max(1, int(MAX_WORK_PER_POWER / (W.nnz + WORK_PER_ROUND)))
    errors = _simulate_errors(W, min(nodes, MIN_POWER + 4 * max_power))
    if errors[-1] <= VANISHED_ERROR and errors[-2] >= MIN_ERROR_BEFORE_VANISHING:
        return SlemEstimate(0.0, 0.0, np.append(1.0, np.zeros(nodes - 1)))  # a power of W - J is zero
    best = SlemEstimate(nan, inf)
    for estimate in _estimates(W, errors, max_power):
        if estimate.is_accurate:
            return estimate
        if estimate.error < best.error:
            best = estimate
    return best


def _estimates(W: sparse.csr_array, errors: list[float], max_power: int) -> Iterator[SlemEstimate]:
    """Yield the estimate of each method that applies. `errors` are those of `_simulate_errors`."""
    nodes = W.shape[0]
    if nodes <= DENSE_LIMIT:
        yield _estimate_densely(W.toarray() - 1 / nodes)
    smaller_matrix = without_repeated_eigenvalues(W)
    if smaller_matrix is not None:
        yield _estimate_densely(smaller_matrix)._replace(eigenvalues=None)
    for matrix in (W, as_csr(W.T)):  # twins have the same senders, or the same receivers
        quotient = merge_twins(matrix)
        if quotient.removed and quotient.shares.size <= DENSE_LIMIT:
            known_radius = max(map(abs, quotient.removed))
            estimate = _estimate_densely(quotient.matrix.toarray() - quotient.shares, known_radius)
            yield estimate._replace(eigenvalues=None)
    if nodes > DENSE_LIMIT:
        is_slow = errors[-1] > VANISHED_ERROR
        if is_slow and _has_unit_sums(W):
            radii = radii_near_one(W, _sparse_noise(nodes, np.random.default_rng(0)))
            if radii is not None:
                radius, perturbed = radii
                yield SlemEstimate(radius, abs(radius - perturbed), is_dense=False)
        rounds = len(errors) - 1
        # The slower the matrix, the closer its largest eigenvalues are, and the higher the power that separates them.
        power = min(max(MIN_POWER, 8 * isqrt(rounds)), max_power)
        yield _estimate_iteratively(W, power, rough_slem=max(errors[-1], EPS) ** (1 / rounds))


def _simulate_errors(W: sparse.csr_array, max_rounds: int) -> list[float]:
    """Apply W - J to a random unit vector until it vanishes or diverges. Return its norms, starting with 1."""
    x = np.random.default_rng(0).standard_normal(W.shape[0])
    x /= np.linalg.norm(x)
    errors = [1.0]
    while len(errors) <= max_rounds and VANISHED_ERROR < errors[-1] < 1 / VANISHED_ERROR:
        x = W @ x - x.mean()
        errors.append(float(np.linalg.norm(x)))
    return errors


def _estimate_densely(matrix: FloatArray, known_radius: float = 0.0) -> SlemEstimate:
    """Estimate the SLEM from all eigenvalues of `matrix`, which are those of W - J, apart from known ones."""
    noise_size = PERTURBATION_FACTOR * EPS * np.linalg.norm(matrix) / len(matrix)
    noise = np.random.default_rng(0).normal(0, noise_size, matrix.shape)
    values = np.linalg.eigvals(matrix)
    perturbed = np.linalg.eigvals(matrix.T + noise)
    radius = float(np.abs(values).max(initial=known_radius))
    error = abs(radius - float(np.abs(perturbed).max(initial=known_radius)))
    if not SlemEstimate(radius, error).is_accurate:
        # In a Jordan block of k rows, an eigenvalue moves by the k-th root of the noise. So the two radii can be close
        # by chance, and it takes much more noise to move the radius as far again as rounding already has.
        with_more_noise = np.linalg.eigvals(matrix + PERTURBATION_FACTOR * noise)
        shift = abs(radius - float(np.abs(with_more_noise).max(initial=known_radius)))
        error = max(error, shift)
    distances = np.abs(values[:, None] - perturbed)
    if max(distances.min(axis=0).max(), distances.min(axis=1).max()) > MAX_EIGENVALUE_ERROR:
        return SlemEstimate(radius, error)
    descending = values[np.argsort(-np.abs(values), kind="stable")]
    return SlemEstimate(radius, error, np.append(1.0, descending[:-1]))


def _estimate_iteratively(W: sparse.csr_array, power: int, rough_slem: float) -> SlemEstimate:
    """Estimate the SLEM from the largest eigenvalues of a power of W - J, without forming that matrix."""
    nodes = W.shape[0]
    rng = np.random.default_rng(0)
    noise = _sparse_noise(nodes, rng)
    try:
        radius, left_vector = _radius_by_arnoldi(W, power, rough_slem, rng.standard_normal(nodes))
        # From this start, the transpose need not separate the largest eigenvalues again, which takes most of the time.
        perturbed, _ = _radius_by_arnoldi(as_csr(W.T + noise), power + 1, rough_slem, left_vector)
    except ConvergenceError:
        return SlemEstimate(nan, inf)
    return SlemEstimate(radius, abs(radius - perturbed), is_dense=False)


def _sparse_noise(nodes: int, rng: np.random.Generator) -> sparse.csr_array:
    """Return the errors that test an eigenvalue. With one entry in each row, the matrix stays sparse."""
    positions = np.arange(nodes), rng.permutation(nodes)
    return sparse.csr_array((rng.normal(0, PERTURBATION_FACTOR * EPS, nodes), positions), shape=(nodes, nodes))


def _has_unit_sums(W: sparse.csr_array) -> bool:
    """Return whether all rows or all columns sum to 1."""
    return any(np.abs(W.sum(axis=axis) - 1).max() <= MAX_SUM_ERROR for axis in (0, 1))


def _radius_by_arnoldi(W: sparse.csr_array, power: int, scale: float, start: FloatArray) -> tuple[float, FloatArray]:
    """Return the spectral radius of W - J, which is roughly `scale`, by Arnoldi's method on a power of that matrix.

    Unlike ARPACK, this never restarts. In a cluster of eigenvalues, restarts double the number of products.

    The second result is a rough left eigenvector. It is orthogonal to the right eigenvectors that were found for the
    other eigenvalues.
    """
    nodes = len(start)
    # With rows in the order of their lengths, the processor predicts where each ends. That can halve a product's time.
    order = np.argsort(np.diff(W.indptr), kind="stable")
    scaled = W[order][:, order] / scale  # the scale keeps the power from underflowing or overflowing
    max_vectors = int(np.clip(MAX_ARNOLDI_VALUES // nodes, MIN_ARNOLDI_VECTORS, MAX_ARNOLDI_VECTORS))
    centring_interval = _rounds_between_centrings(W, scale)
    next_check = ARNOLDI_CHECK_INTERVAL
    basis = np.empty((max_vectors + 1, nodes))
    hessenberg = np.zeros((max_vectors + 1, max_vectors))
    basis[0] = start[order] / np.linalg.norm(start)
    for size in range(1, max_vectors + 1):
        x = basis[size - 1]
        for t in range(power):
            if t % centring_interval:
                x = scaled @ x
            else:
                x = scaled @ x - x.sum() / (nodes * scale)
        for _ in range(2):  # a second pass restores the orthogonality that rounding has cost
            coefficients = basis[:size] @ x
            x -= coefficients @ basis[:size]
            hessenberg[:size, size - 1] += coefficients
        remainder = np.linalg.norm(x)
        if not np.isfinite(remainder):
            break
        is_exhausted = remainder <= EPS * np.abs(hessenberg).max()
        if is_exhausted or size in (next_check, max_vectors):
            values, vectors = np.linalg.eig(hessenberg[:size, :size])
            largest = np.abs(values).argmax()
            # An isolated eigenvalue converges long before a cluster of slightly larger ones does. So no value may
            # exceed the largest one if its residual is added.
            residuals = remainder * np.abs(vectors[-1])
            excess = (np.abs(values) + residuals).max() - abs(values[largest])
            tolerance = ARNOLDI_TOLERANCE * power * abs(values[largest])
            if is_exhausted or excess <= tolerance:
                left_vector = np.empty(nodes)
                left_vector[order] = _left_eigenvector(hessenberg[:size, :size], values[largest]) @ basis[:size]
                return float(scale * abs(values[largest]) ** (1 / power)), left_vector
            is_far = excess > FAR_FROM_CONVERGENCE * tolerance
            next_check += ARNOLDI_CHECK_INTERVAL * (1 + size // 100 if is_far else 1)  # a check costs size**3
        hessenberg[size, size - 1] = remainder
        basis[size] = x / remainder
    raise ConvergenceError(f"the eigensolver did not converge on {nodes:,} nodes")


def _rounds_between_centrings(W: sparse.csr_array, slem: float) -> int:
    """Return how often a power of W - J must subtract the mean. The other rounds only multiply by W.

    If the rows or the columns sum to 1, then W^(k-1) (W - J) has the eigenvalues of (W - J)^k. The mean does not shrink
    with the error, so it is subtracted before it can hide the error's digits.
    """
    if not _has_unit_sums(W) or slem >= 1:
        return 1
    return max(1, int(0.5 / (1 - slem)))


def _left_eigenvector(matrix: FloatArray, eigenvalue: complex) -> FloatArray:
    """Return the real part of the left eigenvector of an eigenvalue. For a complex one, it also has the conjugate's."""
    values, vectors = np.linalg.eig(matrix.T)
    return np.asarray(vectors[:, np.abs(values - eigenvalue).argmin()].real, dtype=np.float64)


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
