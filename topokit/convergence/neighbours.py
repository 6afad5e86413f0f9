"""The effective number of neighbours: the number of nodes over which gradient noise is effectively averaged.

In the random walk x <- W (sqrt(decay) x + noise), every node adds noise of variance 1 in every round, older noise
decays, and the rounds average the noise over nodes. An isolated node would have the variance 1/(1 - decay). The
effective number of neighbours is the factor by which mixing reduces this variance: 1 without communication, and n with
exact averaging. Unlike the spectral gap, it measures the value of a topology *during* training. Noise that decays
before it has spread does not count, so a large ring and an infinite ring are equivalent.

Because rows sum to 1, mixing preserves the mean of the noise, which contributes 1/(1 - decay) to the total variance of
all nodes. The remaining variance is called the *excess*, and is what this module computes for each node.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from math import ceil, log, sqrt
from typing import Any, ClassVar, Literal, TypeAlias

import numpy as np
import scipy  # loads its subpackages on first use, which shortens the start of a command
from scipy.sparse.linalg import LinearOperator, cg, lgmres

from topokit.convergence.expectation import expected_contraction, expected_squared_mode_factors, second_moment_terms
from topokit.convergence.pairwise.moments import PlainMoment
from topokit.convergence.round_sample import sample_of
from topokit.errors import ConvergenceError, InputError
from topokit.kinds import Cyclic, Drawn, Kind, Matchings, Pairwise, Sampled, Teleport
from topokit.kinds.faults import find_property_violation, find_wrong_sum
from topokit.kinds.kind import HasRule
from topokit.matrix import FloatArray, MatrixLike, MixingMatrix
from topokit.matrix.trace import Trace
from topokit.spectral import is_symmetric
from topokit.spectral.one_matrix import spectrum_from_norm
from topokit.spectral.periods import squared_fourier_moduli
from topokit.text.inexact import Estimated

__all__ = ["DECAY", "EffectiveNeighbours", "effective_neighbours", "neighbours_by_decay"]

DECAY = 0.99
# Relative rounding error of the covariance, which is up to 1/(1 - decay) times the noise.
COVARIANCE_ROUNDING_ERROR = 1e-14
DOUBLING_TOLERANCE = 1e-12  # the part of the covariance that may be left out
MAX_DOUBLINGS = 64  # noise that has not decayed after 2^64 periods never does
DENSE_SPEEDUP = 16  # of a multiplication in a dense product, against one in a sparse product
ROUND_WORK_PER_NODE = 4  # a round's passes over the covariance cost as much as this many weights per node
# These limits on the nodes keep the exact method and the simulation within seconds.
MAX_EXACT_NODES = 1500
MAX_SIMULATED_NODES = 300
NUM_SAMPLED_ROUNDS = 200  # number of rounds that are sampled if there is no formula
# The walk itself is simulated for the rounds of a function.
WALK_ROUNDS = 2048
WALK_BATCHES = 8
WALK_ENTRIES = 4096  # nodes times independent walks
BURST_WIDENING = 2  # of the interval's lower half, if there are negative weights
WALK_BURN_IN_TOLERANCE = 0.003  # the share of the variance that may be missing when the measurement begins

Method = Literal["closed form", "Fourier", "eigenvalues", "Lyapunov", "stochastic trace", "simulation"]
CovarianceMap: TypeAlias = Callable[[FloatArray], FloatArray]  # X -> E[W X W^T]


@dataclass(frozen=True)
class EffectiveNeighbours:
    """The number of nodes over which gradient noise is effectively averaged.

    Attributes
    ----------
    value
        From 1 (no communication) to n (exact averaging in every round). It is always below n for rounds that are only
        row-stochastic, and can be below 1 for weights that amplify differences.
    decay
        Fraction of the variance that remains after a round. Noise persists for about 1/(1 - decay) rounds.
    method
        How the value was computed. "simulation" samples rounds, and "stochastic trace" samples vectors; all other
        methods are exact up to rounding. "Lyapunov" solves the linear equation of the stationary covariance.
    interval, confidence, probes
        For "stochastic trace" and the rounds of a function: a confidence interval, its level, and the number of
        sampled vectors.
    worst : float or None
        The value of the node with the largest variance, which Vogels et al. use. `value` comes from the mean variance.
        It is None if there is an interval.
    """

    value: float
    decay: float
    method: Method
    interval: tuple[float, float] | None = None
    confidence: float | None = None
    probes: int | None = None
    worst: float | None = None
    _unit: ClassVar[str] = "round"

    def sentence(self) -> str:
        """Describe the value and how it was computed.

        Examples
        --------
        >>> EffectiveNeighbours(13.0647, 0.99, "Fourier").sentence()
        'noise from the last 100 rounds is effectively averaged over 13.06 nodes (by Fourier transform)'
        """
        method_phrases = {
            "closed form": "a closed form",
            "Fourier": "Fourier transform",
            "Lyapunov": "the Lyapunov equation",
        }
        rounds = f"one {self._unit}"
        if self.decay:
            rounds = f"the last {1 / (1 - self.decay):.4g} {self._unit}s"
        how = method_phrases.get(self.method, self.method)
        if self.interval is not None:
            how += f"; {self.interval[0]:.4g} to {self.interval[1]:.4g} with confidence {self.confidence:g}"
        nodes = f"{self.value:.4g} nodes"
        if self.interval is not None and self.method == "simulation":
            nodes = f"about {self.value:.3g} nodes"
        if self.worst is not None and f"{self.worst:.4g}" != f"{self.value:.4g}":
            nodes += f", and over {self.worst:.4g} at the worst node"
        return f"noise from {rounds} is effectively averaged over {nodes} (by {how})"


class PairwiseNeighbours(EffectiveNeighbours):
    """The effective neighbours of a pairwise schedule, whose decay is per gradient step."""

    _unit = "step"


def effective_neighbours(
    what: HasRule | Kind | MatrixLike,
    decay: float = DECAY,
    *,
    probes: int = 16,
    confidence: float = 0.99,
    seed: int = 0,
) -> EffectiveNeighbours:
    """Compute the effective number of neighbours of a schedule, or of one mixing matrix that is used in every round.

    Parameters
    ----------
    what
        A schedule, or a matrix of shape (n, n) whose rows sum to 1.
    decay : float, default 0.99
        Fraction of the variance that remains after a round, at least 0 and below 1. For SGD with step size s on a
        quadratic of curvature h, it is (1 - s h)^2. Noise persists for about 1/(1 - decay) rounds. The default of 100
        rounds is long enough to distinguish a ring, a torus and a hypercube, and short enough that they do not all look
        like the complete graph. For `Pairwise`, the decay is per unit of time, so the decay per event is decay^(1 / sum
        of the rates).
    probes, confidence, seed
        If the value is estimated: the number of random vectors, the level of the confidence interval, and the seed of
        the vectors.

    Notes
    -----
    The value is n / ((1 - decay) tr C), where C is the covariance of the nodes after a round. For a symmetric matrix tr
    C is the sum of lambda^2 / (1 - decay lambda^2) over all eigenvalues, including the eigenvalue 1. For a period, C is
    averaged over the rounds of the period; for random rounds, C is the expected covariance.

    Rounds that are translation-invariant on a product of cycles (circulant ones, tori, hypercubes) use a Fourier
    transform at any size, and most samplers have a closed form. Up to 1,500 nodes, one symmetric matrix is decomposed,
    and for other rounds the equation for the covariance is solved. The trace of a larger symmetric matrix is estimated
    from random vectors. For kinds without a formula, 200 rounds are sampled, up to 300 nodes: the value is up to a
    percent too small. For the rounds of a function, the walk is simulated.

    References
    ----------
    .. [1] T. Vogels, H. Hendrikx, M. Jaggi, "Beyond spectral gap: the role of the topology in decentralized learning",
       NeurIPS 2022 (arXiv 2206.03093), section 4.

    Examples
    --------
    >>> from topokit import design
    >>> [round(effective_neighbours(design(name, 64)).value, 1) for name in ("ring", "torus", "hypercube", "complete")]
    [17.8, 50.2, 56.8, 64.0]
    >>> effective_neighbours(design("random-matching", 64)).method
    'closed form'
    >>> tree = effective_neighbours(design("tree", 31), decay=0.9)
    >>> round(tree.value, 1), round(tree.worst, 1)
    (5.1, 3.9)
    """
    if not 0 <= decay < 1:
        raise InputError(f"decay must be at least 0 and below 1, got {decay}")
    if probes < 2:
        raise InputError(f"an interval needs at least 2 probes, got {probes}")
    if not 0 < confidence < 1:
        raise InputError(f"confidence must be between 0 and 1, got {confidence}")
    kind = _as_supported_kind(what)
    if kind.is_black_box:
        return _estimate_by_random_walks(kind, decay, confidence, seed)
    symmetric_round = _single_symmetric_round(kind)
    if (
        symmetric_round is not None
        and kind.nodes > MAX_EXACT_NODES
        and squared_fourier_moduli([symmetric_round]) is None
    ):
        return _estimate_by_stochastic_trace(symmetric_round, decay, probes, confidence, seed)
    per_round = decay
    if isinstance(kind, Pairwise):  # its decay is per unit of time, and a round is one event
        per_round = decay ** (1 / kind.averagings_per_step)
    method, excess = _excess_variance(kind, per_round)
    if isinstance(kind, Drawn):  # a sampler treats all nodes alike, so they differ only by the error of a simulation
        excess = float(np.mean(excess))
    value = kind.nodes / (1 + (1 - per_round) * float(np.mean(excess)))
    worst = kind.nodes / (1 + (1 - per_round) * float(np.max(excess)))
    result_type = PairwiseNeighbours if isinstance(kind, Pairwise) else EffectiveNeighbours
    return result_type(value, float(decay), method, worst=worst)


def neighbours_by_decay(
    what: HasRule | Kind | MatrixLike,
    decays: Sequence[float],
    *,
    probes: int = 16,
    confidence: float = 0.99,
    seed: int = 0,
) -> tuple[EffectiveNeighbours, ...]:
    """Compute the effective numbers of neighbours for several decays; see `effective_neighbours`.

    Examples
    --------
    The longer noise is remembered, the farther it spreads:

    >>> from topokit import design
    >>> found = neighbours_by_decay(design("ring", 64), [0, 0.9, 0.99, 0.999])
    >>> [round(answer.value, 1) for answer in found]
    [3.0, 6.6, 17.8, 44.7]
    """
    return tuple(effective_neighbours(what, decay, probes=probes, confidence=confidence, seed=seed) for decay in decays)


def _as_supported_kind(what: HasRule | Kind | MatrixLike) -> Kind:
    """Return the rule that generates the rounds, or raise `InputError` if the metric is not defined for it."""
    rule: Any = getattr(what, "rule", what)
    kind = rule if isinstance(rule, Kind) else Cyclic([rule])
    reason = None
    if isinstance(kind, Teleport):
        reason = "the models move between nodes; pass Cyclic(team.rounds) of one team instead"
    elif kind.name == "failures":
        reason = "its rounds have failures"
    elif kind.copies != 1:
        reason = "every node keeps two values, and only the first value of each node is averaged"
    elif kind.mixing not in ("doubly-stochastic", "row-stochastic"):
        reason = f"{kind.mixing} rounds are meant for push-sum, which divides the mixed values by a weight"
    if reason is not None:
        raise InputError(f"the effective number of neighbours is not defined for this {kind.name} schedule: {reason}")
    _require_row_stochastic(getattr(kind, "rounds", ()))
    return kind


def _excess_variance(kind: Kind, decay: float) -> tuple[Method, FloatArray | float]:
    """Compute n times each node's excess variance, or one number if all are equal, by the first method that applies."""
    if isinstance(kind, Cyclic):
        squares = squared_fourier_moduli(kind.rounds)
        if squares is not None:
            return "Fourier", _excess_variance_by_modes(squares, decay)
    squares = expected_squared_mode_factors(kind)
    if squares is not None:
        return "Fourier", _excess_variance_by_modes(squares[None], decay)
    if isinstance(kind, Drawn) and kind.sampler.name != "shift-matching":
        factor = expected_contraction(kind)
        if factor is not None:
            # All node permutations (or all shifts) are equally likely, so E[W^T (I - J) W] is a multiple of I - J.
            return "closed form", (kind.nodes - 1) * factor.value / (1 - decay * factor.value)
    if (
        isinstance(kind, Cyclic)
        and isinstance(kind.rounds, Trace)
        and _noise_decays_within_few_periods(kind.rounds, decay)
    ):
        return "Lyapunov", _excess_variance_by_contacts(kind.rounds, decay)
    covariance_map = _covariance_map(kind)
    is_simulated = covariance_map is None and not isinstance(kind, Cyclic)
    max_nodes = MAX_SIMULATED_NODES if is_simulated else MAX_EXACT_NODES
    if kind.nodes > max_nodes:
        raise ConvergenceError(
            f"for this kind of schedule, the effective number of neighbours is computed only up to {max_nodes} nodes, "
            f"got {kind.nodes}"
        )
    symmetric_round = _single_symmetric_round(kind)
    if symmetric_round is not None:
        # Subtracting J turns the constant vector's eigenvalue 1 into 0, which adds nothing to the excess.
        values, vectors = np.linalg.eigh(symmetric_round.to_dense() - 1 / kind.nodes)
        _require_stationary(bool(decay * (values**2).max() < 1), decay)
        return "eigenvalues", kind.nodes * vectors**2 @ (values**2 / (1 - decay * values**2))
    if isinstance(kind, Cyclic):
        return "Lyapunov", _excess_variance_by_doubling(kind.rounds, decay)
    if covariance_map is not None:
        return "Lyapunov", _excess_variance_by_lyapunov(covariance_map, kind.nodes, decay)
    sampled_rounds = [kind.round(t) for t in range(NUM_SAMPLED_ROUNDS)]
    _require_row_stochastic(sampled_rounds)
    sample_mean_map = _covariance_map_of_terms([(1 / NUM_SAMPLED_ROUNDS, W.to_csr()) for W in sampled_rounds])
    return "simulation", _excess_variance_by_lyapunov(sample_mean_map, kind.nodes, decay)


