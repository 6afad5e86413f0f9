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

from topokit.errors import GraphError
from topokit.matrix import BoolArray, FloatArray
from topokit.weights.directed import balanced_weights
from topokit.weights.optimal.affine import AffineNorm, Laplacians
from topokit.weights.optimal.central_path import LinearLimits, Point, central_path
from topokit.weights.optimal.certificate import Certificate, Iterate, compact, dual_bound
from topokit.weights.optimal.problem import WeightProblem, no_weights

ROOM = 0.1  # relative margin between the initial weights and their bounds
TOLERANCE = 1e-10  # tolerance of the linear programs; a smaller slack counts as 0
# The solver for directed graphs uses only dense matrices.
MOST_NODES = 1000
MOST_EDGES = 5000


def interior_point(problem: WeightProblem) -> Iterator[Iterate]:
    """Yield strictly feasible iterates that converge to the optimum. Each holds the best weights and bound so far."""
    best: Iterate | None = None
    solver = _directed if problem.directed else _undirected
    for iterate in solver(problem):
        best = iterate.joined(best)
        yield best


def _limits(problem: WeightProblem, fixed: BoolArray) -> LinearLimits:
    """Return the linear constraints of a problem, without the bounds of the `fixed` edges."""
    num_limited_sums = problem.nodes if problem.self_weights == "nonnegative" else 0
    sums = problem.sums[:num_limited_sums]
    low = 0.0 if problem.nonnegative else -np.inf
    high = np.inf if problem.upper is None else problem.upper
    return LinearLimits(np.where(fixed, -np.inf, low), np.where(fixed, np.inf, high), sums, np.ones(sums.shape[0]))


def _undirected(problem: WeightProblem) -> Iterator[Iterate]:
    start, fixed = weights_inside(problem)
    program = Laplacians(problem, _limits(problem, fixed), both=True)
    margin = 0.0
    if problem.self_weights == "zero":
        program.basis = linalg.null_space(np.vstack((problem.sums.toarray(), np.eye(fixed.size)[fixed])))
        margin = 0.1  # initial weights without self weights may not mix at all, so start well above their SLEM
    for point in central_path(program, start, problem.dense_slem(start) - 1 + margin):
        yield _iterate(problem, program, point)


def _iterate(problem: WeightProblem, program: Laplacians, point: Point) -> Iterate:
    """Convert a point of the central path to an `Iterate`: its weights, their SLEM, and the dual bound."""
    upper = problem.dense_slem(point.x)
    paired = program.paired(point.duals)
    scale = 1 / paired[0]
    positive, negative = (np.trace(Y - Y.mean()) for Y in point.duals)
    worth = scale * paired[1:]
    prices = np.zeros(problem.nodes)
    if problem.self_weights == "nonnegative":
        prices = program.limits.prices(point.multipliers) * scale
    elif problem.self_weights == "zero":  # a linear program gives the best multipliers for this Y
        found: Any = _without_self_weights(problem, -worth, *problem.box(upper))
        prices = -found.eqlin.marginals
    lower = dual_bound(problem, float(positive - negative) * scale, worth, prices, upper)

    def certificate() -> Certificate:
        return compact(Certificate.symmetric(problem, point.dual_factors[0], point.dual_factors[1], prices), upper)

    return Iterate(point.x, upper, lower, certificate)


