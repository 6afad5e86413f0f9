"""The steady distance: how far gossip keeps the nodes' models from the model that exact averaging would give.

On a quadratic loss, these deviations follow e <- W (decay e + g), where g is a node's gradient minus the mean
gradient. For independent noise g, their mean square is the excess variance behind the effective number of neighbours.
For a constant g, it is the quadratic form of `topokit.skew.disagreement`, with a faster decay. Neither predicts
training alone: noise overlooks unlucky placements of the data, and the worst constant sees only one direction.

With the drift correction, the deviations get the correction d of `topokit.convergence.drift`, with its scale and gain:

    y = decay e + d + g,    e+ = W y,    d+ = (1 - leak) d + gain (W y - y)
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from itertools import cycle, islice
from math import ceil
from typing import Any, NamedTuple

import numpy as np

from topokit.convergence import round_sample
from topokit.convergence.drift import CORRECTION_LEAK, DriftRule, StepOperators
from topokit.convergence.expectation import expected_contraction
from topokit.convergence.steps import why_mean_changes
from topokit.errors import ConvergenceError, InputError
from topokit.kinds import Drawn, Kind, Pairwise, Teleport, Trees
from topokit.kinds.faults import find_wrong_sum
from topokit.kinds.steps import LazyMatrixProduct, check_rounds_per_step, period_in_steps, rounds_of_step
from topokit.kinds.teleport import MOVING_MODELS_NOTE, SEVERAL_TEAMS_NOTE
from topokit.matrix import FloatArray
from topokit.schedule import Schedule
from topokit.schedule.model import rounds_per_step_of
from topokit.skew.counts import LabelCounts, LabelCountsLike, as_label_counts
from topokit.skew.decay_factors import DEFAULT_DECAY, MAX_DECAY
from topokit.skew.disagreement import OWN_BIAS_SQUARED_NORM
from topokit.skew.pairwise import pairwise_responses
from topokit.skew.responses import RepeatedRounds, choose_num_directions, zero_mean_directions
from topokit.text.inexact import Estimated
from topokit.text.tables import Mean

# These were chosen on three training settings; `make reproduce NAME=topologies` tests them on others.
WORST_BIAS_EXPONENT = 0.25  # small, because the worst bias may not occur
LABEL_BIAS_EXPONENT = 0.5

DISTANCE_TIE_FACTOR = 1.1  # distances within this factor do not predict which schedule trains better
DISTANCE_RELATIVE_TOLERANCE = 0.05  # a distance with a larger relative error is marked as an estimate
NUM_STANDARD_ERRORS = 4  # standard errors in an error; with eight batches, that gives a confidence of about 99 %
NUM_SAMPLE_BATCHES = 8  # parts of a measurement, whose spread gives its standard error
MIN_OWN_BIAS_DIRECTIONS = 16  # the fewest random directions for the nodes' own biases
BURN_IN_TOLERANCE = 1e-4  # the share of the start that may be left when the measurement begins
ZERO_RESPONSE_THRESHOLD = 1e-14  # a smaller response consists of rounding errors

MAX_PERIOD_ROUNDS = 500  # limit on a period, and on the rounds that forget the start
MAX_TOTAL_WEIGHTS = 1e7  # limit on the weights in all those rounds, which then take about a second
MAX_MULTIPLICATIONS = 1e9  # limit on the multiplications that reduce an error, which also take about a second
MIN_RANDOM_ROUNDS = 32  # random rounds in a measurement
MAX_RANDOM_ROUNDS = 400
MAX_NODES_TIMES_ROUNDS = 2**15  # nodes times random rounds, up to which more are drawn to reduce an error
# A function has no closed form, so it may exceed both limits by the first factor, or else by the second.
FUNCTION_ROUNDS_FACTORS = (4, 20)
DENSE_SPEEDUP = 8  # a dense matrix multiplies at least this many times faster per entry than a sparse one

ROUNDS_OPTION_TEMPLATE = "--rounds-per-step {0} (in Python, rounds_per_step={0})"

BURN_IN_STEPS = 150  # three times as long as the correction takes to decay
MEASURED_STEPS = 200
NUM_RANDOM_DIRECTIONS = 16  # of the noise, and of the nodes' own biases


class Estimate(NamedTuple):
    """A value and its error, which holds with a confidence of about 99 %, and is 0 if nothing was sampled."""

    value: float
    error: float = 0.0

    @property
    def is_rough(self) -> bool:
        """Whether the value may be off by more than 5 %."""
        return self.error > DISTANCE_RELATIVE_TOLERANCE * self.value

    @property
    def relative_error(self) -> float:
        """The error as a share of the value."""
        return self.error / self.value if self.error else 0.0


def steady_distance(
    schedule: Schedule | Kind,
    label_counts: LabelCountsLike | None = None,
    *,
    memory: float = DEFAULT_DECAY,
    rounds_per_step: int = 1,
) -> float:
    """Predict how far apart the nodes' models stay in training: 0 for the complete graph, 1 without communication.

    In each step, a node's deviation from the exactly averaged model shrinks by a tenth, gets the deviation of its
    gradient, and is mixed. Its mean square settles at N if the gradients differ by independent noise, and at B if they
    differ by a bias that is the same in every step, both relative to nodes that never communicate. Of all biases, the
    one with the largest B counts. The steady distance is N^(3/4) B^(1/4). It ranks schedules by the loss of the nodes'
    own models, but does not predict that loss.

    Parameters
    ----------
    schedule : Schedule
        Synchronous rounds whose rows sum to 1. They may be directed or random, and may have failures. Or a pairwise
        schedule of up to 1,024 nodes: all nodes then take their gradient steps together, and the edges fire on Poisson
        clocks in between. Uneven speeds and delayed gradients are not modelled.
    label_counts : array_like of shape (nodes, classes), mapping, str or Path, optional
        Anything that `as_label_counts` accepts. The differences between the nodes' labels replace the worst bias,
        and count as much as the noise: the value is then (N B)^(1/2).
    memory : float, default 0.9
        The factor by which a gradient step shrinks the differences between the models, from 0 to 0.99. A higher value
        stands for a lower learning rate, and gives more weight to differences that mix slowly. Compare only distances
        with the same memory.
    rounds_per_step : int, default 1
        The consecutive rounds that follow each step.

    Raises
    ------
    InputError
        If D-SGD cannot use the schedule, or its rounds amplify the deviations.
    ConvergenceError
        If the period is longer than 500 rounds, or the rounds are too large. Also if the estimate for a function's
        rounds may be off by more than a tenth.

    Notes
    -----
    Above 128 nodes, and for random rounds without a closed form, the value is sampled until it is within 5 %. If that
    would take too long, as for few nodes with failures, `topokit.analyze` and `topokit.compare` show its error.

    Examples
    --------
    >>> from topokit import design
    >>> [round(steady_distance(design(name, 32)), 2) for name in ("star", "ring", "one-peer-exponential", "complete")]
    [0.68, 0.25, 0.11, 0.0]
    """
    return estimate_distance(schedule, label_counts, memory=memory, rounds_per_step=rounds_per_step).value


def estimate_distance(
    schedule: Schedule | Kind,
    label_counts: LabelCountsLike | None = None,
    *,
    memory: float = DEFAULT_DECAY,
    rounds_per_step: int = 1,
) -> Estimate:
    """Return `steady_distance` with its error.

    Examples
    --------
    >>> from topokit import design, with_failures
    >>> ring = design("ring", 4)
    >>> estimate_distance(ring).error, estimate_distance(with_failures(ring, node_failures=0.1)).is_rough
    (0.0, True)
    """
    check_decay(memory)
    check_rounds_per_step(rounds_per_step)
    if isinstance(schedule, Schedule):
        rule = schedule.rule
        names = schedule.names
    else:
        rule = schedule
        names = None
    if not isinstance(rule, Kind):
        raise InputError(f"expected a Schedule, got a {type(rule).__name__}; convert it with topokit.as_schedule")
    if isinstance(rule, Teleport):
        rule = _rounds_among_active_models(rule, label_counts)
    if rule.copies > 1 or rule.mixing == "push-pull":
        raise InputError("the steady distance needs synchronous rounds that mix one model per node, or pairs")
    if isinstance(rule, Pairwise) and rounds_per_step > 1:
        raise InputError("the rates of a pairwise schedule set its rounds per step; omit rounds_per_step")
    counts = None
    if label_counts is not None:
        counts = as_label_counts(label_counts).of_nodes(rule.nodes, names)
    if isinstance(rule, Trees) or rule.nodes == 1:
        return Estimate(0.0)
    bias_exponent = WORST_BIAS_EXPONENT if counts is None else LABEL_BIAS_EXPONENT
    scale = (1 - memory**2) ** (1 - bias_exponent) * (1 - memory) ** (2 * bias_exponent)
    closed_form = _closed_form_responses(rule, memory, rounds_per_step, counts)
    if closed_form is not None:
        noise_response, bias_response = closed_form
        return Estimate(float(scale * noise_response ** (1 - bias_exponent) * bias_response**bias_exponent))
    if not rule.is_black_box:
        return _ResponseSampler(rule, memory, rounds_per_step).distance(counts, bias_exponent, scale)
    for rounds_factor in FUNCTION_ROUNDS_FACTORS:
        sampler = _ResponseSampler(rule, memory, rounds_per_step, rounds_factor)
        estimate = sampler.distance(counts, bias_exponent, scale)
        if not estimate.is_rough:
            return estimate
    if estimate.value and not Estimated(*estimate).is_usable:  # 0 with an error is an upper bound
        low = max(estimate.value - estimate.error, 0)
        high = estimate.value + estimate.error
        raise ConvergenceError(
            f"the drawn rounds show only that the steady distance is between {low:.2g} and {high:.2g}"
        )
    return estimate


def _rounds_among_active_models(rule: Teleport, label_counts: LabelCountsLike | None) -> Kind:
    """Return the rounds whose distance is that of TELEPORTATION. Raise `InputError` if it has none."""
    rounds = rule.among_active()
    if rounds is None:
        raise InputError(SEVERAL_TEAMS_NOTE)
    if label_counts is not None:
        raise InputError(MOVING_MODELS_NOTE)
    return rounds


def check_decay(decay: float) -> None:
    """Raise `InputError` if the steady distance is not defined for this decay factor, or would take too long."""
    if not 0 <= decay <= MAX_DECAY:
        raise InputError(f"memory must be a number from 0 to {MAX_DECAY}, got {decay}")


def choose_decay(schedules: Iterable[Schedule], memory: float | None) -> tuple[float, list[str]]:
    """Return `memory`, or else the largest decay factor that a schedule was ranked with, and a note if it matters.

    Examples
    --------
    >>> from topokit import design
    >>> choose_decay([design("ring", 4)], None)
    (0.9, [])
    """
    if memory is not None:
        check_decay(memory)
        return memory, []
    stored = (schedule.origin.memory for schedule in schedules)
    slowest = max((decay for decay in stored if decay and DEFAULT_DECAY < decay <= MAX_DECAY), default=None)
    if slowest is None:
        return DEFAULT_DECAY, []
    return slowest, [
        f"the steady distance has the memory {slowest}, as in the design's ranking; --memory changes it; the ranking's "
        "label counts and failures count only if you pass them again"
    ]


def notes_on_rounds_per_step(schedules: Iterable[Schedule], given_rounds: int | None) -> list[str]:
    """Return a note if a schedule's step changes the mean, or if the rounds per step do not apply to it.

    Examples
    --------
    >>> from topokit import design
    >>> notes_on_rounds_per_step([design("ring", 4)], 1)
    []
    """
    notes = []
    for schedule in schedules:
        rounds_per_step = rounds_per_step_of(schedule, given_rounds)
        rule = schedule.rule
        why = why_mean_changes(rule, rounds_per_step, ROUNDS_OPTION_TEMPLATE)
        if isinstance(rule, Pairwise) and rounds_per_step > 1:
            notes.append(f"the rounds per step do not apply to {schedule.name}, whose rates set its averagings")
        elif why:
            notes.append(f"in training, {schedule.name} {why}")
    return notes


def distance_cell(value: float | None, error: float | None) -> float | Mean | None:
    """Return a steady distance as a table shows it: with its error if that is above 5 %.

    Examples
    --------
    >>> print(distance_cell(0.2, 0.03), distance_cell(0.2, 0.003))
    0.2 ± 0.03 0.2
    """
    if value is not None and error and Estimate(value, error).is_rough:
        return Mean(value, (error,))
    return value


def _closed_form_responses(
    rule: Kind, decay: float, rounds_per_step: int, counts: LabelCounts | None
) -> tuple[float, float] | None:
    """Return the responses to noise and to a bias, for pairs, and if the random rounds treat all directions alike."""
    if isinstance(rule, Pairwise):
        return pairwise_responses(rule, decay, counts)
    if not isinstance(rule, Drawn):
        return None
    factor = expected_contraction(rule)
    if factor is None or factor.method != "closed form":
        return None
    W = rule.round(0)  # all rounds of these samplers have the same trace
    trace = W.weight[W.target == W.source].sum()
    mean_factor = decay * ((trace - 1) / (rule.nodes - 1)) ** rounds_per_step
    contraction = factor.value**rounds_per_step  # the rounds are independent
    noise = contraction / (1 - decay**2 * contraction)
    return noise, noise * (1 + mean_factor) / (1 - mean_factor)


class _ResponseSampler:
    """Measure the mean squared responses of a schedule to noise and to biases, each of mean square 1."""

    def __init__(self, rule: Kind, decay: float, rounds_per_step: int, rounds_factor: int = 1) -> None:
        self.rule = rule
        self.max_rounds = rounds_factor * min(MAX_RANDOM_ROUNDS, MAX_NODES_TIMES_ROUNDS / rule.nodes)
        self.nodes = rule.nodes
        self.decay = decay
        self.rounds_per_step = rounds_per_step  # below, the product of these counts as one round
        self.cycle = period_in_steps(rule.period, rounds_per_step)  # None if anything is random
        self.period = period_in_steps(rule.without_failures.period, rounds_per_step) or 1
        if self.period > MAX_PERIOD_ROUNDS:
            raise ConvergenceError(
                f"the steady distance is computed only for periods of up to {MAX_PERIOD_ROUNDS} rounds"
            )
        self.rng = np.random.default_rng(0)
        self.limit_factor = ceil((1 - DEFAULT_DECAY) / (1 - decay))  # a slow decay raises the limits
        self.operators: list[Any] = []
        self.multiplications = 0.0  # the multiplications that these operators need for one vector
        self.settling = self._count_burn_in_rounds()
        # Batches consist of whole periods, and are long enough to be nearly independent.
        batches = NUM_SAMPLE_BATCHES
        batch_rounds = max(self.settling / 6, MIN_RANDOM_ROUNDS / batches)
        if rule.is_black_box:  # a short measurement could miss its rare rounds, and so seem precise
            batches = round_sample.NUM_BATCHES
            batch_rounds = max(self.settling / 3, self.max_rounds / rounds_per_step / 2 // batches, 1)
        self.draws = batches * self.period * ceil(batch_rounds / self.period)

    def distance(self, counts: LabelCounts | None, bias_exponent: float, scale: float) -> Estimate:
        """Combine the responses to noise and to a bias."""
        noise = self.noise_response()
        if noise.value < ZERO_RESPONSE_THRESHOLD:
            if self.rule.period:
                return Estimate(0.0)
            # Random rounds that never occurred in k draws may still have a probability of 3 / k.
            return Estimate(0.0, scale * 3 / self.draws)
        bias = self.worst_bias_response() if counts is None else self.label_bias_response(counts)
        value = float(scale * noise.value ** (1 - bias_exponent) * bias.value**bias_exponent)
        relative_error = (1 - bias_exponent) * noise.relative_error + bias_exponent * bias.relative_error
        return Estimate(value, value * relative_error)

    def noise_response(self) -> Estimate:
        """Return the response to independent noise."""

        def measure(effort: int) -> Estimate:
            loop = self._build_repeated_rounds(effort)
            count = choose_num_directions(self.nodes, effort)
            if self.cycle and count == self.nodes:
                return Estimate(float(loop.noise_response(self.period, count, self.rng).mean()))
            return self._mean_over_rounds(loop.noise_response(max(self.draws, len(loop.rounds)), count, self.rng))

        products = (self.settling + self.draws) * choose_num_directions(self.nodes)
        return _measure_until_precise(measure, self._max_effort_factor(products))

    def worst_bias_response(self) -> Estimate:
        """Return the response to the worst constant bias."""
        if self.cycle:
            return Estimate(
                float(
                    self._build_repeated_rounds()
                    .squared_responses(self._build_repeated_rounds().find_worst_bias(self.rng))
                    .mean()
                )
            )
        # On the same random rounds that it was found for, the worst bias would seem worse than it is.
        effort = max(1, self._max_effort_factor(self.draws) // 2)
        loop = self._build_repeated_rounds(2 * effort)
        half = effort * self.draws
        search_loop = loop._replace(rounds=loop.rounds[:half])
        test_loop = loop._replace(rounds=loop.rounds[half:])
        to_worst_bias = self._mean_over_rounds(test_loop.squared_responses(search_loop.find_worst_bias(self.rng)))
        # If failures are rare, that bias may suit only the nodes that happened to fail. The mean one is then worse.
        all_biases = zero_mean_directions(self.nodes, choose_num_directions(self.nodes), self.rng)
        to_mean_bias = self._mean_over_rounds(test_loop.squared_responses(all_biases).sum(axis=1) / (self.nodes - 1))
        return max(to_worst_bias, to_mean_bias)

    def label_bias_response(self, counts: LabelCounts) -> Estimate:
        """Return the response to the biases of `topokit.skew.disagreement.bias_gram_matrix`."""
        n = self.nodes
        labels = counts.bias
        if labels.shape[1] > n:
            labels = np.linalg.qr(labels.T)[1].T  # the same products with fewer columns

        def measure(effort: int) -> Estimate:
            own = np.sqrt(OWN_BIAS_SQUARED_NORM) * zero_mean_directions(
                n, choose_num_directions(n, effort, MIN_OWN_BIAS_DIRECTIONS), self.rng
            )
            bias = np.hstack((labels, own))
            squares = self._build_repeated_rounds(effort).squared_responses(bias) / np.vdot(bias, bias)
            own_bias_squares = squares[:, labels.shape[1] :].mean(axis=0)
            direction_error = 0.0
            if len(own_bias_squares) != n:  # the directions were sampled
                direction_error = _mean_with_error(own_bias_squares, len(own_bias_squares)).error * len(
                    own_bias_squares
                )
            round_error = 0.0
            if not self.cycle:  # the rounds were sampled
                round_error = self._mean_over_rounds(squares.sum(axis=1)).error
            return Estimate(float(squares.sum(axis=1).mean()), float(np.hypot(direction_error, round_error)))

        products = (self.settling + self.period) * choose_num_directions(n, 1, MIN_OWN_BIAS_DIRECTIONS)
        return _measure_until_precise(measure, self._max_effort_factor(products))

    def _mean_over_rounds(self, samples: FloatArray) -> Estimate:
        """Return the mean of one value for each measured round, with its error."""
        if not self.rule.is_black_box:
            return _mean_with_error(samples)
        error = round_sample.NUM_STANDARD_ERRORS * round_sample.standard_errors(samples.ravel())
        return Estimate(float(samples.mean()), float(error))

    def _max_effort_factor(self, products: int) -> int:
        """Return how many times a measurement may grow, if it multiplies a round with a vector `products` times."""
        max_effort = MAX_MULTIPLICATIONS * self.limit_factor / (products * self.multiplications / len(self.operators))
        if not self.cycle:
            max_effort = min(max_effort, self.max_rounds / self.rounds_per_step / self.draws)
        return max(1, int(max_effort))

    def _build_repeated_rounds(self, effort: int = 1) -> RepeatedRounds:
        """Return the period, or `effort` times the fewest random rounds."""
        rounds = [self._step_operator(t) for t in range(self.cycle or effort * self.draws)]
        return RepeatedRounds(self.nodes, rounds, self.settling, self.decay)

    def _step_operator(self, t: int) -> Any:
        """Return the rounds of step t as one operator. The steps before it must have been asked for."""
        if self.cycle:
            t %= self.cycle
        if t == len(self.operators):
            self.operators.append(
                LazyMatrixProduct(list(map(self._round_matrix, rounds_of_step(t, self.rounds_per_step))))
            )
        return self.operators[t]

    def _round_matrix(self, round_number: int) -> Any:
        """Return a round in the form that multiplies fastest."""
        dense_work = self.nodes**2 / DENSE_SPEEDUP
        if self.rule.is_black_box and self.rule.mixing != "column-stochastic":  # its rows are checked
            operator = round_sample.sample_of(self.rule).operator(round_number)
            self.multiplications += min(dense_work, operator.size)  # a sparse matrix counts only its nonzeros
            return operator
        W = self.rule.round(round_number)
        if find_wrong_sum(W, "row") is not None:
            raise InputError("the steady distance needs rows that sum to 1, so it is not defined for push-sum")
        self.multiplications += min(dense_work, W.nonzeros)
        return W.to_dense() if dense_work < W.nonzeros else W.operator

    def _count_burn_in_rounds(self) -> int:
        """Count the rounds after which initial deviations no longer matter."""
        state = zero_mean_directions(self.nodes, choose_num_directions(self.nodes), self.rng)
        min_rounds = self.cycle or 2 * max(self.period, MIN_RANDOM_ROUNDS)
        for t in range(MAX_PERIOD_ROUNDS * self.limit_factor):
            remaining = np.linalg.norm(state) / np.sqrt(self.nodes)
            if remaining < BURN_IN_TOLERANCE:
                return t
            if remaining > 1e50:
                break
            state = self.decay * (self._step_operator(t) @ state)
            work_per_step = self.multiplications / len(self.operators)
            if work_per_step * max(t, min_rounds) > MAX_TOTAL_WEIGHTS * self.limit_factor * self.rounds_per_step:
                raise ConvergenceError("the rounds are too large to compute the steady distance")
        raise InputError("the rounds amplify the differences between the nodes, so there is no steady distance")


def _mean_with_error(samples: FloatArray, batches: int = NUM_SAMPLE_BATCHES) -> Estimate:
    """Return the mean of samples, with the error that the spread of consecutive batches of them indicates."""
    means = samples.reshape(batches, -1).mean(axis=1)
    return Estimate(float(means.mean()), float(NUM_STANDARD_ERRORS * means.std(ddof=1) / np.sqrt(batches)))


def _measure_until_precise(measure: Callable[[int], Estimate], max_effort: int) -> Estimate:
    """Repeat a measurement with more effort until its error is well within the tolerance, or the effort is used up."""
    effort = 1
    estimate = measure(effort)
    while (
        effort < max_effort
        and estimate.value >= ZERO_RESPONSE_THRESHOLD
        and estimate.relative_error > 0.8 * DISTANCE_RELATIVE_TOLERANCE
    ):
        effort = min(max_effort, ceil(effort * (estimate.relative_error / (0.6 * DISTANCE_RELATIVE_TOLERANCE)) ** 2))
        estimate = measure(effort)
    return estimate


def distance_with_drift_correction(
    steps: StepOperators, drift: DriftRule | None, counts: LabelCounts | None, decay: float
) -> float:
    """Simulate the distance (N B)^(1/2) with the correction `drift`, or with plain steps if that is None.

    N and B are the responses to noise and to the bias of the labels, or to a random bias without `counts`. All
    schedules get the same random numbers, so their ratios are more accurate than their values.

    Examples
    --------
    >>> from topokit import design
    >>> from topokit.convergence.drift import drift_rule
    >>> ring = design("ring", 16).rule
    >>> drifts = None, drift_rule(ring, "")
    >>> [round(distance_with_drift_correction(StepOperators(ring, 1), drift, None, 0.9), 2) for drift in drifts]
    [0.1, 0.01]
    """
    nodes = steps.rule.nodes
    rng = np.random.default_rng(0)
    scale = 1.0
    gain = 0.0
    if drift is not None:
        scale = drift.scaling.scale
        gain = drift.gain()
    bias = zero_mean_directions(nodes, NUM_RANDOM_DIRECTIONS, rng)
    if counts is not None:
        bias = np.hstack((counts.bias, np.sqrt(OWN_BIAS_SQUARED_NORM) * bias))
    g = np.hstack((np.zeros((nodes, NUM_RANDOM_DIRECTIONS)), bias / np.linalg.norm(bias)))
    e = np.zeros_like(g)
    d = np.zeros_like(g)
    squares = []
    measured_steps = steps.count * ceil(MEASURED_STEPS / steps.count)
    for W in islice(cycle(steps.products(scale)), BURN_IN_STEPS + measured_steps):
        noise = rng.standard_normal((nodes, NUM_RANDOM_DIRECTIONS))
        g[:, :NUM_RANDOM_DIRECTIONS] = noise - noise.mean(axis=0)
        y = decay * e + d + g
        e = W @ y
        d = (1 - CORRECTION_LEAK) * d + gain * (e - y)
        squares.append(np.einsum("ij,ij->j", e, e))
    to_noise, to_bias = np.split(np.mean(squares[BURN_IN_STEPS:], axis=0), [NUM_RANDOM_DIRECTIONS])
    return float((1 - decay) * np.sqrt((1 - decay**2) * to_noise.mean() / (nodes - 1) * to_bias.sum()))
