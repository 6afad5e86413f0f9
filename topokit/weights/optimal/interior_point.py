"""Optimal weights of graphs with up to a few thousand edges, to ten digits, by a primal-dual interior-point method.

The spectral gap of an undirected graph is the largest g with L - g (I - J) and (2 - g) (I - J) - L positive
semidefinite, for L = I - W. For a directed graph, ||W - J||_2 is minimised. The self weights make the rows of W sum to
1. The columns sum to 1 if the edge weights form a circulation, so the method searches only among circulations.
"""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial
from typing import Any

import numpy as np
import scipy  # loads its subpackages on first use, which shortens the start of a command
from scipy import linalg, sparse
from scipy.sparse.csgraph import breadth_first_tree

from topokit.errors import GraphError
from topokit.matrix import BoolArray, FloatArray
from topokit.weights.directed import balanced_weights
from topokit.weights.optimal.affine import LaplacianProgram, SpectralNormProgram
from topokit.weights.optimal.central_path import LinearConstraints, PrimalDualPoint, TrialSteps, follow_central_path
from topokit.weights.optimal.certificate import Certificate, SolverIterate, dual_bound, factorise_dual_matrix
from topokit.weights.optimal.problem import WeightProblem, infeasible_weights_error

INITIAL_BOUND_MARGIN = 0.1  # relative margin between the initial weights and their bounds
LP_TOLERANCE = 1e-10  # tolerance of the linear programs; a smaller slack counts as 0
MAX_CENTRING_STEPS = 50
CENTRING_TOLERANCE = 1e-8  # of a step, relative to the weights' distances from their bounds
# The solver for directed graphs factorises dense matrices of these sizes.
MAX_DIRECTED_NODES = 1000
MAX_DIRECTED_EDGES = 5000


def interior_point_iterates(problem: WeightProblem, *, exact_steps: bool = False) -> Iterator[SolverIterate]:
    """Yield strictly feasible iterates that converge to the optimum. Each holds the best weights and bound so far.

    With `exact_steps`, and on directed graphs, the step lengths and the SLEM come from eigenvalues, which is slower.
    """
    best: SolverIterate | None = None
    iterates = _directed_iterates(problem) if problem.directed else _undirected_iterates(problem, exact_steps)
    for iterate in iterates:
        best = iterate.best_of_both(best)
        yield best


def _linear_constraints(problem: WeightProblem, fixed: BoolArray) -> LinearConstraints:
    """Return the linear constraints of a problem, without the bounds of the `fixed` edges."""
    num_limited_sums = problem.nodes if problem.self_weights == "nonnegative" else 0
    sums = problem.sums[:num_limited_sums]
    low = 0.0 if problem.nonnegative else -np.inf
    high = np.inf if problem.upper is None else problem.upper
    return LinearConstraints(np.where(fixed, -np.inf, low), np.where(fixed, np.inf, high), sums, np.ones(sums.shape[0]))


def _undirected_iterates(problem: WeightProblem, exact_steps: bool) -> Iterator[SolverIterate]:
    start, fixed = strictly_feasible_weights(problem)
    program = LaplacianProgram(problem, _linear_constraints(problem, fixed), both_ends=True)
    margin = 0.0
    if problem.self_weights == "zero":
        program.basis = linalg.null_space(np.vstack((problem.sums.toarray(), np.eye(fixed.size)[fixed])))
        start = _analytic_centre(problem, start, fixed, program.basis)
        margin = 0.1  # initial weights without self weights may not mix at all, so start well above their SLEM
    rule = None if exact_steps else TrialSteps()
    upper = problem.dense_slem(start)
    for steps, point in enumerate(follow_central_path(program, start, upper - 1 + margin, rule=rule)):
        if steps:
            upper = problem.dense_slem(point.x) if exact_steps else 1 + point.s  # the Cholesky factors prove the latter
        yield _iterate_from_point(problem, program, point, upper)


