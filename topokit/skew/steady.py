"""The steady distance: how far gossip keeps the nodes' models from the model that exact averaging would give.

On a quadratic loss, these deviations follow e <- W (memory e + g), where g is a node's gradient minus the mean
gradient. For independent noise g, their mean square is the excess variance behind the effective number of neighbours.
For a constant g, it is the quadratic form of `topokit.skew.disagreement`, with a shorter memory. Neither predicts
training alone: noise overlooks unlucky placements of the data, and the worst constant sees only one direction.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import cache
from math import ceil
from typing import Any, NamedTuple

import numpy as np
from scipy.sparse.linalg import LinearOperator, eigsh

from topokit.convergence.expectation import expected_contraction
from topokit.errors import ConvergenceError, InputError
from topokit.kinds import Drawn, Kind, Pairwise, Teleport, Trees
from topokit.kinds.failing import Failing
from topokit.kinds.faults import sum_fault
from topokit.matrix import FloatArray
from topokit.schedule import Schedule
from topokit.skew.counts import LabelCounts, LabelCountsLike, as_label_counts
from topokit.skew.disagreement import OWN_BIAS

# These were chosen on three training settings; `make reproduce NAME=topologies` tests them on others.
MEMORY = 0.9
WORST_SHARE, KNOWN_SHARE = 0.25, 0.5  # the exponents of the worst bias, which may not occur, and of the labels' bias

MOST_MEMORY = 0.99  # the work grows as 1 / (1 - memory)
EXACT_NODES = 128  # up to here, all directions are followed; above, random ones
SAMPLES = 2**14  # nodes times random directions, for an error of about a percent
FORGOTTEN = 1e-4  # the share of the start that may be left when the measurement begins
MOST_ROUNDS = 500  # limit on a period, and on the rounds that forget the start
MOST_WEIGHTS = 1e7  # limit on the weights in all those rounds, which then take about a second
FEWEST_DRAWS, MOST_DRAWS = 30, 150  # random rounds in a measurement; large ones vary less


def steady_distance(
    schedule: Schedule | Kind, label_counts: LabelCountsLike | None = None, *, memory: float = MEMORY
) -> float:
    """Predict how far apart the nodes' models stay in training: 0 for the complete graph, 1 without communication.

    In each step, a node's deviation from the exactly averaged model shrinks by a tenth, gets the deviation of its
    gradient, and is mixed. Its mean square settles at N if the gradients differ by independent noise, and at B if they
    differ by the worst constants, both relative to nodes that never communicate. The steady distance is
    N^(3/4) B^(1/4). It ranks schedules by the loss of the nodes' own models, but does not predict that loss.

    Parameters
    ----------
    schedule : Schedule
        Synchronous rounds whose rows sum to 1. They may be directed or random, and may have failures.
    label_counts : array_like of shape (nodes, classes), mapping, str or Path, optional
        Anything that `as_label_counts` accepts. The differences between the nodes' labels replace the worst constants,
        and count as much as the noise: the value is then (N B)^(1/2).
    memory : float, default 0.9
        The share of a deviation that survives a step, from 0 to 0.99. A higher value stands for a lower learning rate,
        and gives more weight to differences that mix slowly. Compare only distances with the same memory.

    Raises
    ------
    InputError
        If D-SGD cannot use the schedule, or its rounds amplify the deviations.
    ConvergenceError
        If the period is longer than 500 rounds, or the rounds are too large.

    Notes
    -----
    Above 128 nodes, and for random rounds without a closed form, the value is an estimate. Its error is usually a few
    percent, and can reach 10 % or more for small or row-stochastic random rounds.

    Examples
    --------
    >>> from topokit import design
    >>> [round(steady_distance(design(name, 32)), 2) for name in ("star", "ring", "one-peer-exponential", "complete")]
    [0.68, 0.25, 0.11, 0.0]
    """
    if not 0 <= memory <= MOST_MEMORY:
        raise InputError(f"memory must be a number from 0 to {MOST_MEMORY}, got {memory}")
    rule, names = (schedule.rule, schedule.labels) if isinstance(schedule, Schedule) else (schedule, None)
    if not isinstance(rule, Kind):
        raise InputError(f"expected a Schedule, got a {type(rule).__name__}; convert it with topokit.as_schedule")
    if isinstance(rule, Pairwise | Teleport) or rule.copies > 1 or rule.mixing == "push-pull":
        raise InputError("the steady distance needs synchronous rounds that mix one model per node")
    counts = None if label_counts is None else as_label_counts(label_counts).of_nodes(rule.nodes, names)
    if isinstance(rule, Trees) or rule.nodes == 1:
        return 0.0
    noise, bias = _in_closed_form(rule, memory) or _from_rounds(rule, counts, memory)
    share = WORST_SHARE if counts is None else KNOWN_SHARE
    return float(((1 - memory**2) * noise) ** (1 - share) * ((1 - memory) ** 2 * bias) ** share)


def _in_closed_form(rule: Kind, memory: float) -> tuple[float, float] | None:
    """Return the responses to noise and to a bias, if the random rounds treat all directions alike."""
    factor = expected_contraction(rule) if isinstance(rule, Drawn) else None
    if factor is None or factor.method != "closed form":
        return None
    W = rule.round(0)  # all rounds of these samplers have the same trace
    mean_factor = memory * (W.weight[W.target == W.source].sum() - 1) / (rule.nodes - 1)
    noise = factor.value / (1 - memory**2 * factor.value)
    return noise, noise * (1 + mean_factor) / (1 - mean_factor)


def _from_rounds(rule: Kind, counts: LabelCounts | None, memory: float) -> tuple[float, float]:
    """Return the mean squared responses to noise and to a bias, each of mean square 1."""
    rng = np.random.default_rng(0)
    stretch, other = _stretches(rule, memory, rng)
    noise = stretch.noise(rng)
    if noise < 1e-14:  # exact averaging gives 0, and not its rounding errors
        return 0.0, 0.0
    # On the same random rounds that it was found for, the worst bias would seem worse than it is.
    bias = other.worst_bias(rng) if counts is None else _label_bias(counts, rng)
    return noise, float(np.mean([np.vdot(e, e) for e in stretch.responses(bias)]) / np.vdot(bias, bias))


class _Stretch(NamedTuple):
    """Consecutive rounds. The first `settling` of them are not measured."""

    nodes: int
    rounds: list[Any]
    settling: int
    memory: float

    def noise(self, rng: np.random.Generator) -> float:
        """Return the mean squared response to independent noise."""
        n, squares = self.nodes, []
        state = np.zeros_like(_directions(n, rng))
        for W in self.rounds:
            if n <= EXACT_NODES:  # the state is the covariance
                state = W @ (W @ (self.memory**2 * state + _directions(n, rng))).T
                squares.append(state.trace())
            else:
                state = W @ (self.memory * state + _directions(n, rng))
                squares.append(np.vdot(state, state))
        return float(np.mean(squares[self.settling :]) / (n - 1))

    def responses(self, bias: FloatArray) -> Iterator[FloatArray]:
        """Yield the deviations that a constant bias causes, after each measured round."""
        state = np.zeros_like(bias)
        for t, W in enumerate(self.rounds):
            state = W @ (self.memory * state + bias)
            if t >= self.settling:
                yield state

    def worst_bias(self, rng: np.random.Generator) -> FloatArray:
        """Return the bias with the largest response: the first eigenvector of the sum of A'A over the responses A."""
        n = self.nodes
        if n <= EXACT_NODES:
            return np.asarray(np.linalg.eigh(sum(A.T @ A for A in self.responses(_directions(n, rng))))[1][:, -1])
        backwards = [W.T for W in reversed(self.rounds)]

        def form(bias: FloatArray) -> FloatArray:
            responses = list(self.responses(bias - bias.mean()))
            state, total = np.zeros((2, n))
            for W in backwards:
                state = W @ (self.memory * state + (responses.pop() if responses else 0))
                total += state
            return np.asarray(total - total.mean())

        start = form(rng.standard_normal(n))
        return np.asarray(eigsh(LinearOperator((n, n), form, dtype=float), 1, v0=start, ncv=8, tol=0.03)[1][:, 0])


