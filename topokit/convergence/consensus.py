"""Count the rounds needed to reduce the consensus error, in the worst case and from random initial values.

The consensus error of X, with one row per node, is sqrt((1/n) sum_i ||x_i - mean||^2).
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable, Iterator
from functools import cache
from itertools import accumulate, count, cycle, islice
from math import log
from typing import NamedTuple

import numpy as np
from numpy.typing import ArrayLike
from scipy.linalg import norm

from topokit.convergence.lower_bounds import DIVERGENCE_FACTOR, steps_of_slow_start, steps_of_start
from topokit.convergence.proofs.numerical import spectral_norm
from topokit.errors import ConvergenceError, InputError
from topokit.kinds import Cyclic, Kind, Pairwise, Teleport
from topokit.kinds.rounding import convert_user_rounds, repair_if_sums_differ
from topokit.matrix import FloatArray
from topokit.matrix.trace import Trace, stored_matrices
from topokit.spectral import DENSE_LIMIT, centred, is_symmetric, period_product
from topokit.spectral.intervals import require_certain_slem
from topokit.spectral.lanczos import MatVec
from topokit.spectral.one_matrix import spectrum_from_norm
from topokit.spectral.periods import (
    Rounds,
    apply_rounds,
    norm_of_long_product,
    prefers_dense_product,
    squared_fourier_moduli,
)
from topokit.spectral.products import sums_are_one
from topokit.text.frames import refuse_schedule

ROUNDING_SLACK = 1 + 1e-9  # tolerance for rounding errors when a norm is compared with its target
MAX_PERIODS = 1 << 40  # the search gives up beyond this many rounds or periods
MAX_APPLIED_ROUNDS = 1 << 14  # limit on the rounds of searches that apply the mixing matrices one by one
MAX_SIMULATED_ROUNDS = 20_000  # limit on the rounds of a simulation
MAX_WORK_PER_PASS = 2e7  # limit on the multiplications of those rounds on one vector; a norm takes 100 passes


def worst_case_rounds(rounds: Rounds, factor: float = 1000, *, copies: int = 1) -> int | None:
    """Count the rounds needed to reduce the consensus error by a factor, in the worst case.

    Parameters
    ----------
    rounds : sequence of MixingMatrix
        One period, which is repeated. Row and column sums must be 1.
    factor : float, default 1000
        The required reduction of the error, above 1.
    copies : int, default 1
        Number of states per node. With two, both are initialised to the node's value, and the error is measured on the
        first.

    Returns
    -------
    int or None
        The smallest t with ||W^(t-1) ... W^(0) - J||_2 <= 1/factor, or None if the norm never gets that small. In two
        cases the search also returns None after 2^14 rounds: if a round can amplify the error, and if the product is
        too large to form (above 1,000 nodes, unless Fourier modes apply or there is a single normal matrix).

    Raises
    ------
    ConvergenceError
        If the product is too large to form, and the count would take more than some seconds. Also if the gap of
        one normal matrix is uncertain by more than a tenth.

    Examples
    --------
    >>> from topokit.topologies import one_peer_exponential
    >>> [worst_case_rounds(one_peer_exponential(n)) for n in (16, 24)]
    [4, 24]
    """
    rounds = convert_user_rounds(rounds, repair_if_sums_differ)
    nodes = Cyclic(rounds, copies=copies).nodes
    require_factor_above_one(factor)
    limit = ROUNDING_SLACK / factor
    if copies > 1:
        return _count_rounds_one_by_one(rounds, limit, copies)
    _require_doubly_stochastic(rounds)
    squares = squared_fourier_moduli(rounds)
    if squares is None and len(rounds) == 1:
        round_spectrum = spectrum_from_norm(rounds[0])
        require_certain_slem(round_spectrum)
        if round_spectrum.normal:
            squares = np.array([[round_spectrum.beta**2]])
    if squares is not None and squares.max() <= ROUNDING_SLACK**2:
        return _count_rounds_by_modes(squares, np.max, limit)
    if _can_increase_error(rounds):
        return _count_rounds_one_by_one(rounds, limit)
    if not prefers_dense_product(rounds):
        return _count_rounds_matrix_free(rounds, limit)
    return _count_rounds_by_squaring(rounds, np.eye(nodes), lambda error: _norm_exceeds(error, limit))


def _can_increase_error(rounds: Rounds) -> bool:
    """Return whether one of the doubly stochastic rounds has a norm above 1, which needs a negative weight."""
    if _is_nonnegative(rounds):
        return False
    return not all((W.weight >= 0).all() or spectrum_from_norm(W).beta <= ROUNDING_SLACK for W in rounds)


def _norm_exceeds(error: FloatArray, limit: float) -> bool:
    """Compare the spectral norm with a limit. It lies between two cheaper numbers, which usually decide."""
    squares = np.einsum("ij,ij->i", error, error)
    if squares.sum() <= limit**2:
        return False
    lower_bound = np.linalg.norm(error @ error[squares.argmax()]) / np.sqrt(squares.max())
    return bool(lower_bound > limit or spectral_norm(error) > limit)


def _is_nonnegative(rounds: Rounds) -> bool:
    return all((W.weight >= 0).all() for W in stored_matrices(rounds))


def simulate_consensus(
    rounds: Rounds | Kind,
    steps: int,
    *,
    dim: int = 64,
    seed: int | np.random.Generator = 0,
    start: ArrayLike | None = None,
) -> FloatArray:
    """Mix random vectors and record their consensus error.

    Parameters
    ----------
    rounds : sequence of MixingMatrix, or Kind
        One period, which is repeated, or the ``rule`` of any schedule. With two copies, both are initialised to the
        node's value, and the distance is measured between the first copy and the initial mean. For a teleport schedule,
        only the moving models (tokens) of the first team of active nodes are mixed. Column-stochastic rounds run
        push-sum: the distance is that of the values, divided by their weights, from the initial mean.
    steps : int
        Number of rounds.
    dim : int, default 64
        Length of the vector of each node, drawn from the standard normal distribution.
    seed : int or numpy.random.Generator, default 0
        Source of randomness.
    start : array_like, shape (n,) or (n, d), optional
        Initial values to use instead of random ones.

    Returns
    -------
    ndarray of float64, shape (steps + 1,)
        The consensus error before the first round and after each round.

    Examples
    --------
    >>> from topokit.topologies import one_peer_exponential
    >>> bool(simulate_consensus(one_peer_exponential(8), 3)[-1] < 1e-15)
    True
    """
    if steps < 0:
        raise InputError(f"the number of steps must not be negative, got {steps}")
    kind = _as_kind(rounds)
    X = _initial_values(kind.nodes, dim, seed, start)
    return np.array([error / np.sqrt(kind.nodes) for error in islice(_consensus_errors_by_round(kind, X), steps + 1)])


def _as_kind(rounds: Rounds | Kind) -> Kind:
    """Return the rounds as a `Kind`. For TELEPORTATION, return the rounds among the first team's tokens."""
    if isinstance(rounds, Teleport):
        return Cyclic(rounds.teams[0].rounds)
    if isinstance(rounds, Kind):
        return rounds
    return Cyclic(rounds)