def _single_symmetric_round(kind: Kind) -> MixingMatrix | None:
    """Return the matrix of a schedule that repeats one symmetric round."""
    if isinstance(kind, Cyclic) and kind.period == 1 and is_symmetric(kind.rounds[0]):
        return kind.rounds[0]
    return None


def _estimate_by_stochastic_trace(
    W: MixingMatrix, decay: float, probes: int, confidence: float, seed: int
) -> EffectiveNeighbours:
    """Estimate the excess variance from vectors of random signs (Hutchinson 1990).

    The excess is tr W^2 (I - decay W^2)^-1 without the constant vector. Each sample is a sum over many nodes, and so is
    nearly normal. The confidence interval therefore uses Student's t-distribution.
    """
    if W.weight.min() < 0:  # without negative weights, no eigenvalue has a modulus above 1
        _require_stationary(decay * spectrum_from_norm(W).bounds.upper ** 2 < 1, decay)
    matrix = W.to_csr()
    rng = np.random.default_rng(seed)

    def apply_twice(x: FloatArray) -> FloatArray:
        y = matrix @ (matrix @ x)
        return np.asarray(y - y.mean(), dtype=np.float64)

    operator = LinearOperator(matrix.shape, lambda x: x - decay * apply_twice(x), dtype=np.float64)
    samples = np.empty(probes)
    for probe in range(probes):
        signs = 2.0 * rng.integers(0, 2, W.nodes) - 1
        solution, failed = cg(operator, apply_twice(signs), rtol=1e-5)
        if failed:
            raise ConvergenceError(
                f"the random walk that defines the effective number of neighbours, with decay {decay:g}, mixes too "
                "slowly: use a smaller decay"
            )
        samples[probe] = signs @ solution
    value, low, high = _neighbours_with_interval(samples, W.nodes, decay, confidence)
    return EffectiveNeighbours(value, float(decay), "stochastic trace", (low, high), confidence, probes)