def _analytic_centre(problem: WeightProblem, start: FloatArray, fixed: BoolArray, basis: FloatArray) -> FloatArray:
    """Maximise the product of the weights' distances from their bounds, by damped Newton steps along `basis`.

    This point is unique, so edges that are alike by symmetry have equal weights there. A linear program's solution
    need not have them, and the solver would keep a part of the difference.
    """
    if not basis.size:
        return start
    free = ~fixed
    low, high = problem.box(1.0)
    weights = start.copy()
    for _ in range(MAX_CENTRING_STEPS):
        below = (weights - low)[free]
        above = (high - weights)[free]
        scale = 1 / np.hypot(1 / below, 1 / above)  # in these units, the Hessian is the identity
        gradient = scale * (1 / below - 1 / above)
        normals = sparse.diags_array(scale) @ problem.sums[:, free].T
        multipliers = sparse.linalg.lsmr(normals, gradient, atol=1e-14, btol=1e-14, maxiter=10 * problem.nodes)[0]
        step = scale * (gradient - normals @ multipliers)
        step = basis[free] @ (step @ basis[free])  # keeps the nodes' sums even if the multipliers are inexact
        length = np.abs(step / scale).max()
        weights[free] += step / (1 + length)
        if length < CENTRING_TOLERANCE:
            break
    return weights


def _iterate_from_point(
    problem: WeightProblem, program: LaplacianProgram, point: PrimalDualPoint, upper: float
) -> SolverIterate:
    """Convert a point of the central path, whose SLEM is at most `upper`, to a `SolverIterate` with the dual bound."""
    adjoint = program.apply_adjoint(point.duals)
    scale = 1 / adjoint[0]
    positive, negative = (Y.trace() - Y.sum() / len(Y) for Y in point.duals)
    edge_gains = scale * adjoint[1:]
    prices = np.zeros(problem.nodes)
    if problem.self_weights == "nonnegative":
        prices = program.limits.sum_multipliers(point.multipliers) * scale
    elif problem.self_weights == "zero":  # a linear program gives the best multipliers for this Y
        solution: Any = _solve_lp_without_self_weights(problem, -edge_gains, *problem.box(upper))
        prices = -solution.eqlin.marginals
    lower = dual_bound(problem, float(positive - negative) * scale, edge_gains, prices, upper)

    dual = scale * (point.duals[0] - point.duals[1])
    certificate = partial(factorise_dual_matrix, problem, dual, prices, upper)
    return SolverIterate(point.x, upper, lower, certificate, point.precondition)


def strictly_feasible_weights(problem: WeightProblem) -> tuple[FloatArray, BoolArray]:
    """Return strictly feasible weights, and a mask of the edges whose weight the constraints force to a bound."""
    fixed = np.zeros(len(problem.edges), dtype=np.bool_)
    if problem.self_weights != "zero":
        metropolis = problem.metropolis_weights()
        upper = np.inf if problem.upper is None else problem.upper
        if problem.nonnegative:
            max_weights = (1 - INITIAL_BOUND_MARGIN) * upper
        else:  # the bound may be 0, where a margin in proportion to it would vanish
            max_weights = upper - INITIAL_BOUND_MARGIN * metropolis
        return np.asarray(np.minimum(metropolis, max_weights), dtype=np.float64), fixed
    low, high = problem.box(1.0)
    while True:
        # Maximise t with low + t <= x <= high - t. If t is 0, the multipliers show which bounds are always active.
        rows = sparse.eye_array(fixed.size, format="csr")[~fixed]
        room = sparse.vstack((-rows, rows))
        solution: Any = _solve_lp_without_self_weights(
            problem,
            np.append(np.zeros(fixed.size), -1.0),
            np.append(low, 0.0),
            np.append(high, 1.0),
            A_ub=sparse.hstack((room, sparse.csr_array(np.ones((room.shape[0], 1))))),
            b_ub=np.concatenate((-low[~fixed], high[~fixed])),
        )
        if solution.status != 0:
            raise infeasible_weights_error(problem)
        if fixed.all() or solution.x[-1] > LP_TOLERANCE:
            return np.asarray(solution.x[:-1], dtype=np.float64), fixed
        fixed[~fixed] = (solution.ineqlin.marginals.reshape(2, -1) < -LP_TOLERANCE).any(axis=0)


def _solve_lp_without_self_weights(
    problem: WeightProblem, cost: FloatArray, low: FloatArray, high: FloatArray, **linprog_options: Any
) -> Any:
    """Solve a linear program over weights that sum to 1 at every node. `cost` may have further variables at its end."""
    linprog_options["A_eq"] = sparse.hstack(
        (problem.sums, sparse.csr_array((problem.nodes, cost.size - len(problem.edges))))
    )
    linprog_options["options"] = {
        "primal_feasibility_tolerance": LP_TOLERANCE,
        "dual_feasibility_tolerance": LP_TOLERANCE,
    }
    solve: Any = scipy.optimize.linprog
    return solve(cost, b_eq=np.ones(problem.nodes), bounds=np.column_stack((low, high)), **linprog_options)