def is_push_sum(kind: Kind) -> bool:
    """Return whether the nodes must divide their values by push-sum weights."""
    if kind.mixing != "column-stochastic" or kind.copies > 1:
        return False
    return not (isinstance(kind, Cyclic) and sums_are_one(kind.rounds))


def push_sum_initial_state(X: FloatArray) -> FloatArray:
    """Return the state that push-sum mixes: the values minus their mean, and the weights as a last column."""
    return np.column_stack((X - X.mean(axis=0), np.ones(len(X))))


def push_sum_error(state: FloatArray) -> FloatArray:
    """Return how far each node's estimate is from the mean. A node with the weight 0 has no estimate, and gets 0."""
    sums = state[..., :-1]
    weights = state[..., -1:]
    return np.asarray(np.divide(sums, weights, out=np.zeros_like(sums), where=weights != 0))


def _consensus_errors_by_round(kind: Kind, X: FloatArray) -> Iterator[float]:
    """Yield the norm of the first copy's distance from the mean, before the first round and after each."""
    if is_push_sum(kind):
        states = accumulate(count(), lambda state, t: kind.round(t) @ state, initial=push_sum_initial_state(X))
        yield from (float(np.linalg.norm(push_sum_error(state))) for state in states)
        return
    # Two copies may converge to a value other than the initial mean, so the error is measured from the initial mean.
    mean = X.mean(axis=0) if kind.copies > 1 else None
    state = np.concatenate([X] * kind.copies)
    # If rows sum to 1, the mean does not affect the error. Without it, rounding errors shrink with the error.
    if isinstance(kind, Cyclic):
        rows_sum_to_one = sums_are_one(kind.rounds, columns=False)
    else:
        rows_sum_to_one = kind.mixing != "column-stochastic"
    can_drop_mean = rows_sum_to_one and mean is None
    for t in count():
        first_copy = state[: kind.nodes]
        error = first_copy - (first_copy.mean(axis=0) if mean is None else mean)
        yield float(norm(error.ravel(), check_finite=False))  # NumPy's norm underflows below 1e-154
        if can_drop_mean:
            state = error
        state = kind.round(t) @ state


