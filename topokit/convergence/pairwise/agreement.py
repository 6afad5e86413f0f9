"""The rounds and steps until pairs agree, by the root of the expected squared error from the worst initial values.

The bound of `topokit.convergence.expectation` assumes that the values are the worst ones again before each round. It
can be twice too large, because an averaging turns a part of a slow difference into differences that vanish quickly.

A step holds a Poisson number of rounds, and the runs with few rounds dominate the expected squared error. The steps are
therefore more than the rounds divided by their rate, above all on few nodes.

Large schedules get upper bounds, from one number per eigenvector of the Laplacian L. Only the term
E[d d^T Q d d^T] / 4 of `moments` couples these modes. It is at most L times the largest d^T Q d / 4 of an edge, which
is called the level here. With that replacement, the form stays diagonal, and above the true one.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from functools import cache
from math import ceil, expm1, inf, log
from typing import Literal, TypeAlias

import numpy as np
import scipy
from scipy.linalg import expm

from topokit.convergence import ERROR_REDUCTION_FACTOR
from topokit.convergence.consensus import require_factor_above_one, smallest_integer_where
from topokit.convergence.expectation import expected_contraction
from topokit.convergence.message_cost import expected_rounds
from topokit.convergence.pairwise.clocks import AcidPairs
from topokit.convergence.pairwise.moments import AcidMoment, expand_squared_error, factors_after, with_poisson_rounds
from topokit.errors import ConvergenceError
from topokit.graphs.adjacency import weighted_laplacian
from topokit.kinds import Pairwise
from topokit.matrix import FloatArray

Method: TypeAlias = Literal["exact", "close bound", "bound"]

MOMENT_TOLERANCE = 1e-6  # relative
TIME_TOLERANCE = 1e-8  # relative
ACID_ENTRY_TOLERANCE = 1e-8  # of an entry of the form, relative to the target
CLOSE_BOUND_TOLERANCE = 2e-3  # relative to the lower bound
MAX_ACID_WORK = 5e7  # rounds times squared nodes, which take about two seconds
MAX_ACID_ROUNDS = 20_000

MAX_NODES_TIMES_EDGES = 10_000_000
# The level is constant in an interval. More intervals would make the bounds slightly tighter.
NUM_PLAIN_INTERVALS = 100
NUM_ACID_INTERVALS = 500


@dataclass(frozen=True)
class PairwiseAgreement:
    """When the root of the expected squared error is 1000 times smaller, from the worst initial values.

    Attributes
    ----------
    rounds
        The number of averagings.
    steps
        The time on Poisson clocks, in gradient steps. Tables round it up.
    gap_per_step
        The fraction of the error that a step removes, on average until then.
    method
        "exact" is from the second moment. If that takes too long, `rounds` and `steps` are an upper "bound", or a
        "close bound" that is at most 0.2 % too large.
    acid
        Whether the nodes use A²CiD².
    """

    rounds: int
    steps: float
    gap_per_step: float
    method: Method
    acid: bool


def pairwise_agreement(rule: Pairwise, factor: float = ERROR_REDUCTION_FACTOR) -> PairwiseAgreement:
    """Count the rounds and steps that reduce the error by a factor. Raise `ConvergenceError` if they are too many.

    Examples
    --------
    >>> from topokit import design
    >>> agreement = pairwise_agreement(design("pairwise", 16, graph="ring").rule)
    >>> agreement.rounds, round(agreement.steps, 1), agreement.method
    (1468, 184.3, 'exact')
    """
    require_factor_above_one(factor)
    target = factor**-2.0
    if isinstance(rule, AcidPairs):
        rounds, steps, method = _count_with_acid(rule, target)
    else:
        rounds, steps, method = _count_without_acid(rule, target)
    gap = -expm1(-log(factor) / steps)
    return PairwiseAgreement(rounds, steps, gap, method, isinstance(rule, AcidPairs))


def _count_without_acid(rule: Pairwise, target: float) -> tuple[int, float, Method]:
    """Return the rounds and the steps until the squared error reaches the target, and the method."""
    rate = rule.averagings_per_step
    if rule.nodes == 2:  # the expected squared error is the chance that the clock has not fired yet
        return 1, -log(target) / rate, "exact"
    expectation = expected_contraction(rule)
    rounds = None if expectation is None else expected_rounds(expectation.value, target**-0.5)
    if expectation is None or rounds is None:
        raise ConvergenceError("the pairs mix too slowly to count their rounds")
    steps = log(target) / (expectation.value - 1) / rate
    # The error of the expected values is a lower bound. A round multiplies it, and not its square, by that factor.
    fewest_rounds = ceil(rounds / 2)
    fewest_steps = steps / 2
    try:
        return *_count_by_second_moment(rule, target, rounds, steps), "exact"
    except ConvergenceError:
        if can_bound_by_modes(rule):
            rounds_by_modes, steps_by_modes = bound_plain_pairs(rule, target, fewest_rounds)
            rounds = min(rounds, rounds_by_modes)
            steps = min(steps, steps_by_modes)
    is_close = max(rounds / fewest_rounds, steps / fewest_steps) <= 1 + CLOSE_BOUND_TOLERANCE
    return rounds, steps, "close bound" if is_close else "bound"


def _count_by_second_moment(rule: Pairwise, target: float, most_rounds: int, most_steps: float) -> tuple[int, float]:
    """Return the exact rounds and steps, which lie between their upper bounds and half of these."""
    rate = rule.averagings_per_step
    fewest_rounds = ceil(most_rounds / 2)
    # What is left after the fewest rounds consists of the slow parts, which also decide all later rounds.
    expansion = expand_squared_error(
        rule, lambda changes: factors_after(with_poisson_rounds(changes), fewest_rounds), MOMENT_TOLERANCE
    )

    def log_excess(changes: FloatArray, rounds: float) -> float:
        return _log_excess(expansion.form(factors_after(changes, rounds)), target)

    poisson_changes = with_poisson_rounds(expansion.eigenvalues)
    rounds = _first_round_at_target(lambda t: log_excess(expansion.eigenvalues, t), fewest_rounds, most_rounds)
    steps = _time_at_target(lambda t: log_excess(poisson_changes, rate * t), most_steps / 2, most_steps)
    return rounds, steps


def _log_excess(form: FloatArray, target: float) -> float:
    """Return the logarithm of the worst squared error over the target. It is nearly linear in the time."""
    return log(np.linalg.eigvalsh(form)[-1] / target)


def _first_round_at_target(log_excess: Callable[[int], float], fewest: int, most: int) -> int:
    """Return the first round without an excess. Interpolation needs far fewer eigenvalues than bisection."""
    excess = cache(log_excess)
    if excess(fewest) <= 0:
        return fewest
    too_few, enough = fewest, most
    while enough - too_few > 1:
        share = excess(too_few) / (excess(too_few) - excess(enough))
        rounds = min(too_few + ceil(share * (enough - too_few)), enough - 1)
        if excess(rounds) > 0:
            too_few = rounds
        else:
            enough = rounds
    return enough


def _time_at_target(log_excess: Callable[[float], float], earliest: float, latest: float) -> float:
    """Return the time at which the excess vanishes. That may be one of its bounds, up to rounding."""
    excess = cache(log_excess)
    if excess(earliest) <= 0:
        return earliest
    if excess(latest) >= 0:
        return latest
    return float(scipy.optimize.brentq(excess, earliest, latest, xtol=TIME_TOLERANCE * latest))


def _count_with_acid(rule: AcidPairs, target: float) -> tuple[int, float, Method]:
    """Like `_count_without_acid`, with A²CiD²."""
    likely_rounds = ceil(rule.averagings_per_step * -log(target) / (2 * rule.constants.eta))
    if likely_rounds > min(MAX_ACID_ROUNDS, MAX_ACID_WORK / rule.nodes**2):
        return *bound_acid_pairs(rule, target, likely_rounds), "bound"
    moment = AcidMoment(rule)
    return _count_acid_rounds(moment, target), _count_acid_steps(moment, target), "exact"


def _count_acid_rounds(moment: AcidMoment, target: float) -> int:
    form = moment.squared_error
    rounds = 0
    while not _has_reached(form[0, 0], target):
        form = moment.decay_between_rounds * (form + moment.change(form))
        rounds += 1
    return rounds


def _count_acid_steps(moment: AcidMoment, target: float) -> float:
    def form_of_start(flat: FloatArray) -> FloatArray:
        return np.asarray(flat.reshape(moment.squared_error.shape)[0, 0])

    with moment.follow(moment.squared_error, inf, rtol=MOMENT_TOLERANCE, atol=ACID_ENTRY_TOLERANCE * target) as solver:
        while not _has_reached(form_of_start(solver.y), target):
            solver.step()
        form_at = solver.dense_output()
        return _time_at_target(lambda t: _log_excess(form_of_start(form_at(t)), target), solver.t_old, solver.t)


def _has_reached(form: FloatArray, target: float) -> bool:
    """Return whether the worst squared error is at most the target."""
    if np.vdot(form, form) > target * abs(form.trace()):  # this cheap ratio is below the largest eigenvalue
        return False
    return bool(np.linalg.eigvalsh(form)[-1] <= target)


def can_bound_by_modes(rule: Pairwise) -> bool:
    """Return whether the graph is small enough."""
    return rule.nodes * len(rule.edges) <= MAX_NODES_TIMES_EDGES


def _laplacian_modes(rule: Pairwise) -> tuple[FloatArray, FloatArray]:
    """Return the positive eigenvalues of L, and the squared difference of each eigenvector along each edge."""
    values, vectors = np.linalg.eigh(weighted_laplacian(rule.nodes, rule.edges, rule.chances).toarray())
    u, v = rule.edges.T
    return values[1:], (vectors[u, 1:] - vectors[v, 1:]) ** 2


def bound_plain_pairs(rule: Pairwise, target: float, fewest: int) -> tuple[int, float]:
    """Bound the rounds and the steps until the squared error reaches the target, given a lower bound on the rounds."""
    values, edge_squares = _laplacian_modes(rule)
    changes = -values.clip(max=1)
    rounds = _bound_plain_rounds(changes, edge_squares, target, fewest)
    mean_rounds = _bound_plain_rounds(with_poisson_rounds(changes), edge_squares, target, fewest)
    return rounds, mean_rounds / rule.averagings_per_step


def _bound_plain_rounds(changes: FloatArray, edge_squares: FloatArray, target: float, fewest: int) -> int:
    """Bound the rounds, each of which changes a mode's distance from the level by its entry of `changes`.

    Each mode approaches the level from above. The level therefore only falls, and an earlier one also gives a bound.
    The bound is tightest on slow graphs, for which the exact moment costs the most.
    """
    squares = np.ones(len(changes))
    rounds = 0
    while True:
        level = (edge_squares @ squares).max() / 4
        # The level falls fastest at the start.
        interval = 1 + min(rounds // 4, fewest // NUM_PLAIN_INTERVALS)
        later = level + (squares - level) * factors_after(changes, interval)
        if later.max() <= target:
            break
        squares = later
        rounds += interval
    rest = smallest_integer_where(
        lambda k: level + ((squares - level) * factors_after(changes, k)).max() <= target, interval
    )
    return rounds + (rest or interval)


def bound_acid_pairs(rule: AcidPairs, target: float, likely_rounds: int) -> tuple[int, float]:
    """Like `bound_plain_pairs`, with A²CiD²."""
    if not can_bound_by_modes(rule):
        raise ConvergenceError(f"with A2CiD2, the nodes times the edges may be at most {MAX_NODES_TIMES_EDGES:,}")
    values, edge_squares = _laplacian_modes(rule)
    moment = AcidMoment(rule)
    # The state of a mode consists of the four entries of its form, and the level.
    one_side = -np.outer([1, 1], moment.gains) / 2
    change = np.zeros((5, 5))
    change[:4, :4] = np.kron(one_side, np.eye(2)) + np.kron(np.eye(2), one_side)
    change[:4, 4] = 1
    changes = values[:, None, None] * change
    one_round = np.append(moment.decay_between_rounds, 1)[:, None] * (np.eye(5) + changes)
    mean_round = expm(changes - np.diag(np.append(moment.block_decay_rates, 0)) / moment.rate)
    rounds = _bound_acid_rounds(one_round, moment.gains, edge_squares, target, likely_rounds)
    mean_rounds = _bound_acid_rounds(mean_round, moment.gains, edge_squares, target, likely_rounds)
    return rounds, mean_rounds / moment.rate


def _bound_acid_rounds(
    one_round: FloatArray, gains: FloatArray, edge_squares: FloatArray, target: float, likely_rounds: int
) -> int:
    """Like `_bound_plain_rounds`, with a matrix per mode. The level can rise, so an interval uses its higher end."""

    def edge_levels(forms: FloatArray) -> FloatArray:
        return np.asarray(edge_squares @ (forms @ np.kron(gains, gains)) / 4)

    @cache
    def effects_of(interval: int) -> tuple[FloatArray, FloatArray, FloatArray]:
        """Return the map of the forms, and what a level of 1 adds to the forms and to the edges' levels."""
        power = np.linalg.matrix_power(one_round, interval)
        return power[:, :4, :4], power[:, :4, 4], edge_levels(power[:, :4, 4])

    forms = np.ones((len(one_round), 4))
    levels = edge_levels(forms)
    rounds = 0
    while rounds < 10 * likely_rounds:  # the theorem of A²CiD² allows about twice the likely rounds
        interval = 1 + min(rounds // 8, likely_rounds // NUM_ACID_INTERVALS)
        transition, added_forms, added_levels = effects_of(interval)
        forms = np.einsum("kij,kj->ki", transition, forms)
        remaining_levels = edge_levels(forms)
        level = max(levels.max(), (remaining_levels / (1 - added_levels)).max())
        forms += level * added_forms
        levels = remaining_levels + level * added_levels
        rounds += interval
        if forms[:, 0].max() <= target:
            return rounds
    raise ConvergenceError("with A2CiD2, the bound on the error does not fall")
