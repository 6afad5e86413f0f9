"""Optimal weights as the semidefinite program of the literature, solved through cvxpy.

cvxpy comes with two solvers. Clarabel is accurate on every graph, but its memory grows as n^4. The memory of SCS grows
as n^2, but it needs many iterations if the spectral gap is small. The certificate rates the results of both.
"""

from __future__ import annotations

import io
import warnings
from collections.abc import Iterator
from contextlib import redirect_stdout
from importlib import import_module
from typing import Any

import numpy as np
from scipy import sparse

from topokit.errors import ConvergenceError, InputError, how_to_install
from topokit.free_memory import free_memory
from topokit.search import Search
from topokit.sizes import SDP, SDP_EDGES, WITHOUT_CVXPY
from topokit.weights.optimal.certificate import Certificate, Iterate, compact
from topokit.weights.optimal.problem import WeightProblem

FEW_NODES = 50  # up to this size, Clarabel is about as fast as SCS
CLARABEL_NODES = 160  # up to this size, Clarabel takes over if SCS does not converge
CLARABEL_BYTES = 14  # times n^4, which is 9 GB for 160 nodes
SCS_RUNS, SCS_ITERATIONS = 20, 250  # the certificate is computed after each run of this many iterations
SCS_INTERRUPTED = -5  # SCS catches Ctrl-C, and returns this status
PATIENCE, HOPELESS = 6, 0.5  # SCS is given up if its certificate is still this wide after this many runs
GOOD = 1e-4  # with a certificate of this width, the result of SCS is not worth solving again
ACCEPTED = 1e-2  # the widest certificate with which the last result of SCS is returned


def sdp_iterates(problem: WeightProblem, search: Search[Iterate]) -> Iterator[Iterate]:
    """Yield the best weights and bound so far, from the solvers that suit the size of the problem."""
    SDP.check(problem.nodes)
    SDP_EDGES.check(len(problem.edges))
    program = _Program(problem)
    best: Iterate | None = None
    if problem.nodes > FEW_NODES:
        for runs, found in enumerate(program.scs(search), 1):
            best = found.joined(best)
            yield best
            if runs >= PATIENCE and best.width > HOPELESS:
                break
    width = np.inf if best is None else best.width
    obstacle = _obstacle_to_clarabel(problem.nodes)
    if width > GOOD and obstacle is None:
        yield program.clarabel(search.time_left).joined(best)
    elif width > ACCEPTED:
        raise ConvergenceError(
            f"cvxpy's solver SCS did not reach the optimum on this graph, and {obstacle}; {WITHOUT_CVXPY}"
        )


def _obstacle_to_clarabel(nodes: int) -> str | None:
    """Say why Clarabel cannot take over from SCS, or return None if it can."""
    if nodes > CLARABEL_NODES:
        return f"Clarabel is limited to {CLARABEL_NODES} nodes"
    needed = CLARABEL_BYTES * nodes**4
    free = free_memory()
    if nodes > FEW_NODES and 0 < free < needed:
        return f"Clarabel needs {needed / 1e9:.1f} GB of memory, of which {free / 1e9:.1f} GB are free"
    return None


def _laplacian_map(problem: WeightProblem) -> sparse.csc_array:
    """Return the matrix that maps edge weights to the n^2 entries of I - W. It has four nonzeros per edge."""
    n, m = problem.nodes, len(problem.edges)
    u, v = problem.edges.T
    entries = np.concatenate((u * n + u, v * n + v, u * n + v, v * n + u))
    signs = np.repeat((1.0, 1.0, -1.0, -1.0), m)
    return sparse.csc_array((signs, (entries, np.tile(np.arange(m), 4))), shape=(n * n, m))


def _scs_solver(data: dict[str, Any], seconds: float | None) -> Any:
    """Set SCS up for cvxpy's problem data. `Problem.solve` would not continue from an unfinished run."""
    cones = data["dims"]
    return import_module("scs").SCS(
        {name: data[name] for name in ("A", "b", "c")},
        {"z": cones.zero, "l": cones.nonneg, "s": cones.psd},
        eps_abs=1e-12,
        eps_rel=1e-12,
        max_iters=SCS_ITERATIONS,
        time_limit_secs=seconds or 0,
        verbose=False,
        # The program is already well scaled. With its own scaling, SCS converges more slowly on large graphs.
        normalize=False,
        adaptive_scale=False,
        scale=10.0,
    )