def simulated_rounds(
    rounds: Rounds | Kind, factor: float = 1000, *, dim: int = 64, seed: int | np.random.Generator = 0
) -> int | None:
    """Count the rounds needed to reduce the consensus error of random vectors by a factor.

    The initial values and the distance are as in `simulate_consensus`. Rounds with Fourier modes, and a single
    symmetric matrix of at most 1,000 nodes, are evaluated mode by mode. This gives the same result as a simulation, for
    any number of rounds.

    Returns
    -------
    int or None
        The number of rounds, or None if the factor is never reached. If each round has to be simulated, the search
        stops after 20,000 rounds or two periods, whichever is more.

    Examples
    --------
    >>> from topokit.topologies import one_peer_exponential
    >>> simulated_rounds(one_peer_exponential(16))
    4
    """
    require_factor_above_one(factor)
    kind = _as_kind(rounds)
    # Even on the complete graph, pairs need about twice as many averagings.
    if isinstance(kind, Pairwise) and kind.nodes * log(factor) > MAX_SIMULATED_ROUNDS:
        return None
    X = _initial_values(kind.nodes, dim, seed, None)
    X = X - X.mean(axis=0)
    limit = ROUNDING_SLACK * float(np.linalg.norm(X)) / factor
    is_plain = kind.copies == 1 and kind.mixing == "doubly-stochastic"
    if isinstance(kind, Cyclic) and is_plain and not isinstance(rounds, Teleport):
        _require_doubly_stochastic(kind.rounds)
        modes = _decompose_into_modes(kind.rounds, X)
        if modes is not None and modes.squares.max() <= ROUNDING_SLACK**2:
            return _count_rounds_by_modes(modes.squares, lambda factors: (modes.energies * factors).sum(), limit)
        if isinstance(kind.rounds, Trace) and prefers_dense_product(kind.rounds) and _is_nonnegative(kind.rounds):
            return _count_rounds_by_squaring(kind.rounds, X, lambda error: bool(np.linalg.norm(error) > limit))
    max_rounds = max(MAX_SIMULATED_ROUNDS, 2 * (kind.period or 0))
    for t, distance in enumerate(islice(_consensus_errors_by_round(kind, X), max_rounds + 1)):
        if distance <= limit:
            return t
        if distance > DIVERGENCE_FACTOR * limit:
            return None
    return None