def _estimate_by_random_walks(kind: Kind, decay: float, confidence: float, seed: int) -> EffectiveNeighbours:
    """Estimate the variance by running the walk on a function's rounds, which need not be independent."""
    burn_in = ceil(log(WALK_BURN_IN_TOLERANCE, decay)) if decay else 0
    batch_rounds = max(WALK_ROUNDS - burn_in, 2 * burn_in) // WALK_BATCHES
    walks = ceil(WALK_ENTRIES / kind.nodes)
    sample = sample_of(kind)
    sample.stacks(WALK_ROUNDS)  # this refuses rounds that are too large
    rng = np.random.default_rng(seed)
    mean_weights = np.full(kind.nodes, 1 / kind.nodes)
    state = np.zeros((kind.nodes, walks))
    squares = []
    for t in range(burn_in + WALK_BATCHES * batch_rounds):
        noise = rng.random(state.shape)
        noise -= mean_weights @ noise  # much faster than np.mean along this axis
        noise *= sqrt(12)  # for the variance 1
        state *= sqrt(decay)
        state += noise
        state = sample.operator(t) @ state
        squares.append(np.vdot(state, state) / walks)
        _require_stationary(squares[-1] < 1e100, decay)
    batches = np.reshape(squares[burn_in:], (WALK_BATCHES, -1)).mean(axis=1)
    value, low, high = _neighbours_with_interval(batches, kind.nodes, decay, confidence)
    if kind.violates("nonnegative"):  # a walk that misses their rare bursts of variance also has too small a spread
        low = value * (low / value) ** BURST_WIDENING
    if not Estimated.between(value, low, high).is_usable:
        raise ConvergenceError(f"{len(squares):,} rounds show only that it is between {low:.3g} and {high:.3g}")
    return EffectiveNeighbours(value, float(decay), "simulation", (low, high), confidence, walks)