def _stretches(rule: Kind, memory: float, rng: np.random.Generator) -> tuple[_Stretch, _Stretch]:
    """Return two stretches that measure different random rounds, or the same period."""
    n = rule.nodes
    period = (rule.base if isinstance(rule, Failing) else rule).period or 1
    if period > MOST_ROUNDS:
        raise ConvergenceError(f"the steady distance is computed only for periods of up to {MOST_ROUNDS} rounds")
    measured = rule.period or period * ceil(np.clip(SAMPLES / 4 / n, FEWEST_DRAWS, MOST_DRAWS) / period)
    shift = 0 if rule.period else measured

    @cache
    def operator(t: int) -> Any:
        W = rule.round(t)
        if W.nonzeros * max(t, measured + shift) > MOST_WEIGHTS * _patience(memory):
            raise ConvergenceError("the rounds are too large to compute the steady distance")
        if t < measured and sum_fault(W, "row") is not None:
            raise InputError("the steady distance needs rows that sum to 1, so it is not defined for push-sum")
        return W.operator

    settling = _rounds_to_forget(operator, _directions(n, rng), memory)
    rounds = [operator(t) for t in range(settling + measured + shift)]
    return _Stretch(n, rounds[: settling + measured], settling, memory), _Stretch(n, rounds[shift:], settling, memory)


def _patience(memory: float) -> int:
    """Return the factor by which a long memory raises the limits on rounds."""
    return ceil((1 - MEMORY) / (1 - memory))


def _rounds_to_forget(operator: Callable[[int], Any], start: FloatArray, memory: float) -> int:
    """Count the rounds after which initial deviations no longer matter."""
    for t in range(MOST_ROUNDS * _patience(memory)):
        left = np.linalg.norm(start) / np.sqrt(len(start))
        if left < FORGOTTEN:
            return t
        if left > 1e50:
            break
        start = memory * (operator(t) @ start)
    raise InputError("the rounds amplify the differences between the nodes, so there is no steady distance")


def _directions(nodes: int, rng: np.random.Generator) -> FloatArray:
    """Return a matrix D with D D' = I - J: exactly for few nodes, and otherwise in expectation."""
    if nodes <= EXACT_NODES:
        return np.eye(nodes) - 1 / nodes
    drawn = rng.standard_normal((nodes, ceil(SAMPLES / nodes)))
    return np.asarray((drawn - drawn.mean(axis=0)) / np.sqrt(drawn.shape[1]))


def _label_bias(counts: LabelCounts, rng: np.random.Generator) -> FloatArray:
    """Return a factor of `topokit.skew.disagreement.bias_products`, with one row per node."""
    bias = counts.bias
    if bias.shape[1] > counts.nodes:
        bias = np.linalg.qr(bias.T)[1].T  # the same products with fewer columns
    return np.hstack((bias, np.sqrt(OWN_BIAS) * _directions(counts.nodes, rng)))