class _Eigenmodes(NamedTuple):
    """Each round's squared factor on each independent mode, and the energy of the initial values in each mode."""

    squares: FloatArray
    energies: FloatArray


def _decompose_into_modes(period: Rounds, X: FloatArray) -> _Eigenmodes | None:
    """Decompose X into modes that the rounds scale independently. Return None if no such modes are known."""
    squares = squared_fourier_moduli(period)
    if squares is not None:
        shape = squares.shape[1:]
        modes = np.fft.fftn(X.reshape(*shape, -1), axes=range(len(shape)), norm="ortho")
        return _Eigenmodes(squares, (np.abs(modes) ** 2).sum(axis=-1))
    if len(period) == 1 and len(X) <= DENSE_LIMIT and is_symmetric(period[0]):
        eigenvalues, vectors = np.linalg.eigh(period[0].to_dense() - 1 / len(X))
        return _Eigenmodes(eigenvalues[None] ** 2, ((vectors.T @ X) ** 2).sum(axis=1))
    return None


def require_factor_above_one(factor: float) -> None:
    """Raise `InputError` unless `factor` is a reduction of the error."""
    if not factor > 1:
        raise InputError(f"the error reduction factor must be above 1, got {factor}")


def _require_doubly_stochastic(rounds: Rounds) -> None:
    if sums_are_one(rounds):
        return
    for t, matrix in enumerate(rounds):
        for axis, ids in (("row", matrix.target), ("column", matrix.source)):
            sums = np.bincount(ids, weights=matrix.weight, minlength=matrix.nodes)
            worst = int(np.abs(sums - 1).argmax())
            if abs(sums[worst] - 1) > 1e-6:
                raise InputError(
                    f"round {t} is not doubly stochastic: its {axis} {worst} sums to {sums[worst]:.9g}, and only "
                    "doubly stochastic rounds converge to the mean"
                )


def _initial_values(nodes: int, dim: int, seed: int | np.random.Generator, start: ArrayLike | None) -> FloatArray:
    if start is None:
        return np.random.default_rng(seed).standard_normal((nodes, dim))
    refuse_schedule(start, "an array of initial values")
    X = np.asarray(start, dtype=np.float64)
    if X.ndim not in (1, 2) or X.shape[0] != nodes:
        raise InputError(f"the array 'start' needs one row for each of the {nodes} nodes, got shape {X.shape}")
    return X


def _count_rounds_by_modes(
    squares: FloatArray, squared_error: Callable[[FloatArray], float], limit: float
) -> int | None:
    """Return the number of rounds until the error is at most `limit`, computed mode by mode.

    Round t multiplies the squared amplitudes of the modes by squares[t], which must be at most 1.
    """
    period_factors = squares.prod(axis=0)

    def reaches_limit(t: int) -> bool:
        periods, rest = divmod(t, len(squares))
        return squared_error(period_factors ** float(periods) * squares[:rest].prod(axis=0)) <= limit**2

    return smallest_integer_where(reaches_limit, MAX_PERIODS)


