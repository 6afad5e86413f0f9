"""Weights of the edges of a period that bring the product of its rounds near J, and fractions that make it J.

A round is W = I - sum_e w_e d_e d_e^T with d_e = e_a - e_b. The derivative of the product by w_e is -l_e r_e^T, with
l_e what the later rounds make of d_e and r_e what the earlier ones do: scalar products of these are all that
Gauss-Newton steps need.

Arrays are of many periods, called chains: edges have the shape (chains, rounds, edges, 2), their weights w and whether
they are used (chains, rounds, edges), and the vectors d_e are the columns of D, (chains, rounds, n, edges).

Solutions of the equations of exact averaging often come in families. As long as a weight can move with the equations
holding, it is set to a simple fraction nearby and the others follow; what is left are points, and weights of isolated
rational points show in their digits. Whether the fractions are right is for `prove_exact_averaging` to say.
"""

from __future__ import annotations

import time
from collections.abc import Sequence
from fractions import Fraction
from typing import NamedTuple

import numpy as np

from topokit.matrix import BoolArray, FloatArray, IntArray, MixingMatrix

LARGEST = 100.0  # size of a weight that may have any sign
LARGEST_DENOMINATOR = 5_000
ROUNDING = 1e-10  # a random number is this near such a fraction in 1 of 300 cases
SIMPLE = 6  # largest denominator of the fractions that free weights are set to
TRIED = 8  # of them


class WeightLimits(NamedTuple):
    """What weights must keep to; one whose limits are equal stays as it is."""

    low: FloatArray  # shape (chains, rounds, edges)
    high: FloatArray
    sums: bool  # whether those of a node add up to 1 at most


def incidence(edges: IntArray, used: IntArray | BoolArray, nodes: int) -> FloatArray:
    """Return the vectors d_e as columns; 0 for edges that are not used or join a node with itself."""
    chains, rounds, count, _ = edges.shape
    result = np.zeros((chains, rounds, nodes, count))
    b, t, e = np.ogrid[:chains, :rounds, :count]
    result[b, t, edges[..., 0], e] = used > 0
    result[b, t, edges[..., 1], e] -= used > 0
    return result


def products(D: FloatArray, w: FloatArray) -> tuple[list[FloatArray], list[FloatArray]]:
    """Return the products of the rounds before each, at the end that of all, and of those after each."""
    chains, rounds, n, _ = D.shape
    W = np.eye(n) - (D * w[:, :, None, :]) @ D.swapaxes(2, 3)
    one = np.broadcast_to(np.eye(n), (chains, n, n))
    before, after = [one], [one]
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


def fit_weights(D: FloatArray, w: FloatArray, limits: WeightLimits, iterations: int) -> tuple[FloatArray, FloatArray]:
    """Bring the product of every chain near J, by Levenberg-Marquardt steps from w.

    Also returns ||product - J||_F^2 of each chain, which is never more than at the start.
    """
    free = (limits.high > limits.low).reshape(len(D), -1)
    both, identity = free[:, :, None] & free[:, None, :], np.eye(free.shape[1])
    touches, damping = (D != 0).astype(np.float64), np.full((len(D), 1, 1), 1e-2)
    w = _within(w, limits, touches)
    normal, slope, squares = _linearised(D, w)
    for _ in range(iterations):
        step = np.linalg.solve(normal * both + damping * identity, (slope * free)[..., None])
        trial = _within(w + step.reshape(w.shape), limits, touches)
        there = _linearised(D, trial)
        better = there[2] < squares
        for old, new in zip((w, normal, slope, squares), (trial, *there), strict=True):
            old[better] = new[better]
        damping = np.clip(np.where(better[:, None, None], 0.3, 5) * damping, 1e-12, 1e4)
    return w, squares


def _linearised(D: FloatArray, w: FloatArray) -> tuple[FloatArray, FloatArray, FloatArray]:
    """Return matrix and right-hand side of the normal equations of each chain, and ||product - J||_F^2."""
    before, after = products(D, w)
    left = np.concatenate([after[t] @ D[:, t] for t in range(D.shape[1])], axis=2)
    right = np.concatenate([before[t].swapaxes(1, 2) @ D[:, t] for t in range(D.shape[1])], axis=2)
    error = before[-1] - 1 / D.shape[2]
    normal = (left.swapaxes(1, 2) @ left) * (right.swapaxes(1, 2) @ right)
    return normal, ((error @ right) * left).sum(axis=1), (error * error).sum((1, 2))


def _within(w: FloatArray, limits: WeightLimits, touches: FloatArray) -> FloatArray:
    """Bring weights within their limits, and the sums at nodes: an edge gives way by its more crowded end."""
    w = np.clip(w, limits.low, limits.high)
    if not limits.sums:
        return w
    crowded = (touches @ w[..., None])[..., 0]
    most = (touches * crowded[..., None]).max(axis=2, initial=1.0)
    return np.asarray(np.where(limits.high > limits.low, w / most, w), dtype=np.float64)


