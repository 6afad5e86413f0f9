"""How fast nodes agree if links and nodes fail: the expected squared consensus error, round by round.

The nodes start with independent values of equal variance. For a period, the covariance of their values follows a linear
recursion, which gives the expectation exactly. Slow schedules are extrapolated. Random bases, push-sum and large
schedules are simulated.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import asdict, dataclass, replace
from functools import lru_cache
from itertools import count, cycle, islice
from math import ceil, exp, log, sqrt
from typing import Any, Literal

import numpy as np

from topokit.convergence import ERROR_REDUCTION_FACTOR
from topokit.convergence.consensus import push_sum_error, worst_case_rounds
from topokit.convergence.failing_products import TARGET_SQUARED_ERROR, ErrorTrend, FailingProducts
from topokit.convergence.failing_round import FailingRound, estimate_work_per_round
from topokit.errors import ConvergenceError
from topokit.errors import count as counted
from topokit.kinds import Kind
from topokit.kinds.failing import Failing, LinkLosses, describe_failures, serialize_link_failures
from topokit.kinds.faults import find_property_violation
from topokit.matrix import FloatArray, MixingMatrix

DIVERGENCE_THRESHOLD = 1e30
DIVERGENCE_MESSAGE = (
    "with these failures, the negative weights make gossip diverge; the weights fmmc are never negative"
)
MAX_WORK = 3e9  # operations that each method may use, which take a few seconds
MIN_FOLLOWED_ROUNDS = 100  # the exact method is skipped if it cannot afford these rounds, and a simulation always may
QUICK_CHECK_WORK_DIVISOR = 30  # a check for a note does this many times less work
SLOWDOWN_WARNING_RATIO = 1.5  # weights that need this many times the rounds of the default ones get a warning
NUM_RUN_GROUPS = 8  # independent groups of simulated runs; their spread gives the error
ROUGH_RUNS_PER_GROUP = 4  # in each group of a rough simulation
STUDENT_T_QUANTILE = 2.365  # the half-width of a 95% interval from that many groups, in standard errors
SIMULATED_DIMENSIONS = 8  # of each node's value in a simulated run
METHOD_DESCRIPTIONS = {
    "exact": "computed exactly",
    "extrapolated": "extrapolated",
    "simulated": "simulated, about 95% confidence",
}
PERIODS_BETWEEN_RUNS = 1 << 24  # periods between the first rounds of two simulated runs, so that they share no draws


@dataclass(frozen=True)
class UnderFailures:
    """How a schedule averages if links and nodes fail.

    Attributes
    ----------
    link_failures, node_failures
        The probabilities per round. In JSON, the links' own rates have the form of the schedule file.
    method
        Whether the expected squared error was computed exactly, extrapolated from its first rounds, or simulated.
    rounds
        Rounds until the root of the expected squared error is 1000 times smaller, from random initial values. None if
        the error `diverges`, or if that takes more rounds than were followed (`more_than`).
    margin
        For a simulation, the half-width of an approximate 95% confidence interval of `rounds`. For an extrapolation,
        its difference from one with half the rounds.
    drift
        Root mean square change of the nodes' mean in those rounds, relative to the initial consensus error.
    without_failures
        The rounds by the same measure if nothing fails, where that is cheap. The worst case needs more.
    worst_case, worst_case_without_failures
        The rounds for the worst initial values, which is the measure of schedules without failures. Reports and
        rankings have them if that takes only seconds.
    """

    link_failures: float | LinkLosses
    node_failures: float
    method: Literal["exact", "extrapolated", "simulated"]
    rounds: int | None = None
    margin: int | None = None
    drift: float | None = None
    more_than: int | None = None
    diverges: bool = False
    without_failures: int | None = None
    worst_case: int | None = None
    worst_case_without_failures: int | None = None

    @property
    def rounds_to_agree(self) -> int | None:
        """The rounds for the worst initial values if they are known, and otherwise those from random values."""
        return self.worst_case or self.rounds

    @property
    def rounds_text(self) -> str:
        """The rounds with their margin, or what is known instead."""
        if self.rounds is None:
            return "diverges" if self.diverges else f"over {self.more_than}"
        if self.margin:
            return f"{self.rounds} ± {self.margin}"
        return str(self.rounds)

    def to_dict(self) -> dict[str, Any]:
        """Return the attributes as JSON values."""
        return asdict(self) | {"link_failures": serialize_link_failures(self.link_failures)}

    def describe_convergence(self) -> str:
        """Return the end of a sentence that begins with the schedule's name."""
        if self.diverges:
            return "diverges: its negative weights make the expected error grow"
        if self.worst_case is None:
            rounds = "1 round" if self.rounds == 1 else f"{self.rounds_text} rounds"
            reliable_rounds = self.without_failures
            start = "from random values"
        else:
            rounds = counted(self.worst_case, "round")
            if self.method != "exact":
                rounds = f"about {rounds}"
            reliable_rounds = self.worst_case_without_failures
            start = "in the worst case"
        if reliable_rounds not in (None, self.rounds_to_agree):
            rounds += f" instead of {reliable_rounds}"
        return f"needs {rounds} to reduce the expected consensus error {ERROR_REDUCTION_FACTOR}-fold, {start}"

    def sentence(self) -> str:
        """Describe the result and how it was computed."""
        how = METHOD_DESCRIPTIONS[self.method]
        what = describe_failures(self.link_failures, self.node_failures)
        own_rates = ", each at its own rate" if isinstance(self.link_failures, LinkLosses) else ""
        return f"{self.rounds_text} from random values, if {what} fail in each round{own_rates} ({how})"

    def drift_sentence(self) -> str | None:
        """Say how far the mean moves, if that is known."""
        if self.drift is None:
            return None
        if self.drift == 0:
            return "none, the mean is preserved"
        about = "" if self.method == "exact" else "about "
        return f"the mean moves by {about}{self.drift:.2g} times the initial consensus error"


