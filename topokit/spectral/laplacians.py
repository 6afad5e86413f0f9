"""The ends of a graph's Laplacian spectrum: algebraic connectivity and largest eigenvalue, with bounds.

On graphs that mix well, Lanczos converges within a few hundred matrix-vector products. On other graphs, such as paths
and grids, small separators make a triangular factorisation cheap, and the largest eigenvalue of the inverse is found in
about ten steps. Two more factorisations then prove the bounds.

An eigensolver finds some eigenvalue and cannot tell whether it missed one. The pivots of A - s I can: by Sylvester's
law of inertia, their signs count the eigenvalues below s.
"""

from __future__ import annotations

import time
from dataclasses import dataclass
from typing import Any

import networkx as nx
import numpy as np
from scipy import sparse
from scipy.sparse.csgraph import connected_components, reverse_cuthill_mckee
from scipy.sparse.linalg import splu

from topokit.errors import ConvergenceError, InputError
from topokit.graphs.adjacency import GraphLike, as_csr, find_one_way_edge, largest_row_sum, sparsity_pattern
from topokit.matrix import EPS, FloatArray
from topokit.spectral.groups import laplacian_fourier_eigenvalues, translation_group_shape
from topokit.spectral.intervals import DENSE_LIMIT, MAX_GAP_UNCERTAINTY, Interval
from topokit.spectral.lanczos import (
    ExtremeEigenvalues,
    LanczosSettings,
    MatVec,
    WidthCheck,
    lanczos,
    smallest_eigenvector,
)
from topokit.text.frames import refuse_schedule

MAX_BANDWIDTH_RATIO = 4.0  # a matrix is factorised if its bandwidth is at most this many times that of a square grid
MAX_NODES_FOR_PROOF = 250_000  # bounds are proved up to this many nodes; factorising a grid of this size takes seconds
# Relative distance from mu_2 at which rounding errors no longer affect the signs of the pivots.
PIVOT_SAFETY_MARGIN = 1e-6
EIGENVECTOR_TOLERANCE = 0.05  # the residual of a rough eigenvector, relative to its eigenvalue
MAX_INVERSE_STEPS = 40  # the largest eigenvalues of the inverse are far apart, so far fewer usually suffice
MAX_EIGENVECTOR_WORK = 3e8  # multiplications


@dataclass(frozen=True)
class LaplacianBounds:
    """Bounds on both ends of a Laplacian's spectrum.

    Attributes
    ----------
    fiedler, largest
        Bounds on mu_2 and on mu_n.
    failure
        Probability that a bound is wrong, over the random start vector of an iteration; 0 if all bounds are proved.
    """

    fiedler: Interval
    largest: Interval
    failure: float
    method: str

    @property
    def is_iterative(self) -> bool:
        """Whether the bounds come from an iteration, which its time limit may have stopped."""
        return self.method in ("Lanczos", "inertia")

    @property
    def estimates(self) -> tuple[float, float]:
        """The best guesses of mu_2 and mu_n, however wide the bounds are."""
        # Rayleigh quotients bound mu_2 from above and mu_n from below, and are more accurate than the opposite bounds.
        if self.is_iterative:
            return self.fiedler.upper, max(self.largest.lower, self.fiedler.upper)
        low, high = ((end.lower + end.upper) / 2 for end in (self.fiedler, self.largest))
        return max(low, 0.0), max(high, low)


def laplacian_bounds(graph: GraphLike) -> LaplacianBounds:
    """Bound the second smallest and the largest eigenvalue of the unweighted graph Laplacian.

    The defaults of `spectrum` apply, except that the tolerance is relative to each eigenvalue.

    Parameters
    ----------
    graph : networkx.Graph or sparse array, shape (n, n)
        An undirected graph with at least 2 nodes, or its adjacency matrix. Edge attributes, matrix values and
        self-loops are ignored.

    Examples
    --------
    >>> found = laplacian_bounds(nx.path_graph(5000))
    >>> found.method, found.failure, f"{found.fiedler.upper:.6g}"
    ('inertia', 0.0, '3.94784e-07')
    """
    return _bound_laplacian_spectrum(_unweighted_adjacency(graph), LanczosSettings(), narrow_both_ends=True)