def _neighbours_with_interval(excess: FloatArray, nodes: int, decay: float, confidence: float) -> list[float]:
    """Return the value and the ends of its interval, from independent measurements of the excess variance."""
    count = len(excess)
    half_width = scipy.special.stdtrit(count - 1, (1 + confidence) / 2) * excess.std(ddof=1) / np.sqrt(count)
    ends = np.maximum(excess.mean() + np.array([0, half_width, -half_width]), 0)
    return list((nodes / (1 + (1 - decay) * ends)).tolist())


def _require_stationary(stationary: bool, decay: float) -> None:
    """Raise `InputError` if the rounds amplify differences between nodes faster than the decay shrinks them."""
    if not stationary:
        raise _not_stationary(decay)


def _not_stationary(decay: float) -> InputError:
    return InputError(
        f"the random walk with decay {decay:g} has no stationary variance: the rounds amplify differences between "
        "nodes, so the effective number of neighbours is not defined"
    )


def _excess_variance_by_modes(squares: FloatArray, decay: float) -> float:
    """Return the excess variance of a period in which round t multiplies the modes' variances by squares[t]."""
    with np.errstate(over="ignore", invalid="ignore"):
        growth = (decay * squares).prod(axis=0)
    _require_stationary(bool(growth.max() < 1), decay)
    variance = np.zeros_like(growth)
    for row in squares:
        variance = row * (decay * variance + 1)
    variance /= 1 - growth  # the fixed point of a period
    total = 0.0
    for row in squares:
        variance = row * (decay * variance + 1)
        total += float(variance.sum())
    return total / len(squares)