def smallest_integer_where(holds: Callable[[int], bool], limit: int) -> int | None:
    """Return the smallest t >= 1 for which a monotone condition holds, or None if it is above about `limit`."""
    high = 1
    while not holds(high):
        high *= 2
        if high > limit:
            return None
    return bisect_left(range(high), True, lo=high // 2 + 1, key=holds)


def _count_rounds_by_squaring(rounds: Rounds, start: FloatArray, is_large: Callable[[FloatArray], bool]) -> int | None:
    """Count the rounds until the error of `start` is no longer large. No round may increase it."""
    product = period_product(rounds) - 1 / len(start)
    last_large = mix_while(is_large, rounds, product, start - start.mean(axis=0))
    if last_large is None:
        return None
    num_rounds, _ = last_large
    return num_rounds + 1


def mix_while(
    holds: Callable[[FloatArray], bool], rounds: Rounds, product: FloatArray, state: FloatArray
) -> tuple[int, FloatArray] | None:
    """Mix a state as long as a condition holds, by squaring the period's `product` and then bisecting.

    Return a number of rounds after which it holds, although it fails after the next, and the state at that time.
    Return None if it never fails.
    """
    powers = [product]
    periods = 0
    while True:
        next_state = powers[-1] @ state
        if not holds(next_state):
            break
        state = next_state
        periods += 1 << (len(powers) - 1)
        if periods > MAX_PERIODS:
            return None
        powers.append(powers[-1] @ powers[-1])
    for k in reversed(range(len(powers) - 1)):
        next_state = powers[k] @ state
        if holds(next_state):
            state = next_state
            periods += 1 << k
    low = 0
    high = len(rounds)
    while high - low > 1:
        middle = (low + high) // 2
        if periods == 0:  # a long trace may need only its first rounds
            middle = min(middle, 4 * low + 1)
        next_state = apply_rounds(rounds, state, low, middle)
        if holds(next_state):
            state = next_state
            low = middle
        else:
            high = middle
    return periods * len(rounds) + low, state


def _count_rounds_matrix_free(rounds: Rounds, limit: float) -> int | None:
    """Count the rounds until the error is at most `limit`, without forming matrix products.

    No round may increase the error. Raise `ConvergenceError` if that takes too long.
    """
    nodes = rounds[0].nodes
    work_per_round = sum(W.nonzeros for W in stored_matrices(rounds)) / len(rounds)
    # With one peer, a value spreads in log2(n) rounds, and exact sequences need up to twice as many.
    max_rounds = max(int(MAX_WORK_PER_PASS / work_per_round), 2 * len(rounds), 4 * nodes.bit_length())
    last_round = min(2 * max_rounds, MAX_APPLIED_ROUNDS)

    prepare_round = cache(lambda index: centred([rounds[index]]))

    def centred_round(t: int) -> tuple[MatVec, MatVec]:
        return prepare_round(t % len(rounds))

    # The worst case needs at least the rounds of any start. A norm takes many passes through the rounds, so it is only
    # computed to confirm that number, and otherwise gives a slower start.
    slow_start_rounds = steps_of_slow_start(centred_round, nodes, limit, last_round + 1)
    t = max(slow_start_rounds, 1)  # the count is 0 if the factor is 1 up to rounding
    while t <= last_round:
        contraction, worst_start = norm_of_long_product(*centred(list(islice(cycle(rounds), t))), nodes)
        if contraction <= limit:
            return t
        needed_rounds, _ = steps_of_start(centred_round, worst_start, limit, last_round + 1)
        t = max(t + 1, needed_rounds)
    if last_round == MAX_APPLIED_ROUNDS:
        return None
    raise ConvergenceError(f"it is above {last_round:,} rounds, and counting further would take too long")


def _count_rounds_one_by_one(rounds: Rounds, limit: float, copies: int = 1) -> int | None:
    """Compute the norm after every round. Bisection does not apply, because a round may increase the error."""
    nodes = rounds[0].nodes // copies
    # Doubly stochastic rounds preserve J, so J is subtracted at the start. Rounding errors then shrink with the error.
    if copies == 1:
        subtracted_before = 1 / nodes
        subtracted_after = 0.0
    else:
        subtracted_before = 0.0
        subtracted_after = 1 / nodes
    state = np.tile(np.eye(nodes) - subtracted_before, (copies, 1))
    for t in range(max(MAX_APPLIED_ROUNDS, 2 * len(rounds))):
        state = rounds[t % len(rounds)] @ state
        size = spectral_norm(state[:nodes] - subtracted_after)
        if size <= limit:
            return t + 1
        if size > DIVERGENCE_FACTOR * limit:
            return None
    return None