def fiedler_value(graph: GraphLike) -> float:
    """Algebraic connectivity mu_2 of the unweighted graph, 0 if it is disconnected; see `laplacian_bounds`.

    If the solver's time limit leaves it uncertain by more than a tenth, this raises `ConvergenceError`.

    Examples
    --------
    >>> round(fiedler_value(nx.cycle_graph(4)), 12)
    2.0
    """
    bounds = laplacian_bounds(graph)
    if bounds.is_iterative:
        _require_certain("the Fiedler value", bounds.fiedler)
    return bounds.estimates[0]


def _require_certain(subject: str, bounds: Interval) -> None:
    if bounds.width > MAX_GAP_UNCERTAINTY * bounds.lower:
        raise ConvergenceError(f"only bounds are known: {subject} is from {bounds.lower:.4g} to {bounds.upper:.4g}")


def bound_algebraic_connectivity(
    weights: sparse.csr_array, settings: LanczosSettings, max_relative_width: float, floor: float = 0.0
) -> Interval:
    """Return an interval for the algebraic connectivity mu_2 of a weighted graph.

    The upper end is a Rayleigh quotient, and is the best estimate. Raises `ConvergenceError` if the interval is wider
    than both ``max_relative_width * mu_2`` and `floor`.
    """
    fiedler = _bound_laplacian_spectrum(without_diagonal(weights), settings, narrow_both_ends=False).fiedler
    if fiedler.width > max(max_relative_width * fiedler.upper, floor):
        raise ConvergenceError(
            f"the algebraic connectivity of {weights.shape[0]} nodes is only known to be from "
            f"{max(fiedler.lower, 0):.9g} to {fiedler.upper:.9g} after {settings.max_seconds:g} seconds"
        )
    return fiedler


def without_diagonal(matrix: sparse.csr_array) -> sparse.csr_array:
    """Return the matrix with its diagonal set to 0.

    For a symmetric mixing matrix W, the result is the weighted graph whose Laplacian is I - W.
    """
    return as_csr(matrix - sparse.diags_array(matrix.diagonal()))


def laplacian_of(weights: sparse.csr_array) -> sparse.csr_array:
    """Return the Laplacian of a weighted graph."""
    return as_csr(sparse.diags_array(weights @ np.ones(weights.shape[0])) - weights)


def _unweighted_adjacency(graph: GraphLike) -> sparse.csr_array:
    """Return the adjacency matrix of ones, without loops."""
    if isinstance(graph, nx.Graph):
        if graph.is_directed():
            raise InputError("the Laplacian is defined for undirected graphs, but this one is directed")
        is_empty = len(graph) == 0  # networkx refuses to convert such a graph
        graph = sparse.csr_array((0, 0)) if is_empty else nx.to_scipy_sparse_array(graph, weight=None)
    refuse_schedule(graph, "a graph or its adjacency matrix")
    entries: Any = graph
    pattern = sparsity_pattern(sparse.coo_array(entries))
    if pattern.shape[0] < 2:
        raise InputError(f"the Laplacian needs a graph of at least 2 nodes, got {pattern.shape[0]}")
    if find_one_way_edge(pattern) is not None:
        raise InputError("the Laplacian is defined for undirected graphs, but this adjacency matrix is not symmetric")
    return without_diagonal(as_csr(pattern))


def _bound_laplacian_spectrum(
    weights: sparse.csr_array, settings: LanczosSettings, *, narrow_both_ends: bool
) -> LaplacianBounds:
    """Bound the smallest nontrivial and the largest eigenvalue of a weighted Laplacian.

    If `narrow_both_ends` is False, only the bounds on the smaller eigenvalue must meet the tolerance.
    """
    nodes = weights.shape[0]
    shape = translation_group_shape(weights)
    if shape is not None:
        values = np.sort(laplacian_fourier_eigenvalues(weights, shape)[1:])
        method = "Fourier"
        error = 0.0
    elif nodes <= DENSE_LIMIT:
        values = np.linalg.eigvalsh(laplacian_of(weights).toarray())[1:]
        method = "dense"
        error = nodes * EPS * max(float(values[-1]), 1.0)
    else:
        rounding_error = 128 * EPS * largest_row_sum(weights)

        def too_wide(low: Interval, high: Interval, tolerance: float) -> bool:
            required_ends = (low, high) if narrow_both_ends else (low,)
            return any(end.width > max(tolerance * end.lower, rounding_error) for end in required_ends)

        extremes = lanczos_on_laplacian(weights, too_wide, settings)
        if extremes.proved:
            return LaplacianBounds(extremes.low, extremes.high, 0.0, "inertia")
        return LaplacianBounds(extremes.low, extremes.high, settings.failure, "Lanczos")
    low, high = (Interval(end * (1 - 8 * EPS) - error, end * (1 + 8 * EPS) + error) for end in values[[0, -1]].tolist())
    return LaplacianBounds(low, high, 0.0, method)


