"""Fit the edge weights of a period so that its product approaches J, and recover fractions that make it exact.

A round is W = I - sum_e w_e d_e d_e^T with d_e = e_a - e_b. The derivative of the product by w_e is -l_e r_e^T, where
l_e is d_e multiplied by the later rounds, and r_e is d_e multiplied by the earlier rounds. Gauss-Newton steps need only
inner products of these vectors.

Arrays hold a batch of periods, called chains. The edges have the shape (chains, rounds, edges, 2). Their weights w and
the mask of used edges have the shape (chains, rounds, edges). The vectors d_e are the columns of D, which has the shape
(chains, rounds, n, edges).

The equations of exact averaging often have continuous families of solutions. While some weight is still free, it is
fixed at a simple fraction nearby and the other weights are refitted. This ends at an isolated solution, whose rational
weights can be recognised from their digits. `prove_exact_averaging` then verifies the fractions.
"""

from __future__ import annotations

import time
from collections import defaultdict
from collections.abc import Iterable, Sequence
from fractions import Fraction

import numpy as np

from topokit.kinds.kind import matrix_of_entries
from topokit.matrix import BoolArray, FloatArray, IntArray, MixingMatrix

Exchange = tuple[int, int, Fraction | float]  # two nodes, and the weight of their edge

MAX_ABS_WEIGHT = 100.0  # maximum absolute weight, if negative weights are allowed
# Periods with more weights are fitted one at a time, because one step for a whole batch takes seconds.
MAX_BATCHED_WEIGHTS = 500
MAX_DENOMINATOR = 5_000
FRACTION_TOLERANCE = 1e-10  # tolerance for recognising a fraction; a random number passes in about 1 of 300 cases
MAX_SIMPLE_DENOMINATOR = 6  # largest denominator of the fractions that free weights are set to
FRACTIONS_PER_WEIGHT = 8  # number of simple fractions that are tried for each free weight


def incidence_matrices(edges: IntArray, used: IntArray | BoolArray, nodes: int) -> FloatArray:
    """Return the incidence matrix of every round, shape (chains, rounds, nodes, edges).

    The column of an edge (a, b) is e_a - e_b. It is zero for unused edges and for self-loops.
    """
    chains, rounds, count, _ = edges.shape
    result = np.zeros((chains, rounds, nodes, count))
    b, t, e = np.ogrid[:chains, :rounds, :count]
    result[b, t, edges[..., 0], e] = used > 0
    result[b, t, edges[..., 1], e] -= used > 0
    return result


def partial_products(D: FloatArray, w: FloatArray) -> tuple[list[FloatArray], list[FloatArray]]:
    """Return two lists of partial products of the rounds, for a batch of periods.

    Entry t of the first list is the product of the rounds before round t; an extra last entry is the full product.
    Entry t of the second list is the product of the rounds after round t.
    """
    chains, rounds, n, _ = D.shape
    W = np.eye(n) - (D * w[:, :, None, :]) @ D.swapaxes(2, 3)
    one = np.broadcast_to(np.eye(n), (chains, n, n))
    before = [one]
    after = [one]
    for t in range(rounds):
        before.append(W[:, t] @ before[-1])
    for t in range(rounds - 1, 0, -1):
        after.append(after[-1] @ W[:, t])
    return before, after[::-1]


def error_norms(product: FloatArray) -> FloatArray:
    """Compute ||product - J||_2 of each chain, shape (chains,)."""
    error = product - 1 / product.shape[1]
    squares = np.linalg.eigvalsh(error.swapaxes(1, 2) @ error)[:, -1]
    return np.asarray(np.sqrt(np.maximum(squares, 0.0)), dtype=np.float64)


def fit_weights(
    D: FloatArray, w: FloatArray, free: BoolArray, nonnegative: bool, iterations: int, deadline: float = np.inf
) -> tuple[FloatArray, FloatArray]:
    """Minimise ||product - J||_F^2 for each period in a batch, by Levenberg-Marquardt steps.

    Only the weights in the mask `free` are optimised. Return the weights and the final squared error of each period,
    which is never larger than the initial one. No step begins after the `deadline`.
    """
    if len(D) > 1 and w[0].size > MAX_BATCHED_WEIGHTS:
        slices = (slice(k, k + 1) for k in range(len(D)))
        fits = [fit_weights(D[k], w[k], free[k], nonnegative, iterations, deadline) for k in slices]
        return np.concatenate([weights for weights, _ in fits]), np.concatenate([errors for _, errors in fits])
    touches = (D != 0).astype(np.float64)
    damping = np.full((len(D), 1, 1), 1e-2)

    def clip_weights(w: FloatArray) -> FloatArray:
        """Clip weights to their limits, and scale each edge down by the larger overload at its two ends."""
        w = np.clip(w, *_weight_range(nonnegative))
        if not nonnegative:
            return w
        node_totals = touches @ w[..., None]
        return np.where(free, w / (touches * node_totals).max(axis=2, initial=1.0), w)

    w = clip_weights(w)
    if time.monotonic() > deadline:
        return w, ((partial_products(D, w)[0][-1] - 1 / D.shape[2]) ** 2).sum((1, 2))
    is_free = free.reshape(len(D), -1)
    both_free = is_free[:, :, None] & is_free[:, None, :]
    identity = np.eye(is_free.shape[1])
    normal, slope, squares = _normal_equations(D, w)
    for _ in range(iterations):
        if time.monotonic() > deadline:
            break
        step = np.linalg.solve(normal * both_free + damping * identity, (slope * is_free)[..., None])
        trial = clip_weights(w + step.reshape(w.shape))
        trial_normal, trial_slope, trial_squares = _normal_equations(D, trial)
        better = trial_squares < squares
        w[better] = trial[better]
        normal[better] = trial_normal[better]
        slope[better] = trial_slope[better]
        squares[better] = trial_squares[better]
        damping = np.clip(np.where(better[:, None, None], 0.3, 5) * damping, 1e-12, 1e4)
    return w, squares


