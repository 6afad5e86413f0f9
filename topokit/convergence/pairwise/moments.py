"""The exact second moment of pairwise averaging.

The expected squared error of the initial values x is a quadratic form x^T Q x. At first Q = I - J, and each further
round W turns it into E[W^T Q W]. The largest eigenvalue of Q belongs to the worst initial values.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any, NamedTuple

import numpy as np
import scipy
from scipy.linalg import eigh_tridiagonal

from topokit.convergence.pairwise.clocks import AcidPairs
from topokit.errors import ConvergenceError
from topokit.graphs.adjacency import weighted_laplacian
from topokit.kinds import Pairwise
from topokit.matrix import FloatArray

MAX_NODES = 1024
MAX_BASIS_ENTRIES = 36 * MAX_NODES**2  # 300 MB, which take about half a second to compute
MAX_BASIS_SIZE = 1000
BASIS_GROWTH = 1.15  # between two checks of convergence
BREAKDOWN_TOLERANCE = 1e-14  # a relatively smaller remainder consists of rounding errors
DENSE_SPEEDUP = 16  # per entry, of a product with a dense matrix over one with a sparse matrix


def factors_after(changes: FloatArray, rounds: float) -> FloatArray:
    """Return (1 + changes) ** rounds, also for changes that the sum would round."""
    with np.errstate(divide="ignore"):
        return np.asarray(np.exp(rounds * np.log1p(changes)))


def with_poisson_rounds(changes: FloatArray) -> FloatArray:
    """Convert changes in one round to those in its mean time, which holds a Poisson number of rounds."""
    return np.asarray(np.expm1(changes))


class PlainMoment:
    """How a round changes a quadratic form of the nodes' values."""

    def __init__(self, rule: Pairwise) -> None:
        self.rule = rule
        self.mean_change: Any = -weighted_laplacian(rule.nodes, rule.edges, rule.chances) / 2  # E[W] - I
        if DENSE_SPEEDUP * self.mean_change.nnz > rule.nodes**2:
            self.mean_change = self.mean_change.toarray()

    def change(self, form: FloatArray) -> FloatArray:
        """Return E[W Q W] - Q for a symmetric Q, where W = I - d d^T / 2, and d = e_u - e_v for the edge that fires."""
        one_side = self.mean_change @ form
        result: FloatArray = one_side + one_side.T
        self.add_quadratic_term(form, result)
        return result

    def add_quadratic_term(self, form: FloatArray, result: FloatArray) -> None:
        """Add E[d d^T Q d d^T] / 4, which is a Laplacian, to `result`."""
        n = self.rule.nodes
        u, v = self.rule.edges.T
        weights = self.rule.chances * (form[u, u] + form[v, v] - form[u, v] - form[v, u]) / 4
        result[u, v] -= weights
        result[v, u] -= weights
        nodes = np.arange(n)
        result[nodes, nodes] += np.bincount(u, weights, n) + np.bincount(v, weights, n)