def exact_weights(
    edges: IntArray, used: BoolArray, weights: FloatArray, nodes: int, nonnegative: bool, deadline: float
) -> tuple[FloatArray, list[list[Fraction]] | None]:
    """Solve for exact averaging from weights close to it, and guess the fractions; None if they do not look like any.

    Edges and weights are those of one period; those that are not used carry nothing.
    """
    D = incidence(edges[None], used[None], nodes)
    on = np.abs(D[0]).sum(axis=1) > 0
    w, high = np.where(on, weights, 0.0), np.where(on, 1.0 if nonnegative else LARGEST, 0.0)
    low = 0.0 * high if nonnegative else -high

    def solved(start: FloatArray, fixed: FloatArray, iterations: int) -> tuple[FloatArray, bool]:
        known = ~np.isnan(fixed)
        start = np.where(known, fixed, start)
        limits = WeightLimits(np.where(known, fixed, low)[None], np.where(known, fixed, high)[None], nonnegative)
        found, squares = fit_weights(D, start[None], limits, iterations)
        return found[0], bool(squares[0] < 1e-22)  # ||product - J||_F^2 of a solution

    fixed = np.where(on, np.nan, 0.0)
    w, good = solved(w, fixed, 60)
    if not good:
        return w, None
    while time.monotonic() < deadline:
        at = _most_movable(D, w, np.isnan(fixed))
        if at is None:
            break
        for value in _simple_fractions(float(w[at]), float(low[at]), float(high[at])):
            trial = fixed.copy()
            trial[at] = value
            found, good = solved(w, trial, 30)
            if good:
                w, fixed = found, trial
                break
        else:
            fixed[at] = w[at]  # no simple fraction: the others may still be simple
    fractions = [[_fraction(float(x)) for x in row] for row in w]
    off = np.array([[float(f) for f in row] for row in fractions]) - w
    return w, fractions if (np.abs(off) < ROUNDING).all() else None


def _most_movable(D: FloatArray, w: FloatArray, free: BoolArray) -> tuple[int, int] | None:
    """Return the weight that moves most along the solutions, or None if they are isolated."""
    which = np.flatnonzero(free)
    values, vectors = np.linalg.eigh(_linearised(D, w[None])[0][0][np.ix_(which, which)])
    null = vectors[:, values < 1e-10]
    if not null.size:
        return None
    t, e = divmod(int(which[(null * null).sum(axis=1).argmax()]), w.shape[1])
    return t, e


def _fraction(value: float) -> Fraction:
    """Return the simplest fraction within rounding."""
    for largest in (12, 100, 1000, LARGEST_DENOMINATOR):
        found = Fraction(value).limit_denominator(largest)
        if abs(float(found) - value) < ROUNDING:
            return found
    return found


def _simple_fractions(value: float, low: float, high: float) -> list[float]:
    near = {Fraction(round(value * q) + shift, q) for q in range(1, SIMPLE + 1) for shift in (-1, 0, 1)}
    inside = [f for f in near if low <= f <= high]
    inside.sort(key=lambda f: (abs(float(f) - value) + 0.05 * f.denominator, f))
    return [float(f) for f in inside[:TRIED]]


def rounds_of(
    nodes: int, edges: Sequence[Sequence[tuple[int, int]]], weights: Sequence[Sequence[Fraction | float]]
) -> tuple[MixingMatrix, ...]:
    """Make the rounds I - sum w (e_a - e_b)(e_a - e_b)^T; parallel edges add up."""
    rounds = []
    for pairs, values in zip(edges, weights, strict=True):
        entries: dict[tuple[int, int], Fraction | float] = {}
        own: list[Fraction | float] = [Fraction(1)] * nodes
        for (a, b), w in zip(pairs, values, strict=True):
            if a == b or w == 0:
                continue
            for i, j in ((a, b), (b, a)):
                entries[i, j] = entries.get((i, j), Fraction(0)) + w
                own[i] = own[i] - w
        for i, value in enumerate(own):
            if abs(float(value)) > (0 if isinstance(value, Fraction) else 1e-15):  # not what rounding leaves of 0
                entries[i, i] = value
        target, source = np.array(sorted(entries), dtype=np.int64).T
        listed = [entries[key] for key in sorted(entries)]
        if all(isinstance(value, Fraction) for value in listed):
            rounds.append(MixingMatrix.from_fractions(nodes, target, source, listed))  # type: ignore[arg-type]
        else:
            rounds.append(MixingMatrix.from_entries(nodes, target, source, [float(value) for value in listed]))
    return tuple(rounds)