def check_directed_problem(problem: WeightProblem) -> None:
    """Raise `GraphError` for a directed problem that the method cannot solve."""
    is_too_large = problem.nodes > MAX_DIRECTED_NODES or len(problem.edges) > MAX_DIRECTED_EDGES
    has_zero_bound = problem.upper is not None and not problem.upper.all()
    if problem.directed and (is_too_large or has_zero_bound or problem.self_weights == "zero"):
        raise GraphError(
            "optimal weights of a directed graph that is not circulant need self-loops, bounds above 0, and at most "
            f"{MAX_DIRECTED_NODES} nodes and {MAX_DIRECTED_EDGES} edges; 'balanced' weights work on any strongly "
            "connected graph"
        )


def initial_directed_weights(problem: WeightProblem) -> FloatArray:
    """Return balanced weights, scaled to lie below their bounds."""
    u, v = problem.edges.T
    graph = sparse.csr_array((np.ones(u.size), (u, v)), shape=(problem.nodes, problem.nodes))
    weights: FloatArray = balanced_weights(graph).to_dense()[v, u]
    if problem.upper is not None:
        weights *= min(1.0, 0.9 * (problem.upper / weights).min())
    return weights


def _directed_iterates(problem: WeightProblem) -> Iterator[SolverIterate]:
    n, m = problem.nodes, len(problem.edges)
    u, v = problem.edges.T
    limits = _linear_constraints(problem, np.zeros(m, dtype=np.bool_))
    start = initial_directed_weights(problem)
    eye = np.eye(n)
    incidence = eye[u] - eye[v]
    program = SpectralNormProgram(
        eye - 1 / n,
        left=sparse.csr_array(eye[v]),
        right=sparse.csr_array(incidence),
        group=np.arange(m),
        limits=limits,
        basis=_cycle_basis(problem, incidence),
    )
    inverse = linalg.pinv(incidence)
    for point in follow_central_path(program, start, program.norm(start)):
        Y = -2 * point.duals[0][:n, n:]
        Y -= Y.mean(axis=0)
        left, values, right = np.linalg.svd(Y - Y.mean(axis=1, keepdims=True))
        scale = values.sum() or 1.0  # Y is 0 if the weights average exactly
        prices = np.zeros(n)
        if limits.max_sums.size:
            prices = limits.sum_multipliers(point.multipliers) / scale
        # Recover the multipliers of the column sums from the residual of the dual equations.
        potentials = (
            inverse @ (program.gradient_of_inner_product(Y) - limits.slack_jacobian.T @ point.multipliers) / scale
        )
        certificate = partial(Certificate, problem, left * values, right.T, prices, potentials)
        upper = program.norm(point.x)
        yield SolverIterate(point.x, upper, certificate().bound(upper), certificate)


def _cycle_basis(problem: WeightProblem, incidence: FloatArray) -> sparse.csc_array:
    """Return sparse columns that span the circulations: each edge outside a spanning tree, and its way back in it."""
    n, m = problem.nodes, len(problem.edges)
    u, v = problem.edges.T
    numbered_edges = sparse.csr_array((np.arange(1.0, m + 1), (u, v)), shape=(n, n))  # 0 would mean no edge
    in_tree = breadth_first_tree(numbered_edges, 0, directed=False).data.astype(np.int64) - 1
    others = np.setdiff1d(np.arange(m), in_tree)
    basis = np.zeros((m, others.size))
    basis[others, np.arange(others.size)] = 1
    # The balance at node 0 follows from that at all other nodes.
    basis[in_tree] = -np.linalg.solve(incidence[in_tree, 1:].T, incidence[others, 1:].T).round()
    return sparse.csc_array(basis)


def project_onto_circulations(problem: WeightProblem, weights: FloatArray) -> FloatArray:
    """Return the nearest circulation on the edges with nonzero weight, scaled so that no self weight is negative."""
    eye = np.eye(problem.nodes)
    u, v = problem.edges.T
    incidence = (eye[u] - eye[v]) * (weights != 0)[:, None]
    circulation: FloatArray = weights - incidence @ np.linalg.lstsq(incidence, weights)[0]
    return circulation / max(1.0, float(problem.node_sums(circulation).max()))