class AcidMoment:
    """How A²CiD² changes a quadratic form of the two copies x and y, an array of the shape (2, 2, n, n).

    Its coordinates are (x + y) / 2, which is constant between rounds, and (x - y) / 2, which decays. Their sum is x.
    Both copies start equal, so the block [0, 0] is the form of the initial values.
    """

    def __init__(self, rule: AcidPairs) -> None:
        acid = rule.constants
        self.plain = PlainMoment(rule)
        # How far a round moves each coordinate, relative to how far it moves x.
        self.gains = np.array([acid.alpha + acid.alpha_tilde, acid.alpha - acid.alpha_tilde])
        self.decay_rates = np.array([0, 2 * acid.eta])  # per step
        self.block_decay_rates = np.add.outer(self.decay_rates, self.decay_rates)[:, :, None, None]
        self.rate = rule.averagings_per_step
        # The mean over an exponential waiting time.
        self.decay_between_rounds = self.rate / (self.rate + self.block_decay_rates)
        self.squared_error = np.tile(np.eye(rule.nodes) - 1 / rule.nodes, (2, 2, 1, 1))

    def change(self, form: FloatArray) -> FloatArray:
        """Return the expected change by one averaging, without the decay."""
        moved = self.gains[0] * form[0] + self.gains[1] * form[1]
        quadratic = np.zeros_like(form[0, 0])
        self.plain.add_quadratic_term(self.gains[0] * moved[0] + self.gains[1] * moved[1], quadratic)
        one_side = np.array([self.plain.mean_change @ block for block in moved]) + quadratic / 2
        return np.asarray(one_side[None, :] + one_side.transpose(0, 2, 1)[:, None])

    @contextmanager
    def follow(self, form: FloatArray, steps: float, *, rtol: float, atol: float) -> Iterator[Any]:
        """Yield an ODE solver that follows a flattened form on the Poisson clocks, for at most so many steps."""

        def derivative(_: float, flat: FloatArray) -> FloatArray:
            form = flat.reshape(self.squared_error.shape)
            return np.ravel(self.rate * self.change(form) - self.block_decay_rates * form)

        solver = scipy.integrate.DOP853(derivative, 0, form.ravel(), steps, rtol=rtol, atol=atol)
        try:
            yield solver
        finally:
            vars(solver).clear()  # it refers to itself, so its 20 forms would stay until a garbage collection


class Expansion(NamedTuple):
    """I - J as a sum of approximate eigenvectors of `PlainMoment.change`, from the Lanczos method."""

    eigenvalues: FloatArray
    parts: FloatArray  # column k is the summand for eigenvalue k, in the coordinates of the basis
    basis: FloatArray

    def form(self, factors: FloatArray) -> FloatArray:
        """Return the sum after multiplying each summand by its factor."""
        return np.tensordot(self.parts @ factors, self.basis, axes=1)


def check_node_count(n: int) -> None:
    """Raise `ConvergenceError` if the forms would be too large."""
    if n > MAX_NODES:
        raise ConvergenceError(f"the second moment of pairs is computed only up to {MAX_NODES} nodes, got {n}")


def expand_squared_error(rule: Pairwise, factors_of: Callable[[FloatArray], FloatArray], tolerance: float) -> Expansion:
    """Extend an `Expansion` until its form for the `factors_of` its eigenvalues is within a relative tolerance.

    Its size grows only with the square root of the steps that matter. Raise `ConvergenceError` if it gets too large.
    """
    n = rule.nodes
    check_node_count(n)
    moment = PlainMoment(rule)
    basis = np.empty((min(MAX_BASIS_SIZE, MAX_BASIS_ENTRIES // n**2), n, n))
    remainder = np.eye(n) - 1 / n
    norms = [np.sqrt(n - 1)]
    diagonal = []
    previous = np.zeros(0)
    for k in range(len(basis)):
        np.divide(remainder, norms[k], out=basis[k])
        remainder = moment.change(basis[k])
        if k:
            remainder -= norms[k] * basis[k - 1]
        diagonal.append(np.vdot(remainder, basis[k]))
        remainder -= diagonal[k] * basis[k]
        norms.append(np.linalg.norm(remainder))
        is_complete = norms[-1] < BREAKDOWN_TOLERANCE * abs(diagonal[0])
        if not is_complete and k < BASIS_GROWTH * len(previous):
            continue
        eigenvalues, vectors = eigh_tridiagonal(np.array(diagonal), np.array(norms[1:-1]))
        expansion = Expansion(eigenvalues.clip(-1, 0), norms[0] * vectors * vectors[0], basis[: k + 1])
        coordinates = expansion.parts @ factors_of(expansion.eigenvalues)
        difference = coordinates - np.pad(previous, (0, k + 1 - len(previous)))
        if is_complete or np.linalg.norm(difference) < tolerance * np.linalg.norm(coordinates):
            return expansion
        previous = coordinates
    raise ConvergenceError("the second moment of these pairs would take too long to compute")