class _Program:
    """Minimise s subject to -s I <= W - J <= s I and the limits of a weight problem."""

    def __init__(self, problem: WeightProblem) -> None:
        try:
            cp: Any = import_module("cvxpy")
        except ImportError:
            raise InputError(f"'sdp' needs cvxpy; {how_to_install('sdp')}, or {WITHOUT_CVXPY}") from None
        n = problem.nodes
        w, s = cp.Variable(len(problem.edges)), cp.Variable()
        eye = sparse.eye_array(n)
        W = eye - cp.reshape(_laplacian_map(problem) @ w, (n, n), order="F")
        # The second is equivalent to W - J >> -s I, because the first implies s >= 0; this form is sparse.
        self.sides = [W - 1 / n << s * eye, W >> -s * eye]
        self.node_sums = problem.sums @ w <= 1 if problem.self_weights == "nonnegative" else problem.sums @ w == 1
        limits = [] if problem.self_weights == "free" else [self.node_sums]
        if problem.nonnegative:
            limits.append(w >= 0)
        if problem.upper is not None:
            bounded = np.flatnonzero(np.isfinite(problem.upper))
            limits.append(w[bounded] <= problem.upper[bounded])
        self.problem = problem
        self.weights = w
        # The factor gives the dual matrices the size of the primal ones, without which SCS can diverge.
        self.program = cp.Problem(cp.Minimize(n * s), self.sides + limits)

    def clarabel(self, seconds: float | None) -> Iterate:
        """Solve the program with Clarabel."""
        options = {"tol_gap_abs": 1e-10, "tol_gap_rel": 1e-10, "tol_feas": 1e-10}
        interface = import_module("cvxpy.reductions.solvers.conic_solvers.clarabel_conif")
        # When Clarabel stalls, it often has six or more correct digits. Accept the result; the certificate rates it.
        if hasattr(interface.CLARABEL, "ACCEPT_UNKNOWN"):  # cvxpy 1.6 lacks it
            options["accept_unknown"] = True
        try:
            with warnings.catch_warnings(action="ignore"):
                self.program.solve(solver="CLARABEL", time_limit=seconds or np.inf, **options)
        except import_module("cvxpy").SolverError as error:
            raise ConvergenceError(f"cvxpy's solver Clarabel failed on this graph; {WITHOUT_CVXPY}") from error
        if self.weights.value is None or not np.isfinite(self.weights.value).all():
            raise ConvergenceError(f"the solver CLARABEL found no weights: the program is {self.program.status}")
        return self._certified()

    def scs(self, search: Search[Iterate]) -> Iterator[Iterate]:
        """Run SCS in parts, so that the certificate decides when to stop. Its own tolerance ignores the gap's size."""
        data, chain, inverse = self.program.get_problem_data("SCS")
        solver = None
        start: dict[str, Any] = {}
        for _ in range(SCS_RUNS):
            if solver is None or search.time_left is not None:  # a solver's time limit cannot be changed
                solver = _scs_solver(data, search.time_left)
            with redirect_stdout(io.StringIO()):  # SCS prints its failures even if it is not verbose
                result = solver.solve(warm_start=bool(start), **start)
            if result["info"]["status_val"] == SCS_INTERRUPTED:
                raise KeyboardInterrupt
            if result["info"]["status_val"] < 0:
                return
            start = {name: result[name] for name in ("x", "y", "s")}
            with warnings.catch_warnings(action="ignore"):
                self.program.unpack_results(result, chain, inverse)
            yield self._certified()

    def _certified(self) -> Iterate:
        """Make the solver's weights feasible, and turn its dual solution into a certificate."""
        problem = self.problem
        weights = problem.repaired(self.weights.value)
        upper = problem.dense_slem(weights)
        prices = np.zeros(problem.nodes) if problem.self_weights == "free" else self.node_sums.dual_value
        spectra = (np.linalg.eigh(side.dual_value) for side in self.sides)
        positive, negative = (vectors * np.sqrt(np.maximum(values, 0)) for values, vectors in spectra)
        scale = 1 / sum(np.trace(side.dual_value) for side in self.sides)
        certificate = compact(Certificate.symmetric(problem, positive, negative, scale * prices), upper)
        return Iterate(weights, upper, min(upper, certificate.bound(upper)), lambda: certificate)