def convergence_under_failures(rule: Failing, *, rough: bool = False) -> UnderFailures:
    """Compute how many rounds a schedule with failures needs, and how far its mean drifts.

    A `rough` simulation has fewer runs, and therefore a wider margin.

    Examples
    --------
    >>> from topokit import with_failures
    >>> found = convergence_under_failures(with_failures("complete", 2, link_failures=0.1).rule)
    >>> found.rounds, found.method, found.drift
    (6, 'exact', 0.0)
    """
    max_exact_rounds = max_exactly_computed_rounds(rule)
    max_simulated_rounds = _max_simulated_rounds(rule)
    if max_exact_rounds:
        result = _count_rounds_exactly(rule, max_exact_rounds)
        if result.rounds is not None:
            reliable = _count_rounds_exactly(Failing(rule.base, 0, 0, 0), max_exact_rounds)
            return replace(result, without_failures=reliable.rounds)
        if result.diverges:
            return result
        extrapolation = _extrapolate_rounds(rule, result)
        if extrapolation is not None:
            return extrapolation
        if max_simulated_rounds < 2 * max_exact_rounds:  # a simulation would not get much further
            return result
    group_size = _runs_per_group(rule)
    if rough:
        group_size = min(group_size, ROUGH_RUNS_PER_GROUP)
    return _count_rounds_by_simulation(rule, max_simulated_rounds, group_size)


def _extrapolate_rounds(rule: Failing, unfinished: UnderFailures) -> UnderFailures | None:
    """Complete a result whose exact recursion stopped early. Return None if the errors fall at no steady rate."""
    trend = _fit_error_trend(rule)
    if trend is None:
        return None
    rounds = trend.rounds()
    if rounds is None:
        return None
    drift = None if rule.mixing == "row-stochastic" else 0.0
    margin = max(ceil(trend.change * rounds), rule.base.period or 1)
    return replace(unfinished, method="extrapolated", rounds=rounds, margin=margin, drift=drift, more_than=None)