def _normal_equations(D: FloatArray, w: FloatArray) -> tuple[FloatArray, FloatArray, FloatArray]:
    """Return each chain's normal equations (matrix and right-hand side), and its error ||product - J||_F^2."""
    before, after = partial_products(D, w)
    left = np.concatenate([after[t] @ D[:, t] for t in range(D.shape[1])], axis=2)
    right = np.concatenate([before[t].swapaxes(1, 2) @ D[:, t] for t in range(D.shape[1])], axis=2)
    error = before[-1] - 1 / D.shape[2]
    normal = (left.swapaxes(1, 2) @ left) * (right.swapaxes(1, 2) @ right)
    return normal, ((error @ right) * left).sum(axis=1), (error * error).sum((1, 2))


def _weight_range(nonnegative: bool) -> tuple[float, float]:
    if nonnegative:
        return 0.0, 1.0
    return -MAX_ABS_WEIGHT, MAX_ABS_WEIGHT


def refine_to_exact_weights(
    edges: IntArray, used: BoolArray, weights: FloatArray, nodes: int, nonnegative: bool, deadline: float
) -> tuple[FloatArray, list[list[Fraction]] | None]:
    """Refine nearly exact weights, and return them with the matching fractions, or with None if no fractions match.

    The edges and weights describe one period. Edges that are not `used` are ignored.
    """
    D = incidence_matrices(edges[None], used[None], nodes)
    free = np.abs(D[0]).sum(axis=1) > 0

    def refit(start: FloatArray, iterations: int) -> tuple[FloatArray, bool]:
        fitted, squares = fit_weights(D, start[None], free[None], nonnegative, iterations, deadline)
        return fitted[0], bool(squares[0] < 1e-22)  # ||product - J||_F^2 of a solution

    w, is_solution = refit(weights * free, 60)
    if not is_solution:
        return w, None
    while time.monotonic() < deadline:
        index = _least_determined_weight(D, w, free)
        if index is None:
            break
        # Fix this weight even if no simple fraction fits, because the other weights may still become fractions.
        free[index] = False
        for value in _nearby_simple_fractions(float(w[index]), *_weight_range(nonnegative)):
            trial = w.copy()
            trial[index] = value
            fitted, is_solution = refit(trial, 30)
            if is_solution:
                w = fitted
                break
    fractions = [[Fraction(float(x)).limit_denominator(MAX_DENOMINATOR) for x in row] for row in w]
    rounding_errors = np.array([[float(f) for f in row] for row in fractions]) - w
    if (np.abs(rounding_errors) < FRACTION_TOLERANCE).all():
        return w, fractions
    return w, None


def _least_determined_weight(D: FloatArray, w: FloatArray, free: BoolArray) -> tuple[int, int] | None:
    """Return the weight that varies most along the family of solutions, or None if the solution is isolated."""
    free_indices = np.flatnonzero(free)
    values, vectors = np.linalg.eigh(_normal_equations(D, w[None])[0][0][np.ix_(free_indices, free_indices)])
    null_space = vectors[:, values < 1e-10]
    if not null_space.size:
        return None
    t, e = divmod(int(free_indices[(null_space * null_space).sum(axis=1).argmax()]), w.shape[1])
    return t, e


def _nearby_simple_fractions(value: float, low: float, high: float) -> list[float]:
    near = {Fraction(round(value * q) + shift, q) for q in range(1, MAX_SIMPLE_DENOMINATOR + 1) for shift in (-1, 0, 1)}
    inside = [f for f in near if low <= f <= high]
    inside.sort(key=lambda f: (abs(float(f) - value) + 0.05 * f.denominator, f))
    return [float(f) for f in inside[:FRACTIONS_PER_WEIGHT]]


def matrix_from_exchanges(nodes: int, exchanges: Iterable[Exchange]) -> MixingMatrix:
    """Build the mixing matrix I - sum w (e_a - e_b)(e_a - e_b)^T from exchanges (a, b, w). Repeated edges add up."""
    entries: dict[tuple[int, int], Fraction | float] = defaultdict(Fraction)
    entries.update({(i, i): Fraction(1) for i in range(nodes)})
    for a, b, w in exchanges:
        if a != b and w:
            for i, j in ((a, b), (b, a)):
                entries[i, j] += w
                entries[i, i] -= w
    # Drop zero entries. A float of at most 1e-15 is a zero with a rounding error.
    nonzero_entries = {}
    for key, w in entries.items():
        tolerance = 0 if isinstance(w, Fraction) else 1e-15
        if abs(float(w)) > tolerance:
            nonzero_entries[key] = w
    return matrix_of_entries(nodes, nonzero_entries)


def matrices_from_edges(
    nodes: int, edges: IntArray, weights: Sequence[Sequence[Fraction | float]]
) -> tuple[MixingMatrix, ...]:
    """Build the mixing matrices of one period from the edges and the weights of each round."""
    rounds = []
    for pairs, round_weights in zip(edges.tolist(), weights, strict=True):
        exchanges = ((a, b, w) for (a, b), w in zip(pairs, round_weights, strict=True))
        rounds.append(matrix_from_exchanges(nodes, exchanges))
    return tuple(rounds)
