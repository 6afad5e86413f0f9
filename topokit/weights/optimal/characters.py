"""Optimal weights of Abelian Cayley graphs, by a linear program over the characters of their group.

If the edges on a product of cycles are invariant under shifts, then so are some optimal weights: the SLEM is convex, so
the mean over all shifts is at least as good. Such weights, one w_k for each difference g_k of node numbers, have the
eigenvalues

    lambda_chi = 1 - sum_k w_k d_k(chi),   d_k(chi) = 2 (1 - cos angle(chi, g_k))   or, directed,   1 - conj chi(g_k),

and the goal is to minimise |lambda_chi| over all characters except the constant one. The modulus is the maximum over
angles t of Re(exp(-it) lambda_chi), where only t = 0 and pi are needed for real eigenvalues. This gives linear
inequalities, of which few are active. The active ones are found one by one (cutting planes). Their multipliers define
the dual matrix: the sum of the projectors onto the characters, rotated by t.

Boyd, Diaconis, Parrilo and Xiao, "Fastest mixing Markov chain on graphs with symmetries", SIAM Journal on Optimization
20(2), 2009, show the invariance under automorphisms.
"""

from __future__ import annotations

import time
from itertools import product
from typing import Any, NamedTuple

import numpy as np
import scipy  # loads its subpackages on first use, which shortens the start of a command
from numpy.typing import NDArray

from topokit.errors import ConvergenceError
from topokit.matrix import EPS, FloatArray, IntArray
from topokit.spectral.groups import fourier_phases, translation_group_shape
from topokit.spectral.laplacians import without_diagonal
from topokit.weights.optimal.certificate import Certificate, SolverIterate
from topokit.weights.optimal.problem import WeightProblem, infeasible_weights_error

LP_TOLERANCE = 1e-9  # tolerance of HiGHS, and relative tolerance of the spectral gap
MAX_LINEAR_PROGRAMS = 60  # maximum number of linear programs to solve


def find_cayley_group_shape(problem: WeightProblem) -> tuple[int, ...] | None:
    """Return the shape of a product of cyclic groups whose shifts preserve the edges and their bounds, or None."""
    if np.ptp(problem.degrees()):
        return None
    bounds = np.zeros(len(problem.edges)) if problem.upper is None else problem.upper
    _, bound_index = np.unique(bounds, return_inverse=True)
    colours = bound_index.astype(np.float64) + 1  # edges with equal bounds get equal, nonzero weights
    return translation_group_shape(without_diagonal(problem.sparse_laplacian(colours)))


def optimise_cayley_weights(problem: WeightProblem, shape: tuple[int, ...], deadline: float) -> SolverIterate:
    """Compute optimal weights of an Abelian Cayley graph by linear programming. `shape` is that of its group."""
    program = _CayleyLinearProgram(problem, shape)
    # The initial cuts are at the characters with the smallest and the largest d_k, for each k and for their sum.
    sizes = np.column_stack((program.laplacian_eigenvalues.real, program.laplacian_eigenvalues.real.sum(axis=1)))
    extreme_modes = np.union1d(sizes.argmin(axis=0), sizes.argmax(axis=0))
    cuts = list(product(extreme_modes.tolist(), (0.0, np.pi)))
    best_weights = program.initial_weights
    best_gap = float(program.gaps_by_mode(best_weights).min())
    for _ in range(MAX_LINEAR_PROGRAMS):
        mode, angle = map(np.array, zip(*cuts, strict=True))
        solution = program.solve(mode, angle)
        weights = solution.weights
        gaps = program.gaps_by_mode(weights)
        if gaps.min() > best_gap:
            best_weights = weights
            best_gap = float(gaps.min())
        tolerance = LP_TOLERANCE * program.typical_gap
        if solution.gap - best_gap <= tolerance or time.monotonic() > deadline:
            break
        # Add cuts at the characters whose gap is a local minimum and is below the gap of the linear program.
        is_local_minimum = np.r_[gaps[1:] >= gaps[:-1], True] & np.r_[True, gaps[:-1] >= gaps[1:]]
        violated_modes = np.flatnonzero(is_local_minimum & (gaps < solution.gap - tolerance))
        max_new_cuts = max(40, 2 * weights.size)
        violated_modes = violated_modes[np.argsort(gaps[violated_modes], kind="stable")[:max_new_cuts]]
        eigenvalues = 1 - program.laplacian_eigenvalues[violated_modes] @ weights
        angles = np.angle(eigenvalues if problem.directed else eigenvalues.real)
        new_cuts = set(zip(violated_modes.tolist(), angles.tolist(), strict=True)).difference(cuts)
        if not new_cuts:
            break
        cuts += sorted(new_cuts)
    active = solution.multipliers > 0
    certificate = program.certificate(mode[active], angle[active], solution.multipliers[active], solution.price)
    upper = min(1.0, 1 - best_gap + (8 + best_weights.size) * EPS)
    return SolverIterate(best_weights[program.group], upper, certificate.bound(upper), lambda: certificate)


