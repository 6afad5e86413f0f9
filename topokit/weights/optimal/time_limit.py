"""What keeps the solvers within twice their time limit: none starts work that is predicted to end later.

A factorisation cannot be interrupted, so its time is predicted from its size. The seconds are those of one 2 GHz core.
"""

from __future__ import annotations

import warnings
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, NamedTuple

import numpy as np

from topokit.errors import warn_user
from topokit.system.search import Search
from topokit.weights.optimal.problem import WeightProblem

NO_STEP_WARNING = "the time limit is too short for one step"
SCS_ITERATIONS_PER_CHECK = 25  # SCS reads the clock this seldom


class SolverSeconds(NamedTuple):
    """The time that a method needs before its first step, for a step, and for its result after the last step."""

    setup: float
    step: float
    finish: float


class NoTimeError(Exception):
    """A method was not started, because its first step would end too late."""

    def __init__(self, method: str) -> None:
        super().__init__(
            f"{NO_STEP_WARNING} of the method {method} on this graph, so the weights are not optimized; raise "
            "--time-limit (in Python, time_limit)"
        )

    def stop_and_warn(self, search: Search[Any]) -> None:
        """Record that time has ended the search, and tell the user that it had no effect."""
        search.stopped = "time"
        warn_user(str(self))


@contextmanager
def ignoring_lack_of_time() -> Iterator[None]:
    """Suppress the warning of `NoTimeError` within a larger search, which reports its own time limit."""
    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", NO_STEP_WARNING)
        yield


def require_time(search: Search[Any], method: str, seconds: SolverSeconds) -> None:
    """Reserve the time for a method's last step and its result. Raise `NoTimeError` if not even one step fits."""
    if not search.has_time_for(sum(seconds)):
        raise NoTimeError(method)
    search.reserve(seconds.step + seconds.finish)


def eigendecomposition_seconds(nodes: int) -> float:
    """Predict the time for all eigenpairs of a symmetric matrix."""
    n = nodes / 1000
    return 0.16 * n**2 + 0.13 * n**3


def storing_seconds(problem: WeightProblem) -> float:
    """Predict the time for making a schedule of the weights, with its certificate and its hashes."""
    return 5e-6 * (problem.nodes + len(problem.edges))


def certificate_seconds(problem: WeightProblem) -> float:
    """Predict the time for factorising and truncating a dense dual matrix, and for measuring the weights."""
    return 4 * eigendecomposition_seconds(problem.nodes) + 2e-6 * len(problem.edges)


def feasible_start_seconds(problem: WeightProblem) -> float:
    """Predict the time of the linear program that finds weights without self-loops, unless equal ones will do."""
    if problem.self_weights != "zero" or not np.ptp(problem.degrees()):
        return 0.0
    return 0.02 * (len(problem.edges) / 1000) ** 2


def norm_program_seconds(nodes: int, edges: int) -> SolverSeconds:
    """Predict the times of the interior-point method for the norm of a matrix that is not symmetric."""
    n = nodes / 1000
    step = 0.5 * n**2 + 5 * n**3 + 0.2 * (edges / 1000) ** 2 + 0.05 * (edges / 1000) ** 3
    return SolverSeconds(setup=0.6 * step, step=step, finish=8 * eigendecomposition_seconds(nodes))


def period_descent_seconds(nodes: int, rounds: int, edges: int) -> SolverSeconds:
    """Predict the times of the descent on the weights of a period."""
    products = 1e-8 * nodes * (rounds * nodes + 2 * edges)
    norm = eigendecomposition_seconds(nodes) + products
    return SolverSeconds(setup=norm, step=norm, finish=8 * norm)


def normal_equations_seconds(weights: int) -> float:
    """Predict the time for forming and solving dense linear equations."""
    m = weights / 1000
    return 0.05 * m**2 + 0.03 * m**3


def interior_point_seconds(problem: WeightProblem) -> SolverSeconds:
    """Predict the times of the interior-point method."""
    if problem.directed:
        return norm_program_seconds(problem.nodes, len(problem.edges))
    setup = eigendecomposition_seconds(problem.nodes)
    step = newton_step_seconds(problem)
    if problem.self_weights == "zero":  # the equations are transformed to a dense basis of the feasible changes
        step += 0.09 * (len(problem.edges) / 1000) ** 3
        setup += step / 2
    return SolverSeconds(setup, step, certificate_seconds(problem))


def newton_step_seconds(problem: WeightProblem) -> float:
    """Predict the time of an interior-point step on an undirected graph with self-loops."""
    n = problem.nodes / 1000
    m = len(problem.edges) / 1000
    return 0.2 * n**2 + 0.35 * n**3 + 0.025 * m**2 + 0.007 * m**3


def admm_seconds(problem: WeightProblem) -> SolverSeconds:
    """Predict the times of ADMM. Its last step includes the bounds."""
    unit = eigendecomposition_seconds(problem.nodes)
    return SolverSeconds(
        setup=2 * unit + feasible_start_seconds(problem), step=2 * unit, finish=certificate_seconds(problem)
    )


def first_order_seconds(problem: WeightProblem, slem_seconds: float) -> SolverSeconds:
    """Predict the times of the first-order method, given the measured time for one SLEM."""
    filter_pass = 2e-5 * problem.nodes + 2e-6 * len(problem.edges)
    return SolverSeconds(
        setup=slem_seconds + feasible_start_seconds(problem), step=filter_pass, finish=slem_seconds + filter_pass
    )


def scs_seconds(problem: WeightProblem) -> SolverSeconds:
    """Predict the times of SCS, including those of cvxpy."""
    step = 2 * SCS_ITERATIONS_PER_CHECK * eigendecomposition_seconds(problem.nodes)
    return SolverSeconds(2e-6 * problem.nodes**2, step, 2 * certificate_seconds(problem))


def clarabel_seconds(problem: WeightProblem, solver_work: float) -> SolverSeconds:
    """Predict the times of Clarabel, including those of cvxpy, from `CliqueTree.solver_work`."""
    step = 5e-8 * solver_work
    return SolverSeconds(1e-6 * problem.nodes**2 + step, step, 2 * certificate_seconds(problem))
