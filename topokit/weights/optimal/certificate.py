"""Certificates of optimality: lower bounds, which anyone can recompute, on ||W - J||_2 for weights on given edges.

For symmetric weights, this norm is the SLEM. Other weights on the same edges can have a smaller SLEM.

Let ||Y||_* <= 1 (the nuclear norm). For every W = I - sum_e w_e L_e within the limits of a problem, ||W - J||_2 >= <Y,
W - J> = <Y, I - J> - sum_e w_e y_e with y_e = <Y, L_e>. An upper bound on the sum follows from the range of each weight
and from prices p_i, the Lagrange multipliers of the nodes' weight sums. A price must be at least 0 if the sum is
constrained to at most 1, and may have any sign if the sum must equal 1:

    sum_e w_e y_e <= sum_i p_i + sum_e max over w_e in its range of w_e (y_e - p_u - p_v).

The weights of a directed graph form a circulation, so adding q_u - q_v to y_e leaves sum_e w_e y_e unchanged, for any
node potentials q.

Y and the prices have no further conditions to satisfy: any choice gives a valid bound, and a good choice gives a tight
one. Y is stored in factored form, Y = L R^T, so ||Y||_* is at most the sum of ||l_k|| ||r_k|| over the columns.
"""

from __future__ import annotations

import base64
from bisect import bisect_left
from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from typing import Any

import numpy as np

from topokit.errors import ScheduleError
from topokit.matrix import EPS, FloatArray
from topokit.weights.optimal.problem import WeightProblem

DEFAULT_CERTIFICATE_WIDTH = 1e-6
ROUNDING_ALLOWANCE_ULPS = 32  # number of rounding errors that a bound allows for, plus one per column of the factors
MIN_FLOAT32_ARRAY_SIZE = 2_000_000  # arrays with at least this many entries are stored in single precision
# smaller weights count as 0, because solvers leave tiny weights on edges that the optimum does not use
MIN_USED_WEIGHT = 1e-6
MAX_BLOCK_TERMS = 16_000  # terms of a bound that are computed at a time, so that they stay in the cache
MIN_TERMS_FOR_PRODUCT = 1_000_000  # fewer terms take milliseconds edge by edge
PRODUCT_SPEEDUP = 100  # a term of a matrix product is this much faster
MAX_ROUNDING_OF_PRODUCT = 5e-10  # below the tolerance with which the bounds in files are checked
MAX_TRUNCATION_LOSS = 0.05  # fraction of the duality gap that truncating a certificate may cost
NEGLIGIBLE_GAP_FRACTION = 1e-8  # fraction of the spectral gap that truncation may always cost


def relative_duality_gap(upper: float, lower: float) -> float:
    """Return the duality gap relative to the spectral gap."""
    if upper >= 1:
        return np.inf
    return max(0.0, (upper - lower) / (1 - upper))


def dual_bound(problem: WeightProblem, trace: float, edge_gains: FloatArray, prices: FloatArray, slem: float) -> float:
    """Return the bound on the optimal SLEM that a dual point proves, minus an allowance for rounding errors.

    `trace` is <Y, I - J>, and `edge_gains` are y_e = <Y, L_e>, with ||Y||_* <= 1. `prices` are the multipliers of the
    node sums, which are clipped to their feasible range. `slem` is a value that some feasible weights achieve, and thus
    an upper bound on the optimum.
    """
    if problem.self_weights == "free":
        prices = np.zeros_like(prices)
    elif problem.self_weights == "nonnegative":
        prices = np.maximum(prices, 0)
    low, high = problem.box(slem)
    reduced_gains = edge_gains - problem.ends_sum(prices)
    maxima = np.where(reduced_gains > 0, high, low) * reduced_gains
    bound = trace - prices.sum() - maxima.sum()
    magnitude = 1 + np.abs(prices).sum() + np.abs(high) @ np.abs(reduced_gains) + np.abs(high) @ np.abs(edge_gains)
    rounding = ROUNDING_ALLOWANCE_ULPS * EPS * magnitude
    return max(0.0, float(bound - rounding))