def weights_inside(problem: WeightProblem) -> tuple[FloatArray, BoolArray]:
    """Return strictly feasible weights, and a mask of the edges whose weight the constraints force to a bound."""
    fixed = np.zeros(len(problem.edges), dtype=np.bool_)
    if problem.self_weights != "zero":
        safe = problem.metropolis_weights()
        upper = np.inf if problem.upper is None else problem.upper
        # A margin in proportion to the bound would vanish at a bound of 0, which weights of any sign may have.
        most = (1 - ROOM) * upper if problem.nonnegative else upper - ROOM * safe
        return np.asarray(np.minimum(safe, most), dtype=np.float64), fixed
    low, high = problem.box(1.0)
    while True:
        # Maximise t with low + t <= x <= high - t. If t is 0, the multipliers show which bounds are always active.
        rows = sparse.eye_array(fixed.size, format="csr")[~fixed]
        room = sparse.vstack((-rows, rows))
        found: Any = _without_self_weights(
            problem,
            np.append(np.zeros(fixed.size), -1.0),
            np.append(low, 0.0),
            np.append(high, 1.0),
            A_ub=sparse.hstack((room, sparse.csr_array(np.ones((room.shape[0], 1))))),
            b_ub=np.concatenate((-low[~fixed], high[~fixed])),
        )
        if found.status != 0:
            raise no_weights(problem)
        if fixed.all() or found.x[-1] > TOLERANCE:
            return np.asarray(found.x[:-1], dtype=np.float64), fixed
        fixed[~fixed] = (found.ineqlin.marginals.reshape(2, -1) < -TOLERANCE).any(axis=0)


def _without_self_weights(
    problem: WeightProblem, cost: FloatArray, low: FloatArray, high: FloatArray, **more: Any
) -> Any:
    """Solve a linear program over weights that sum to 1 at every node. `cost` may have further variables at its end."""
    more["A_eq"] = sparse.hstack((problem.sums, sparse.csr_array((problem.nodes, cost.size - len(problem.edges)))))
    more["options"] = {"primal_feasibility_tolerance": TOLERANCE, "dual_feasibility_tolerance": TOLERANCE}
    solve: Any = scipy.optimize.linprog
    return solve(cost, b_eq=np.ones(problem.nodes), bounds=np.column_stack((low, high)), **more)


def _directed(problem: WeightProblem) -> Iterator[Iterate]:
    n, m = problem.nodes, len(problem.edges)
    u, v = problem.edges.T
    limits = _limits(problem, np.zeros(m, dtype=np.bool_))
    if n > MOST_NODES or m > MOST_EDGES or problem.self_weights == "zero" or not limits.high.all():
        raise GraphError(
            "optimal weights of a directed graph that is not circulant need self-loops, bounds above 0, and at most "
            f"{MOST_NODES} nodes and {MOST_EDGES} edges; 'balanced' weights work on any strongly connected graph"
        )
    start = balanced_weights(sparse.csr_array((np.ones(m), (u, v)), shape=(n, n))).to_dense()[v, u]
    start *= min(1.0, 0.9 * (limits.high / start).min())
    eye = np.eye(n)
    incidence = eye[u] - eye[v]
    program = AffineNorm(eye - 1 / n, eye[v], incidence, np.arange(m), limits, linalg.null_space(incidence.T))
    inverse = linalg.pinv(incidence)
    for point in central_path(program, start, program.norm(start)):
        Y = -2 * point.duals[0][:n, n:]
        Y -= Y.mean(axis=0)
        left, values, right = np.linalg.svd(Y - Y.mean(axis=1, keepdims=True))
        scale = values.sum() or 1.0  # Y is 0 if the weights average exactly
        prices = np.zeros(n)
        if limits.most.size:
            prices = limits.prices(point.multipliers) / scale
        # Recover the multipliers of the column sums from the residual of the dual equations.
        potentials = inverse @ (program.inner(Y) - limits.slope.T @ point.multipliers) / scale
        certificate = partial(Certificate, problem, left * values, right.T, prices, potentials)
        upper = program.norm(point.x)
        yield Iterate(point.x, upper, certificate().bound(upper), certificate)


def rebalanced(problem: WeightProblem, weights: FloatArray) -> FloatArray:
    """Return the nearest circulation on the edges with nonzero weight, scaled so that no self weight is negative."""
    eye = np.eye(problem.nodes)
    u, v = problem.edges.T
    incidence = (eye[u] - eye[v]) * (weights != 0)[:, None]
    found: FloatArray = weights - incidence @ np.linalg.lstsq(incidence, weights)[0]
    return found / max(1.0, float(problem.node_sums(found).max()))