def lanczos_on_laplacian(
    weights: sparse.csr_array, too_wide: WidthCheck, settings: LanczosSettings
) -> ExtremeEigenvalues:
    """Bound the smallest and the largest nontrivial eigenvalue of a weighted Laplacian by Lanczos."""
    deadline = time.perf_counter() + settings.max_seconds
    L = laplacian_of(weights)
    nodes = weights.shape[0]
    radius = abs(weights) @ np.ones(nodes)
    degree = L.diagonal()
    nonnegative = bool((weights.data >= 0).all())
    lowest = 0.0 if nonnegative else float((degree - radius).min())
    gershgorin = Interval(lowest, float((degree + radius).max()))
    known_fiedler = None
    if nonnegative and connected_components(weights, directed=False)[0] > 1:
        known_fiedler = Interval(0.0, 0.0)
    elif nonnegative and has_small_separators(L):
        known_fiedler = _bound_fiedler_by_inverse(L, gershgorin.upper, settings)
    # Further steps cannot narrow bounds that are already known, so their width must not keep the iteration running.
    fiedler_point = None
    if known_fiedler is not None:
        fiedler_point = Interval(known_fiedler.upper, known_fiedler.upper)
    # Move the constant vector's eigenvalue from 0 to the mean of the other eigenvalues, so that it is not extreme.
    mean = float(degree.sum()) / max(1, nodes - 1)
    extremes = lanczos(
        lambda x: L @ x + mean * x.mean(),
        nodes,
        gershgorin,
        lambda low, high, tolerance: too_wide(fiedler_point or low, high, tolerance),
        L.nnz + 8 * nodes,
        settings._replace(max_seconds=deadline - time.perf_counter()),
    )
    if known_fiedler is None:
        return extremes
    extremes = extremes._replace(low=known_fiedler)
    if known_fiedler.lower > 0 and nodes <= MAX_NODES_FOR_PROOF and time.perf_counter() < deadline:
        return _prove_bounds_by_inertia(L, extremes, too_wide, settings.tolerance)
    return extremes


def _prove_bounds_by_inertia(
    L: sparse.csr_array, extremes: ExtremeEigenvalues, too_wide: WidthCheck, tolerance: float
) -> ExtremeEigenvalues:
    """Prove the two bounds that depend on the random start vector, unless rounding errors make them too wide."""
    floor = prove_eigenvalue_floor(-L, -extremes.high.upper * (1 + 16 * EPS))
    if floor is None:
        return extremes
    high = Interval(extremes.high.lower, -floor)
    for margin in (min(PIVOT_SAFETY_MARGIN, tolerance / 10), tolerance / 2):
        # The exception is the eigenvalue 0 of the constant vector.
        floor = prove_eigenvalue_floor(L, min(extremes.low.lower, extremes.low.upper * (1 - margin)), exceptions=1)
        if floor is None:
            continue
        low = Interval(floor, extremes.low.upper)
        if not too_wide(low, high, tolerance):
            return ExtremeEigenvalues(low, high, extremes.steps, proved=True)
    return extremes


def has_small_separators(L: sparse.csr_array) -> bool:
    """Return whether a factorisation will have little fill-in: for trees, rings, and matrices of small bandwidth."""
    nodes = L.shape[0]
    if L.nnz < 3.02 * nodes:
        return True
    position = np.argsort(reverse_cuthill_mckee(L, symmetric_mode=True))
    bandwidth = np.abs(np.repeat(position, np.diff(L.indptr)) - position[L.indices]).max()
    return bool(bandwidth <= MAX_BANDWIDTH_RATIO * np.sqrt(nodes))


def _factorized_inverse(L: sparse.csr_array) -> tuple[MatVec, int] | None:
    """Return the product with a Laplacian's pseudoinverse and its multiplications, or None if factorising fails."""
    # Rows sum to 0, so row and column 0 are redundant. Without them, the matrix is positive definite.
    factors = try_sparse_lu(L[1:, 1:])
    if factors is None:
        return None

    def solve(b: FloatArray) -> FloatArray:
        x = np.append(0.0, factors.solve(b[1:] - b.mean()))
        return np.asarray(x - x.mean(), dtype=np.float64)

    return solve, 8 * factors.L.nnz


