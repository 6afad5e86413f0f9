"""The rounds and steps until pairs agree, by the root of the expected squared error from the worst initial values.

The bound of `topokit.convergence.expectation` assumes that the values are the worst ones again before each round. It
can be twice too large, because an averaging turns a part of a slow difference into differences that vanish quickly.
"""

from __future__ import annotations

from dataclasses import dataclass
from functools import cache
from math import ceil, expm1, log
from typing import Literal, TypeAlias

import numpy as np

from topokit.convergence import ERROR_REDUCTION_FACTOR
from topokit.convergence.consensus import require_factor_above_one
from topokit.convergence.expectation import expected_contraction
from topokit.convergence.messages import expected_rounds
from topokit.convergence.pairwise.clocks import AcidPairs
from topokit.convergence.pairwise.modes import bound_acid_rounds, bound_plain_rounds, can_bound_by_modes
from topokit.convergence.pairwise.moments import AcidMoment, expand_squared_error, factors_after
from topokit.errors import ConvergenceError
from topokit.kinds import Pairwise

Method: TypeAlias = Literal["exact", "close bound", "bound"]

MOMENT_TOLERANCE = 1e-6  # relative
CLOSE_BOUND_TOLERANCE = 2e-3  # relative to the lower bound
MAX_ACID_WORK = 5e7  # rounds times squared nodes, which take about two seconds
MAX_ACID_ROUNDS = 20_000


@dataclass(frozen=True)
class PairwiseAgreement:
    """When the root of the expected squared error is 1000 times smaller, from the worst initial values.

    Attributes
    ----------
    rounds
        The number of averagings.
    steps
        Their expected time on Poisson clocks, in gradient steps.
    gap_per_step
        The fraction of the error that a step removes, on average until then.
    method
        "exact" is from the second moment. If that takes too long, `rounds` is an upper "bound", or a "close bound"
        that is at most 0.2 % too large.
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
    >>> agreement.rounds, agreement.steps, agreement.method
    (1468, 183.5, 'exact')
    """
    require_factor_above_one(factor)
    target = factor**-2.0
    if isinstance(rule, AcidPairs):
        rounds, square, method = _count_acid_rounds(rule, target)
    else:
        rounds, square, method = _count_plain_rounds(rule, target)
    steps = rounds / rule.averagings_per_step
    gap = -expm1(log(square) / (2 * steps)) if square > 0 else 1.0
    return PairwiseAgreement(rounds, steps, gap, method, isinstance(rule, AcidPairs))


def _count_plain_rounds(rule: Pairwise, target: float) -> tuple[int, float, Method]:
    """Return the rounds until the squared error reaches the target, the squared error then, and the method."""
    if rule.nodes == 2:
        return 1, 0.0, "exact"
    expectation = expected_contraction(rule)
    bound = None if expectation is None else expected_rounds(expectation.value, target**-0.5)
    if expectation is None or bound is None:
        raise ConvergenceError("the pairs mix too slowly to count their rounds")
    # The error of the expected values is a lower bound. A round multiplies it, and not its square, by that factor.
    fewest = ceil(bound / 2)
    try:
        return *_count_by_second_moment(rule, target, fewest, bound), "exact"
    except ConvergenceError:
        if can_bound_by_modes(rule):
            bound = min(bound, bound_plain_rounds(rule, target, fewest))
    is_close = bound <= (1 + CLOSE_BOUND_TOLERANCE) * fewest
    return bound, target, "close bound" if is_close else "bound"


def _count_by_second_moment(rule: Pairwise, target: float, fewest: int, most: int) -> tuple[int, float]:
    """Return the exact rounds, which lie between two bounds, and the squared error after them."""
    # What is left after the fewest rounds consists of the slow parts, which also decide all later rounds.
    expansion = expand_squared_error(rule, lambda changes: factors_after(changes, fewest), MOMENT_TOLERANCE)

    @cache
    def worst_square(rounds: int) -> float:
        return float(np.linalg.eigvalsh(expansion.form(factors_after(expansion.eigenvalues, rounds)))[-1])

    if worst_square(fewest) <= target:
        return fewest, worst_square(fewest)
    too_few, enough = fewest, most
    while enough - too_few > 1:
        # The logarithm is nearly linear, so interpolation needs far fewer eigenvalues than bisection.
        share = log(worst_square(too_few) / target) / log(worst_square(too_few) / worst_square(enough))
        rounds = min(too_few + ceil(share * (enough - too_few)), enough - 1)
        if worst_square(rounds) > target:
            too_few = rounds
        else:
            enough = rounds
    return enough, worst_square(enough)


def _count_acid_rounds(rule: AcidPairs, target: float) -> tuple[int, float, Method]:
    """Like `_count_plain_rounds`, with A²CiD²."""
    likely_rounds = ceil(rule.averagings_per_step * -log(target) / (2 * rule.constants.eta))
    if likely_rounds > min(MAX_ACID_ROUNDS, MAX_ACID_WORK / rule.nodes**2):
        return bound_acid_rounds(rule, target, likely_rounds), target, "bound"
    moment = AcidMoment(rule)
    form = moment.squared_error
    rounds = 0
    while True:
        form = moment.decay_between_rounds * (form + moment.change(form))
        rounds += 1
        of_start = form[0, 0]
        if np.vdot(of_start, of_start) > target * abs(of_start.trace()):  # the ratio is below the largest eigenvalue
            continue
        square = float(np.linalg.eigvalsh(of_start)[-1])
        if square <= target:
            return rounds, square, "exact"