@lru_cache(maxsize=8)  # the runs of a sweep share their schedules
def diverges_under_failures(rule: Kind, *, thorough: bool = False) -> bool:
    """Return whether failures are known to make the expected error grow. Finding a slow growth needs `thorough`."""
    if not isinstance(rule, Failing) or not rule.base.violates("nonnegative"):
        return False  # only negative weights can do that
    if thorough:  # this can take a minute
        return convergence_under_failures(rule, rough=True).diverges
    max_exact_rounds = max_exactly_computed_rounds(rule)
    if max_exact_rounds:
        return _count_rounds_exactly(
            rule, max(MIN_FOLLOWED_ROUNDS, max_exact_rounds // QUICK_CHECK_WORK_DIVISOR)
        ).diverges
    return any(
        error > DIVERGENCE_THRESHOLD for error in islice(_simulate_group_errors(rule, 0, 1), MIN_FOLLOWED_ROUNDS)
    )


def slow_convergence_warning(chosen: Failing, default: Failing, name: str, default_name: str) -> str:
    """Return a sentence if the chosen weights diverge with their failures, or are much slower than the default."""
    start = f"at the links' loss rates, the weights {name}"
    advice = f"use the weights {default_name}"
    if not max_exactly_computed_rounds(chosen):  # counting the rounds would take minutes
        if diverges_under_failures(chosen):
            return f"{start} diverge; {advice}"
        return ""
    chosen_result = convergence_under_failures(chosen, rough=True)
    default_result = convergence_under_failures(default, rough=True)
    if chosen_result.diverges:
        return f"{start} diverge; {advice}, which agree in {default_result.rounds_text} rounds"
    min_rounds = chosen_result.rounds or chosen_result.more_than or 0
    if default_result.rounds and min_rounds > SLOWDOWN_WARNING_RATIO * default_result.rounds:
        return (
            f"{start} need {chosen_result.rounds_text} rounds to agree; {advice}, "
            f"which need {default_result.rounds_text}"
        )
    return ""


def with_worst_case(rule: Failing, result: UnderFailures) -> UnderFailures:
    """Add the rounds for the worst initial values to the result of `convergence_under_failures`, where possible."""
    if result.rounds is None or result.method == "simulated" or rule.nodes == 1:
        return result
    trend = _fit_error_trend(rule) if result.method == "extrapolated" else None
    if trend is not None:
        worst = trend.rounds(worst=True)
    else:
        worst = FailingProducts(rule).worst_case(result.rounds, 2 * max_exactly_computed_rounds(rule))
    result = replace(result, worst_case=worst)
    if worst is None or rule.base.mixing != "doubly-stochastic":
        return result
    return replace(result, worst_case_without_failures=worst_case_rounds(rule.base.connections() or ()))


@lru_cache(maxsize=1)  # the rounds, the worst case and the gap of a report share it
def _fit_error_trend(rule: Failing) -> ErrorTrend | None:
    return FailingProducts(rule).fit_trend(max_exactly_computed_rounds(rule))


def gap_under_failures(rule: Failing, result: UnderFailures) -> float:
    """Return the spectral gap per round, or raise `ConvergenceError` if it cannot be computed.

    It is 1 - ||E[P^T (I - J) P]||^(1 / 2T), for the product P of the T rounds of the whole periods that cover
    ``result.rounds``. As without failures, it holds for the worst initial values.
    """
    if result.rounds is None:
        raise ConvergenceError(f"the schedule {result.describe_convergence()}")
    period = rule.base.period or 1
    rounds = period * ceil(result.rounds / period)
    trend = _fit_error_trend(rule) if result.method == "extrapolated" else None
    if trend is not None:
        return 1 - float(trend.errors_after(rounds)[-1] ** (0.5 / rounds))
    if rounds > 2 * max_exactly_computed_rounds(rule):
        raise ConvergenceError("with failures, it is not computed for random topologies, push-sum or large periods")
    square = next(FailingProducts(rule).expected_grams(rounds))
    log_norm = square.log_eigenvalues().max(initial=-np.inf)
    return 1 - exp(log_norm / (2 * rounds))


def max_exactly_computed_rounds(rule: Failing) -> int:
    """Return how many rounds can be followed exactly; 0 if the method does not apply."""
    if rule.base.period is None or rule.mixing == "column-stochastic":  # push-sum divides, which is not linear
        return 0
    limit = int(MAX_WORK / estimate_work_per_round(rule))
    return limit if limit >= MIN_FOLLOWED_ROUNDS else 0


def expected_errors(rule: Failing) -> Iterator[tuple[float, float]]:
    """Yield the expected squared consensus error and drift after each round, relative to the initial error."""
    covariance = (np.eye(rule.nodes) - 1 / rule.nodes) / max(rule.nodes - 1, 1)  # of the values minus their first mean
    # Each round of the period is prepared once, when it is reached.
    for step in cycle(FailingRound(rule, t) for t in range(rule.base.period or 0)):
        covariance = step.forward(covariance)
        drift = max(float(covariance.sum()) / rule.nodes, 0.0)
        yield float(np.trace(covariance)) - drift, drift


def _count_rounds_exactly(rule: Failing, limit: int) -> UnderFailures:
    """Count the rounds to agree by the exact recursion of the covariance, for at most `limit` rounds."""
    result = UnderFailures(rule.link_failures, rule.node_failures, "exact")
    for rounds, (error, drift) in enumerate(islice(expected_errors(rule), limit), start=1):
        if error <= TARGET_SQUARED_ERROR:
            mean_drift = sqrt(drift) if rule.mixing == "row-stochastic" else 0.0
            return replace(result, rounds=rounds, drift=mean_drift)
        if error > DIVERGENCE_THRESHOLD:
            return replace(result, diverges=True)
    # One symmetric round has no transient growth, so an error above the initial one keeps growing.
    if (
        rule.base.period == 1
        and error > 1 + 1e-6
        and find_property_violation([rule.base.round(0)], "symmetric") is None
    ):
        return replace(result, diverges=True)
    return replace(result, more_than=limit)


def _runs_per_group(rule: Failing) -> int:
    """Return the size of a group of runs. The more nodes, the less a single run fluctuates."""
    return min(32, ceil(200 / rule.nodes))


def _max_simulated_rounds(rule: Failing) -> int:
    """Return how many rounds can be simulated."""
    sample = range(min(rule.base.period or 4, MIN_FOLLOWED_ROUNDS))
    work = 1.5e5 + 100 * np.mean([rule.base.round(t).nonzeros for t in sample])
    return max(MIN_FOLLOWED_ROUNDS, int(MAX_WORK / (work * NUM_RUN_GROUPS * _runs_per_group(rule))))


def _count_rounds_by_simulation(rule: Failing, limit: int, group_size: int) -> UnderFailures:
    """Estimate the rounds to agree from groups of simulated runs, for at most `limit` rounds."""
    result = UnderFailures(rule.link_failures, rule.node_failures, "simulated")
    groups = [_simulate_group_errors(rule, group, group_size) for group in range(NUM_RUN_GROUPS)]
    for rounds, estimates in enumerate(islice(zip(*groups, strict=True), limit), start=1):
        error = float(np.mean(estimates))
        if error > DIVERGENCE_THRESHOLD:
            return replace(result, diverges=True)
        if error <= TARGET_SQUARED_ERROR:
            spread = STUDENT_T_QUANTILE * float(np.std(estimates, ddof=1)) / sqrt(NUM_RUN_GROUPS) / TARGET_SQUARED_ERROR
            # The error falls about geometrically, which converts its relative uncertainty to rounds.
            margin = ceil(rounds * spread / -log(TARGET_SQUARED_ERROR))
            if group_size < _runs_per_group(rule):
                margin *= 2  # small groups tend to miss the rare runs with large errors
            if min(estimates) < TARGET_SQUARED_ERROR**4 and (rule.link_failures or rule.node_failures):
                margin = max(margin, rounds)  # a whole group averaged exactly, so it missed the failures that matter
            return replace(result, rounds=rounds, margin=margin, drift=_simulate_mean_drift(rule, rounds, group_size))
    return replace(result, more_than=limit)


def _simulate_group_errors(rule: Failing, group: int, size: int) -> Iterator[float]:
    """Yield an unbiased estimate of the expected squared error after each round, from one group of runs.

    Rare runs with many failures dominate the expectation, and independent runs would miss them. After each round, the
    runs are therefore resampled in proportion to their errors, as in a particle filter.
    """
    rng = np.random.default_rng([rule.seed, group])
    # The last column holds the weights of push-sum, which stay 1 if the rows sum to 1.
    states = np.ones((size, rule.nodes, SIMULATED_DIMENSIONS + 1))
    states[..., :-1] = [_draw_initial_values(rule.nodes, rng) for _ in range(size)]
    shares = np.full(size, 1 / size)
    for t in count():
        rounds = (_mixing_matrix_of_run(rule, group * size + run, t) for run in range(size))
        states = np.array([W.operator @ state for W, state in zip(rounds, states, strict=True)])
        squares = rule.nodes * push_sum_error(states).var(axis=1).sum(axis=1)
        estimate = float(shares @ squares)
        yield estimate
        if estimate > 0:
            survivors = rng.choice(size, size, p=shares * squares / estimate)
            states = states[survivors]
            shares = estimate / size / squares[survivors]


def _simulate_mean_drift(rule: Failing, rounds: int, size: int) -> float:
    """Estimate the drift from independent runs."""
    if rule.mixing != "row-stochastic":
        return 0.0
    squares = []
    for run in range(NUM_RUN_GROUPS * ceil(size / 4)):
        influence = np.full(rule.nodes, 1 / rule.nodes)  # of each node's value on the final mean
        for t in reversed(range(rounds)):
            W = _mixing_matrix_of_run(rule, run, t)
            influence = np.bincount(W.source, W.weight * influence[W.target], rule.nodes)
        squares.append(rule.nodes * influence.var(ddof=1))
    return sqrt(np.mean(squares))


def _mixing_matrix_of_run(rule: Failing, run: int, t: int) -> MixingMatrix:
    return rule.round(run * _rounds_between_runs(rule) + t)


@lru_cache(maxsize=1)
def _rounds_between_runs(rule: Failing) -> int:
    if rule.base.is_black_box:  # a user's function may take long for a huge t, as with 2**t
        return _max_simulated_rounds(rule)
    return PERIODS_BETWEEN_RUNS * (rule.base.period or 1)


def _draw_initial_values(nodes: int, rng: np.random.Generator) -> FloatArray:
    """Draw values with the mean 0 and the squared error 1."""
    values = rng.standard_normal((nodes, SIMULATED_DIMENSIONS))
    values -= values.mean(axis=0)
    return values / float(np.linalg.norm(values))