def rough_fiedler_vector(L: sparse.csr_array, tolerance: float = EIGENVECTOR_TOLERANCE) -> FloatArray | None:
    """Return roughly the eigenvector of mu_2 of a connected graph's Laplacian, or None if that takes too long."""
    nodes = L.shape[0]
    inverse = None
    if nodes <= MAX_NODES_FOR_PROOF and has_small_separators(L):
        inverse = _factorized_inverse(L)
    if inverse is not None:
        solve, _ = inverse
        return smallest_eigenvector(lambda x: -solve(x), nodes, tolerance, MAX_INVERSE_STEPS)
    max_steps = int(MAX_EIGENVECTOR_WORK / (L.nnz + 8 * nodes))
    shift = L.diagonal().mean()  # moves the eigenvalue 0 of the constant vector to the middle of the spectrum
    return smallest_eigenvector(lambda x: L @ x + shift * x.mean(), nodes, tolerance, max_steps)


def _bound_fiedler_by_inverse(L: sparse.csr_array, largest: float, settings: LanczosSettings) -> Interval | None:
    """Bound mu_2 by Lanczos on the inverse Laplacian. Return None if the factorisation fails."""
    factorized = _factorized_inverse(L)
    if factorized is None:
        return None
    solve, work = factorized

    def too_wide(_: Interval, high: Interval, tolerance: float) -> bool:
        return high.width > tolerance * high.lower

    spectrum_range = Interval(0.0, 1 / (EPS * largest))  # eigenvalues of L below its rounding error count as 0
    inverse = lanczos(solve, L.shape[0], spectrum_range, too_wide, work, settings).high
    error = 4 * EPS * largest
    return Interval(max(0.0, 1 / inverse.upper - error), 1 / max(inverse.lower, 1e-300) + error)


def try_sparse_lu(matrix: sparse.csr_array) -> Any:
    """Return the sparse LU factorisation of a symmetric matrix with diagonal pivoting, or None if it fails."""
    options = {"SymmetricMode": True, "Equil": False}
    try:
        return splu(sparse.csc_array(matrix), permc_spec="MMD_AT_PLUS_A", diag_pivot_thresh=0.0, options=options)
    except (RuntimeError, MemoryError):  # the matrix is singular, or its factors do not fit into memory
        return None


def prove_eigenvalue_floor(matrix: sparse.csr_array, point: float, exceptions: int = 0) -> float | None:
    """Try to prove that a symmetric matrix has at most `exceptions` eigenvalues below `point`.

    Return the proved threshold, which is `point` minus an allowance for rounding errors, or None if the proof fails.

    The computed factors satisfy A - s I = L U + E with |E| <= g |L| |U|, where g is about the unit roundoff times the
    number of entries in a row of L [1]_. With D the diagonal of U and F = U - D L^T, the matrix L D L^T has the inertia
    of D. It differs from A - s I by at most the largest row sum of g |L| |U| + |L| |F|, and so do the eigenvalues.

    .. [1] N. J. Higham, "Accuracy and Stability of Numerical Algorithms", 2nd edition, theorem 9.3, 2002.

    Examples
    --------
    >>> matrix = sparse.csr_array(np.diag([1.0, 2.0, 3.0]))
    >>> round(prove_eigenvalue_floor(matrix, 1.5, exceptions=1), 9), prove_eigenvalue_floor(matrix, 2.5, exceptions=1)
    (1.5, None)
    """
    factors = try_sparse_lu(matrix - point * sparse.eye_array(matrix.shape[0], format="csr"))
    if factors is None or not np.array_equal(factors.perm_r, factors.perm_c):
        return None
    L = sparse.csr_array(factors.L)
    U = sparse.csr_array(factors.U)
    pivots = U.diagonal()
    if not np.isfinite(U.data).all() or (pivots <= 0).sum() > exceptions:
        return None
    max_terms = int(np.diff(L.indptr).max()) + 2  # of the longest inner product
    asymmetry = abs(U - sparse.diags_array(pivots) @ L.T)
    factorisation_errors = abs(L) @ (asymmetry.sum(axis=1) + max_terms * EPS * abs(U).sum(axis=1))
    # The entries were rounded twice: when the matrix was formed, and when the point was subtracted.
    entry_error = 2 * EPS * (largest_row_sum(matrix) + abs(point))
    return point - float(factorisation_errors.max()) - entry_error