@dataclass(frozen=True)
class Certificate:
    """A dual point of a `WeightProblem`, in factored form.

    Attributes
    ----------
    left, right : ndarray of float64, shape (n, r)
        The factors of Y = left right^T, at any scale.
    prices : ndarray of float64, shape (n,)
        Lagrange multipliers of the nodes' sums, for Y scaled to norm 1.
    potentials : ndarray of float64, shape (n,), optional
        For a directed problem: the multipliers of the column sums, on the same scale.
    """

    problem: WeightProblem
    left: FloatArray
    right: FloatArray
    prices: FloatArray
    potentials: FloatArray | None = None

    @classmethod
    def symmetric(
        cls, problem: WeightProblem, positive: FloatArray, negative: FloatArray, prices: FloatArray
    ) -> Certificate:
        """Create a certificate from Y = positive positive^T - negative negative^T."""
        return cls(problem, np.hstack((positive, negative)), np.hstack((positive, -negative)), prices)

    def bound(self, slem: float) -> float:
        """Return the lower bound on the optimal SLEM that this certificate proves.

        `slem` is a SLEM that some feasible weights achieve. It limits the range of weights that the bound has to cover.
        """
        # Centring the columns causes rounding errors, but any factors define a valid Y.
        left = self.left - self.left.mean(axis=0)
        right = self.right - self.right.mean(axis=0)
        norm = float(np.linalg.norm(left, axis=0) @ np.linalg.norm(right, axis=0))
        if not 0 < norm < np.inf:
            return 0.0
        left = left / norm
        edge_gains, term_sizes = self._gains_by_product(left, right, slem) or self._gains_by_edge(left, right)
        # Summed row by row, an entry passes through n + r additions instead of n r, which matters for tiny gaps.
        nodes, rank = left.shape
        trace = float(np.vecdot(left, right).sum() - left.sum(axis=0) @ right.sum(axis=0) / nodes)
        # Rounding errors of sums are at most the unit roundoff times the number of terms and the sum of their sizes.
        _, max_weights = self.problem.box(slem)
        sizes = float(max_weights @ term_sizes)
        rounding = EPS * (nodes + rank + ROUNDING_ALLOWANCE_ULPS + (rank + ROUNDING_ALLOWANCE_ULPS) * sizes)
        return dual_bound(self.problem, trace - rounding, edge_gains, self.prices, slem)

    def _gains_by_edge(self, left: FloatArray, right: FloatArray) -> tuple[FloatArray, FloatArray]:
        """Return y_e for each edge e, and the sum of the sizes of its terms."""
        edge_gains = np.empty(len(self.problem.edges))
        term_sizes = np.empty(len(self.problem.edges))
        block_size = max(1, MAX_BLOCK_TERMS // left.shape[1])
        for first in range(0, edge_gains.size, block_size):
            part = slice(first, first + block_size)
            terms = self._terms_of_edge_gains(left, right, part)
            edge_gains[part] = terms.sum(axis=1)
            term_sizes[part] = np.abs(terms).sum(axis=1)
        return edge_gains, term_sizes

    def _gains_by_product(
        self, left: FloatArray, right: FloatArray, slem: float
    ) -> tuple[FloatArray, FloatArray] | None:
        """Like `_gains_by_edge`, from the entries of Y. Return None unless that is much faster, and accurate enough."""
        problem = self.problem
        nodes, rank = left.shape
        edges = len(problem.edges)
        if problem.directed or edges * rank < MIN_TERMS_FOR_PRODUCT or edges * min(rank, PRODUCT_SPEEDUP) < nodes**2:
            return None
        # By the Cauchy-Schwarz inequality, this covers the terms of the four entries that make up y_e.
        term_sizes = problem.ends_sum(np.linalg.norm(left, axis=1)) * problem.ends_sum(np.linalg.norm(right, axis=1))
        rounding = EPS * (rank + ROUNDING_ALLOWANCE_ULPS) * (slem + 1 / nodes) * term_sizes.sum()
        if rounding > min(MAX_ROUNDING_OF_PRODUCT, NEGLIGIBLE_GAP_FRACTION * abs(1 - slem)):
            return None
        return problem.edge_gains(left @ right.T), term_sizes

    def _terms_of_edge_gains(self, left: FloatArray, right: FloatArray, part: slice) -> FloatArray:
        """Return a row that sums to y_e for each edge e in `part`, given the scaled factors of Y."""
        u, v = self.problem.edges[part].T
        if not self.problem.directed:
            return np.asarray((left[v] - left[u]) * (right[v] - right[u]))
        terms: FloatArray = left[v] * (right[v] - right[u])
        if self.potentials is None:
            return terms
        return np.column_stack((terms, self.potentials[u], -self.potentials[v]))

    def as_stored(self) -> Certificate:
        """Return the certificate in the precision of `to_dict`."""
        left, right, prices = map(_round_as_stored, (self.left, self.right, self.prices))
        return replace(self, left=left, right=right, prices=prices)

    def to_dict(self) -> dict[str, Any]:
        """Return JSON values that `from_dict` can read back. Large certificates are stored in single precision.

        ``edges`` and the limits ``nonnegative``, ``self_weights``, ``upper`` and ``directed`` are those of the problem.
        ``left`` and ``right`` are the factors of Y; ``signs`` replaces ``right`` if the columns of ``right`` are those
        of ``left`` times 1 or -1. Each array with n rows, including ``prices``, is stored as ``{"type": "<f8" or "<f4",
        "columns": r, "base64": ...}``, which encodes n * r little-endian numbers, row by row.
        """
        problem = self.problem
        signs = np.where((self.left * self.right).sum(axis=0) < 0, -1, 1)
        mirrored = bool(np.array_equal(self.right, self.left * signs))
        content: dict[str, Any] = {
            "nonnegative": problem.nonnegative,
            "self_weights": problem.self_weights,
            "directed": problem.directed,
            "edges": problem.edges.tolist(),
            "left": _encode_array(self.left),
            "prices": _encode_array(self.prices),
        }
        if mirrored:
            content["signs"] = signs.tolist()
        else:
            content["right"] = _encode_array(self.right)
        if self.potentials is not None:
            content["potentials"] = _encode_array(self.potentials)
        if problem.upper is not None:
            content["upper"] = [bound if np.isfinite(bound) else None for bound in problem.upper.tolist()]
        return content

    @classmethod
    def from_dict(cls, nodes: int, content: Mapping[str, Any]) -> Certificate:
        """Read a certificate for a graph with `nodes` nodes."""
        try:
            edges = np.array(content["edges"], dtype=np.int64).reshape(-1, 2)
            upper = content.get("upper")
            if ((edges < 0) | (edges >= nodes)).any():
                raise ValueError(f"an edge has a node outside 0 to {nodes - 1}")
            if upper is not None:
                upper = np.array([np.inf if bound is None else float(bound) for bound in upper]).reshape(len(edges))
            self_weights = content["self_weights"]
            if self_weights not in ("free", "nonnegative", "zero"):
                raise ValueError(f"self_weights must be 'free', 'nonnegative' or 'zero', got {self_weights!r}")
            nonnegative = content["nonnegative"] is True
            directed = content.get("directed", False) is True
            problem = WeightProblem(nodes, edges, nonnegative, self_weights, upper, directed)
            left = _decode_array(content["left"], nodes)
            if "signs" in content:
                right = left * np.sign(np.array(content["signs"], dtype=np.float64)).reshape(left.shape[1])
            else:
                right = _decode_array(content["right"], nodes).reshape(left.shape)
            potentials = None
            if "potentials" in content:
                potentials = _decode_array(content["potentials"], nodes).reshape(nodes)
            prices = _decode_array(content["prices"], nodes).reshape(nodes)
            return cls(problem, left, right, prices, potentials)
        except KeyError as error:
            raise ScheduleError(f"the certificate lacks the key {error.args[0]!r}") from None
        except (TypeError, ValueError, OverflowError) as error:
            raise ScheduleError(f"the certificate is malformed: {error}") from None


def _stored_dtype(values: FloatArray) -> str:
    return "<f8" if values.size < MIN_FLOAT32_ARRAY_SIZE else "<f4"


def _round_as_stored(values: FloatArray) -> FloatArray:
    return np.ascontiguousarray(values, dtype=_stored_dtype(values)).astype(np.float64)


def _encode_array(values: FloatArray) -> dict[str, Any]:
    dtype = _stored_dtype(values)
    text = base64.b64encode(np.ascontiguousarray(values, dtype=dtype).tobytes()).decode("ascii")
    columns = values.shape[1] if values.ndim == 2 else 1
    return {"type": dtype, "columns": columns, "base64": text}


def _decode_array(stored: Mapping[str, Any], nodes: int) -> FloatArray:
    if stored["type"] not in ("<f8", "<f4"):
        raise ValueError(f"numbers must be stored as '<f8' or '<f4', got {stored['type']!r}")
    values = np.frombuffer(base64.b64decode(stored["base64"], validate=True), dtype=stored["type"])
    columns = int(stored["columns"])
    if values.size != nodes * columns:
        raise ValueError(f"{nodes} rows of {columns} numbers were expected, found {values.size} numbers")
    if not np.isfinite(values).all():
        raise ValueError("a number is not finite")
    return np.asarray(values, dtype=np.float64).reshape(nodes, columns)


@dataclass(frozen=True)
class SolverIterate:
    """The state of a solver: feasible weights, an upper bound on their SLEM, and a lower bound on the optimum.

    ``certificate()`` returns the dual point that proves `lower`. It can be slow, so it is computed on demand.
    `precondition` turns a gradient into a change of the weights that affects the SLEM and the limits little. Only some
    solvers have it, and it is valid until their next step.
    """

    weights: FloatArray
    upper: float
    lower: float
    certificate: Callable[[], Certificate]
    precondition: Callable[[FloatArray], FloatArray] | None = None

    @property
    def width(self) -> float:
        """The duality gap relative to the spectral gap, (upper - lower)/(1 - upper)."""
        return relative_duality_gap(self.upper, self.lower)

    def best_of_both(self, other: SolverIterate | None) -> SolverIterate:
        """Combine this iterate with an earlier one: keep the better weights and the better lower bound."""
        if other is None:
            return self
        best_primal = min(self, other, key=lambda iterate: iterate.upper)
        best_dual = max(self, other, key=lambda iterate: iterate.lower)
        return SolverIterate(
            best_primal.weights, best_primal.upper, best_dual.lower, best_dual.certificate, self.precondition
        )


def min_bound_after_truncation(upper: float, lower: float) -> float:
    """Return what a certificate of the bound `lower` must still prove at a low rank."""
    return lower - max(MAX_TRUNCATION_LOSS * (upper - lower), NEGLIGIBLE_GAP_FRACTION * (1 - upper))


def truncate_certificate(certificate: Certificate, upper: float) -> Certificate:
    """Return a low-rank certificate that proves nearly the same bound.

    The dual matrix Y is truncated to its eigenvalues of largest magnitude. `upper` is the SLEM of the weights found.
    """
    left, right = (factor - factor.mean(axis=0) for factor in (certificate.left, certificate.right))
    basis, triangle = np.linalg.qr(left)
    values, vectors = np.linalg.eigh(triangle @ (right.T @ basis))
    values /= (left * left).sum()  # the scale to which the prices refer
    return _certificate_from_eigenpairs(certificate.problem, values, basis @ vectors, certificate.prices, upper)


def factorise_dual_matrix(problem: WeightProblem, dual: FloatArray, prices: FloatArray, upper: float) -> Certificate:
    """Return a low-rank certificate for a symmetric dual matrix Y, and `prices` on the same scale."""
    means = dual.mean(axis=0)
    values, vectors = np.linalg.eigh(dual - means - means[:, None] + means.mean())
    return _certificate_from_eigenpairs(problem, values, vectors, prices, upper)


def _certificate_from_eigenpairs(
    problem: WeightProblem, values: FloatArray, vectors: FloatArray, prices: FloatArray, upper: float
) -> Certificate:
    """Keep as few eigenpairs of Y as prove nearly the same bound as all of them."""
    order = np.argsort(-np.abs(values))
    values = values[order]
    norm = np.abs(values).sum() or 1.0  # Y may be 0 if the weights average exactly
    columns = np.ascontiguousarray(vectors[:, order] * np.sqrt(np.abs(values)))
    signs = np.sign(values)

    def truncated_to_rank(count: int) -> Certificate:
        leading_columns = columns[:, :count]
        return Certificate(problem, leading_columns, leading_columns * signs[:count], prices / norm)

    full_bound = truncated_to_rank(len(values)).bound(upper)
    min_bound = min_bound_after_truncation(upper, full_bound)
    # The bound usually grows with the number of columns, so bisection applies.
    rank = bisect_left(range(len(values)), True, lo=1, key=lambda k: truncated_to_rank(k).bound(upper) >= min_bound)
    return truncated_to_rank(rank)
