"""Fit weights with which a period averages exactly, by the Levenberg-Marquardt method within a barrier.

It minimises the sum of the squares of the error's entries. A logarithmic barrier keeps the weights inside their limits,
because weights that reach a limit early often end in a local minimum. The barrier and the damping shrink with the
squares, so the steps converge quickly, also if the solutions lie at a limit or are not isolated.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import NamedTuple

import numpy as np

from topokit.matrix import EPS, FloatArray
from topokit.system.search import Search
from topokit.weights.optimal.affine import group_sum_matrix
from topokit.weights.optimal.period_problem import PeriodProblem
from topokit.weights.optimal.time_limit import normal_equations_seconds

# A step factorises a dense matrix with a row for each edge. Up to these sizes, that is quick, and it is affordable.
MAX_QUICK_FIT_EDGES = 400
MAX_FIT_EDGES = 3000
MAX_STEPS = 300
# A fit ends if so many steps leave more than this share of the squares.
QUICK_FIT_STALL = (10, 0.9)
SLOW_FIT_STALL = (4, 0.2)
BARRIER_SHARE = 0.1  # the barrier's coefficient, over the squares per weight
BOUNDARY_SHARE = 0.95  # a step goes at most this share of the way to a limit
MAX_DAMPING_TRIALS = 20
TARGET_SHARE = 1e-3  # of the largest norm that counts as exact; this leaves room for the rounding of other products


class _Point(NamedTuple):
    weights: FloatArray
    slacks: FloatArray  # the distances from the limits
    error: FloatArray
    squares: float


def fit_exact_weights(problem: PeriodProblem, start: FloatArray, search: Search[FloatArray]) -> Iterator[FloatArray]:
    """Yield the weights after each step, until they are exact, stop improving, or the `search` has no more time."""
    edges = problem.group.size
    stall_steps, stall_ratio = QUICK_FIT_STALL if edges <= MAX_QUICK_FIT_EDGES else SLOW_FIT_STALL
    limits = problem.limits()
    point = _evaluate(problem, *_inside_limits(problem, start))
    history = [point.squares]
    multipliers = BARRIER_SHARE * point.squares / start.size / point.slacks
    damping = 1.0
    for _ in range(MAX_STEPS):
        is_exact = point.squares < (TARGET_SHARE * problem.exact_norm) ** 2
        has_stalled = len(history) > stall_steps and point.squares > stall_ratio * history[-1 - stall_steps]
        if is_exact or has_stalled or not search.has_time_for(normal_equations_seconds(edges)):
            return
        barrier = BARRIER_SHARE * point.squares / start.size
        normal, gradient = _normal_equations(problem, point.error)
        min_shift = 16 * EPS * normal.diagonal()  # keeps the equations solvable
        limits.add_newton_terms(normal, multipliers / point.slacks)
        gradient -= (barrier / point.slacks) @ limits.slack_jacobian
        for _ in range(MAX_DAMPING_TRIALS):
            if search.timed_out:
                return
            shift = damping * point.squares + min_shift
            step = -np.linalg.solve(normal + np.diag(shift), gradient)
            slack_step = limits.slack_jacobian @ step
            length = _step_length(point.slacks, slack_step)
            trial = _evaluate(problem, point.weights + length * step, point.slacks + length * slack_step)
            if (trial.squares - point.squares) / 2 < barrier * np.log(trial.slacks / point.slacks).sum():
                break
            damping *= 8
        else:
            return
        damping /= 3
        multiplier_step = (barrier - multipliers * slack_step) / point.slacks - multipliers
        multipliers = multipliers + _step_length(multipliers, multiplier_step) * multiplier_step
        point = trial
        history.append(point.squares)
        yield point.weights


def _inside_limits(problem: PeriodProblem, start: FloatArray) -> tuple[FloatArray, FloatArray]:
    """Move weights away from their limits, by a distance that shrinks with their norm. Also return their slacks."""
    limits = problem.limits()
    weights = problem.feasible(start)
    share = min(max(problem.norm(weights), problem.exact_norm), 1.0)
    weights += share * (limits.interior_point_near(weights) - weights)
    return weights, limits.slacks(weights)


def _evaluate(problem: PeriodProblem, weights: FloatArray, slacks: FloatArray) -> _Point:
    error = problem.error(weights)
    return _Point(weights, slacks, error, float(np.vdot(error, error)))


def _normal_equations(problem: PeriodProblem, error: FloatArray) -> tuple[FloatArray, FloatArray]:
    """Return the Gauss-Newton matrix and the gradient of half the squares, at the `error` that was computed last."""
    left, right = problem.factors()
    by_weight = group_sum_matrix(problem.group)
    of_edges = (left @ left.T) * (right @ right.T)
    return by_weight @ (by_weight @ of_edges).T, by_weight @ np.vecdot(left @ error, right)


def _step_length(positive: FloatArray, step: FloatArray) -> float:
    """Return the length, at most 1, of a step that keeps a vector positive."""
    return BOUNDARY_SHARE / max(float((-step / positive).max()), BOUNDARY_SHARE)