class _LinearProgramSolution(NamedTuple):
    """The optimum under some of the cuts. Its gap is an upper bound on the best spectral gap."""

    weights: FloatArray
    gap: float
    multipliers: FloatArray  # of the cuts; they sum to 1
    price: float  # the multiplier of the sum of a node's weights


class _CayleyLinearProgram:
    """The linear program, with one weight for each difference g of node numbers, or for each pair of g and -g.

    Attributes
    ----------
    group
        The index of the difference of each edge.
    edges_per_node
        The number of edges per node with each difference.
    modes, laplacian_eigenvalues
        One character of each conjugate pair, and d_k(chi) for these characters.
    typical_gap
        A typical spectral gap, by which the inequalities are scaled.
    """

    def __init__(self, problem: WeightProblem, shape: tuple[int, ...]) -> None:
        self.problem = problem
        self.shape = shape
        n = problem.nodes
        sizes = np.array(shape)[:, None]
        u, v = (np.stack(np.unravel_index(ends, shape)) for ends in problem.edges.T)
        ahead, back = (np.ravel_multi_index(tuple(way % sizes), shape) for way in (v - u, u - v))
        differences = ahead if problem.directed else np.minimum(ahead, back)
        classes, first, self.group = np.unique(differences, return_index=True, return_inverse=True)
        self.edges_per_node = np.ones(classes.size)
        if not problem.directed:
            self.edges_per_node[ahead[first] != back[first]] = 2.0  # g and -g lead to different neighbours
        # Entries of W - J are at most its norm, which is at most 1 for zero weights or feasible nonnegative weights.
        max_weights = np.full(classes.size, 1 + 1 / n)
        self.high = max_weights if problem.upper is None else np.minimum(max_weights, problem.upper[first])
        self.low = np.zeros(classes.size) if problem.nonnegative else -max_weights
        if problem.self_weights == "zero" and self.edges_per_node @ self.high < 1:
            raise infeasible_weights_error(problem)
        numbers = np.arange(1, n)
        digits = np.stack(np.unravel_index(numbers, shape))
        conjugates = np.ravel_multi_index(tuple(-digits % sizes), shape)
        self.modes = numbers[numbers <= conjugates]
        half_angles = np.pi * fourier_phases(self.modes, classes, shape)
        sine = np.sin(half_angles)  # 1 - cos is 2 sin^2, without cancellation
        eigenvalues = 2 * sine**2
        if problem.directed:
            eigenvalues = eigenvalues + 2j * sine * np.cos(half_angles)
        self.laplacian_eigenvalues: NDArray[np.complex128] = self.edges_per_node * eigenvalues.astype(np.complex128)
        equal_weights = np.minimum(self.high, 1 / (1 + self.edges_per_node.sum()))
        self.initial_weights = self.project_onto_limits(equal_weights)
        equal_weights_gap = float(self.gaps_by_mode(equal_weights).min())
        self.typical_gap = equal_weights_gap if equal_weights_gap > 0 else 1.0

    def project_onto_limits(self, weights: FloatArray) -> FloatArray:
        """Project weights onto the limits, to undo rounding errors and the tolerance of HiGHS."""
        weights = np.clip(weights, self.low, self.high)
        excess = float(self.edges_per_node @ weights) - 1
        if self.problem.self_weights == "free" or (excess < 0 and self.problem.self_weights == "nonnegative"):
            return weights
        room = weights - self.low if excess > 0 else self.high - weights
        return np.asarray(weights - room * excess / max(float(self.edges_per_node @ room), EPS), dtype=np.float64)

    def gaps_by_mode(self, weights: FloatArray) -> FloatArray:
        """Return 1 - |lambda| for every character, computed so that tiny values stay accurate."""
        one_minus_lambda = self.laplacian_eigenvalues @ weights
        one_minus_square = 2 * one_minus_lambda.real - np.abs(one_minus_lambda) ** 2
        return np.asarray(one_minus_square / (1 + np.sqrt(np.maximum(1 - one_minus_square, 0))), dtype=np.float64)

    def solve(self, mode: IntArray, angle: FloatArray) -> _LinearProgramSolution:
        """Maximise the gap under the given cuts.

        The inequality of a character and an angle is Re(exp(-it) d(chi)) w - gap >= cos t - 1. All are written in units
        of the gap, as HiGHS works to an absolute tolerance.
        """
        a = (self.laplacian_eigenvalues[mode] * np.exp(-1j * angle)[:, None]).real / self.typical_gap
        matrix = np.column_stack((-a, np.ones(mode.size)))
        limits = 2 * np.sin(angle / 2) ** 2 / self.typical_gap
        sums = np.r_[self.edges_per_node, 0.0][None]
        options = {}
        if self.problem.self_weights == "nonnegative":
            matrix = np.vstack((matrix, sums))
            limits = np.r_[limits, 1.0]
        elif self.problem.self_weights == "zero":
            options = {"A_eq": sums, "b_eq": np.ones(1)}
        result: Any = scipy.optimize.linprog(
            np.r_[np.zeros(self.edges_per_node.size), -1.0],
            matrix,
            limits,
            bounds=[*zip(self.low, self.high, strict=True), (None, None)],
            method="highs",
            options={"primal_feasibility_tolerance": LP_TOLERANCE, "dual_feasibility_tolerance": LP_TOLERANCE},
            **options,
        )
        if result.x is None:
            raise ConvergenceError(
                f"the solver HiGHS found no weights for the linear program of the method 'characters' ({mode.size} "
                "Fourier modes); try another method"
            )
        multipliers = np.maximum(-result.ineqlin.marginals[: mode.size], 0)
        sum_marginals = (*result.ineqlin.marginals[mode.size :], *result.eqlin.marginals)  # at most one
        return _LinearProgramSolution(
            weights=self.project_onto_limits(result.x[:-1]),
            gap=self.typical_gap * float(result.x[-1]),
            multipliers=multipliers / multipliers.sum(),
            price=-self.typical_gap * sum(map(float, sum_marginals)),
        )

    def certificate(self, mode: IntArray, angle: FloatArray, multipliers: FloatArray, price: float) -> Certificate:
        """Return the factored dual matrix Y[v, u] = sum over characters of multiplier / n cos(theta (u - v) - t)."""
        n = self.problem.nodes
        theta = 2 * np.pi * fourier_phases(np.arange(n), self.modes[mode], self.shape)
        size = np.sqrt(multipliers / n)
        columns = [size * np.cos(theta), size * np.sin(theta)]
        rotated_columns = [size * np.cos(theta - angle), size * np.sin(theta - angle)]
        if not self.problem.directed:  # the columns differ only in sign, so a certificate file stores them once
            rotated_columns = [np.where(angle > 0, -1.0, 1.0) * column for column in columns]
        left, right = np.hstack(columns), np.hstack(rotated_columns)
        is_nonzero = np.abs(left).max(axis=0, initial=0) > 1e-9 * np.abs(left).max(initial=0)
        return Certificate(self.problem, left[:, is_nonzero], right[:, is_nonzero], np.full(n, price / n))