def _excess_variance_by_doubling(rounds: Sequence[MixingMatrix], decay: float) -> FloatArray:
    """Return n times each node's excess variance in a period. Each step doubles the periods whose noise is summed.

    This is Smith's method for the equation X = A X A^T + Q, where A is the decayed product of a period, and Q the
    covariance of one period's noise.
    """
    nodes = rounds[0].nodes
    # If the rounds preserve the mean, leaving it out of A saves doublings. Its noise is then counted only in the first
    # periods, which keeps X positive definite.
    preserves_mean = find_property_violation(rounds, "doubly_stochastic") is None
    A = np.eye(nodes) - (1 / nodes if preserves_mean else 0)
    X = np.zeros((nodes, nodes))
    mean_variance = 0.0  # the multiple of J that X holds
    # Sparse products sum the first periods in the time of one doubling.
    work_per_period = sum(W.nonzeros + ROUND_WORK_PER_NODE * nodes for W in rounds)
    with np.errstate(over="ignore", invalid="ignore"):
        for _ in range(max(1, nodes**2 // (DENSE_SPEEDUP * work_per_period))):
            for W in rounds:
                A = W.operator @ A
                A *= sqrt(decay)
                X = _add_noise(_multiply_on_both_sides(W.operator, X), decay)
                mean_variance = decay * mean_variance + 1
        X = _sum_by_doubling(A, X, decay)
    X -= (mean_variance if preserves_mean else 1 / (1 - decay)) / nodes
    total = np.zeros(nodes)
    for W in rounds:
        after = _multiply_on_both_sides(W.operator, X)
        total += nodes * after.diagonal()
        X = _add_noise(after, decay) - 1 / nodes
    return total / len(rounds)


def _add_noise(covariance: FloatArray, decay: float) -> FloatArray:
    """Let a covariance decay, and add the identity, in place."""
    covariance *= decay
    covariance[np.diag_indices_from(covariance)] += 1
    return covariance


def _sum_by_doubling(A: FloatArray, X: FloatArray, decay: float) -> FloatArray:
    """Return the sum of A^k X (A^k)^T over all k, for a positive definite X. X may be overwritten."""
    X = np.asfortranarray(X)
    for _ in range(MAX_DOUBLINGS):
        # With X = L L^T, the missing term A X A^T takes half of the work. Only X's lower triangle is kept up to date.
        L, is_indefinite = scipy.linalg.lapack.dpotrf(X, lower=True, clean=False)
        size = np.vdot(A, A)
        if is_indefinite or not np.isfinite(size):  # the sum has exploded
            break
        factor = scipy.linalg.blas.dtrmm(1.0, L, A.T, lower=True, trans_a=True)
        X = scipy.linalg.blas.dsyrk(1.0, factor, beta=1.0, c=X, trans=True, lower=True, overwrite_c=True)
        if size**2 <= DOUBLING_TOLERANCE and np.isfinite(X).all():  # which bounds the squared norm of A^2
            return np.tril(X) + np.tril(X, -1).T
        A = A @ A
    raise _not_stationary(decay)


def _excess_variance_by_lyapunov(expected: CovarianceMap, nodes: int, decay: float) -> FloatArray:
    """Return n times each node's excess variance under random rounds, computed from the stationary covariance."""
    noise = (np.eye(nodes) - 1 / nodes).ravel()
    operator = LinearOperator(
        (nodes**2,) * 2, lambda x: x - decay * expected(x.reshape(nodes, nodes)).ravel(), dtype=np.float64
    )
    solution, failed = lgmres(operator, noise, rtol=COVARIANCE_ROUNDING_ERROR / (1 - decay), maxiter=200)
    if failed:
        raise ConvergenceError(
            "the effective number of neighbours could not be computed: the solver did not converge for decay "
            f"{decay:g}; try a smaller decay"
        )
    X = solution.reshape(nodes, nodes)
    # The map is positive, so the solution is positive semidefinite if and only if the sum over past noise converges.
    _require_stationary(bool(np.linalg.eigvalsh(X + X.T + 2 / nodes)[0] > 1), decay)
    return np.asarray(nodes * expected(X).diagonal())


def _noise_decays_within_few_periods(trace: Trace, decay: float) -> bool:
    """Return whether `_excess_variance_by_contacts` applies: the noise of a few periods determines the covariance."""
    is_short = decay > COVARIANCE_ROUNDING_ERROR > decay ** (20 * len(trace))
    return is_short and trace.nodes <= MAX_EXACT_NODES and find_property_violation(trace, "nonnegative") is None


def _excess_variance_by_contacts(trace: Trace, decay: float) -> FloatArray:
    """Return n times each node's excess variance in a trace, by changing only the entries of the nodes that meet."""
    covariance = np.zeros((trace.nodes, trace.nodes))
    diagonal = covariance.ravel()[:: trace.nodes + 1]
    noise = 1.0  # new noise grows instead of old noise decaying, which would change all entries
    total = np.zeros(trace.nodes)
    for t in range(-ceil(log(COVARIANCE_ROUNDING_ERROR, decay)), len(trace)):
        noise /= decay
        diagonal += noise
        members, weights = trace.steps[t % len(trace)]
        rows = weights.dot(covariance.take(members, 0))
        rows[:, members] = weights.dot(rows.take(members, 1).T)
        covariance[members] = rows
        covariance[:, members] = rows.T
        if t >= 0:
            total += diagonal / noise
        if noise > 1e100:
            covariance /= noise
            noise = 1.0
    return trace.nodes * total / len(trace) - 1 / (1 - decay)


def _covariance_map(kind: Kind) -> CovarianceMap | None:
    """Return the map X -> E[W X W^T] of one random round, or None if this kind of schedule has no such formula."""
    if isinstance(kind, Sampled | Matchings):
        return _covariance_map_of_terms(second_moment_terms(kind))
    if isinstance(kind, Pairwise):
        return _covariance_map_of_pairwise(kind)
    return None


def _multiply_on_both_sides(A: Any, X: FloatArray) -> FloatArray:
    return np.asarray((A @ (A @ X).T).T)


def _covariance_map_of_terms(terms: Sequence[tuple[float, Any]]) -> CovarianceMap:
    return lambda X: np.asarray(sum(c * _multiply_on_both_sides(A, X) for c, A in terms))


def _covariance_map_of_pairwise(kind: Pairwise) -> CovarianceMap:
    moment = PlainMoment(kind)
    return lambda X: X + moment.change(X)


def _require_row_stochastic(rounds: Sequence[MixingMatrix]) -> None:
    if isinstance(rounds, Trace) and not any(find_wrong_sum(W, "row") for W in rounds.blocks):
        return
    for t, W in enumerate(rounds):
        fault = find_wrong_sum(W, "row")
        if fault is not None:
            raise InputError(f"row {fault[0]} of round {t} sums to {float(fault[1]):.12g}; expected 1")
