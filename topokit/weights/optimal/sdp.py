"""Optimal weights as the semidefinite program of the literature, solved through cvxpy."""

from __future__ import annotations

import warnings
from importlib import import_module
from typing import Any

import numpy as np
from scipy import sparse

from topokit.errors import ConvergenceError, InputError, how_to_install
from topokit.weights.optimal.certificate import Certificate, Iterate, compact
from topokit.weights.optimal.problem import WeightProblem


def sdp_weights(problem: WeightProblem, time_limit: float | None) -> Iterate:
    """Solve a weight problem with Clarabel, the semidefinite programming solver that comes with cvxpy."""
    try:
        cp: Any = import_module("cvxpy")
    except ImportError:
        raise InputError(f"the method 'sdp' needs cvxpy; {how_to_install('sdp')}, or use another method") from None
    n, m = problem.nodes, len(problem.edges)
    ends = problem.edges.T.ravel(), np.tile(np.arange(m), 2)
    A = sparse.csr_array((np.repeat((1.0, -1.0), m), ends), shape=(n, m))
    I, J = sparse.eye_array(n), np.full((n, n), 1 / n)  # noqa: E741

    w, s = cp.Variable(m), cp.Variable()
    W = I - A @ cp.diag(w) @ A.T
    above = W - J << s * I
    below = W >> -s * I  # equivalent to W - J >> -s I, because `above` implies s >= 0; this form is sparse
    limits = [above, below]
    node_sums = problem.sums @ w <= 1 if problem.self_weights == "nonnegative" else problem.sums @ w == 1
    if problem.self_weights != "free":
        limits.append(node_sums)
    if problem.nonnegative:
        limits.append(w >= 0)
    if problem.upper is not None:
        bounded = np.flatnonzero(np.isfinite(problem.upper))
        limits.append(w[bounded] <= problem.upper[bounded])
    program = cp.Problem(cp.Minimize(s), limits)
    # When Clarabel stalls, it often has six or more correct digits. Accept the result; the certificate rates it.
    options = {"accept_unknown": True, "tol_gap_abs": 1e-10, "tol_gap_rel": 1e-10, "tol_feas": 1e-10}
    with warnings.catch_warnings(action="ignore"):
        program.solve(solver="CLARABEL", **options, **({} if time_limit is None else {"time_limit": time_limit}))
    if w.value is None or not np.isfinite(w.value).all():
        raise ConvergenceError(f"the solver CLARABEL found no weights: the program is {program.status}")
    weights = problem.repaired(w.value)
    upper = problem.dense_slem(weights)
    prices = np.zeros(n) if problem.self_weights == "free" else node_sums.dual_value
    spectra = (np.linalg.eigh(limit.dual_value) for limit in (above, below))
    positive, negative = (vectors * np.sqrt(np.maximum(values, 0)) for values, vectors in spectra)
    scale = 1 / np.trace(above.dual_value + below.dual_value)
    certificate = compact(Certificate.symmetric(problem, positive, negative, scale * prices), upper)
    return Iterate(weights, upper, min(upper, certificate.bound(upper)), lambda: certificate)
