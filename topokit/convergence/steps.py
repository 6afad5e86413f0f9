"""Analyse a training step by the product of its rounds, because no gradient step lies between them.

Rounds that gather the mean along a tree and send it back change the mean, but their product preserves it. Chebyshev
rounds amplify the consensus error, but their product reduces it. Both hold only if a step has the right number of
rounds, and if every message arrives.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence

import numpy as np

from topokit.convergence.round_sample import standard_errors
from topokit.errors import count
from topokit.kinds import Cyclic, Kind, Sampled
from topokit.kinds.failing import Failing
from topokit.kinds.function import LATER_ROUNDS
from topokit.kinds.steps import MAX_ROUNDS_PER_STEP, period_in_steps, rounds_of_step
from topokit.matrix import FloatArray, MixingMatrix
from topokit.matrix.factors import divisors

COLUMN_SUM_TOLERANCE = 1e-9  # of a product's column sums: far above rounding errors, far below any wrong weight
NUM_STEPS_FOR_COLUMN_SUMS = 512  # of a function
COLUMN_SUM_ERRORS = 8  # so many standard errors arise by chance for fewer than one node in 10^8


def preserves_mean(rule: Kind, rounds_per_step: int = 1) -> bool:
    """Return whether every step keeps one model per node, and the product of its rounds is doubly stochastic.

    Examples
    --------
    >>> gather, spread = [[1, 0], [0.5, 0.5]], [[0, 1], [0, 1]]
    >>> rule = Cyclic([gather, spread], mixing="row-stochastic")
    >>> [preserves_mean(rule, rounds) for rounds in (1, 2, 3, 4)]
    [False, True, False, True]
    """
    if rule.copies > 1:
        return False
    if rule.mixing == "doubly-stochastic":
        return True
    if rule.mixing != "row-stochastic" or _has_failures(rule) or not isinstance(rule.without_failures, Cyclic):
        return False
    return all(_columns_sum_to_one(run) for run in guaranteed_round_sequences(rule, rounds_per_step))


def favours_some_nodes(rule: Kind, rounds_per_step: int = 1) -> bool:
    """Return whether D-SGD would minimize a weighted mean of the nodes' losses, because columns do not sum to 1.

    Random rounds are judged by their expectation, and built-in samplers treat all nodes alike. A function counts only
    if a sample of its rounds leaves no doubt. Failures do not count.

    Examples
    --------
    >>> from topokit import design
    >>> favours_some_nodes(design("star", 4, weights="neighbour-mean").rule)
    True
    >>> favours_some_nodes(design("epidemic-local", 8).rule)
    False
    """
    reliable = rule.without_failures
    if reliable.mixing != "row-stochastic" or reliable.copies > 1:
        return False
    if isinstance(reliable, Sampled):
        sums = [W.operator.T @ np.ones(W.nodes) for W in reliable.rounds]
        expected_sums = np.average(sums, axis=0, weights=[float(p) for p in reliable.probabilities])
        return bool(np.abs(expected_sums - 1).max() > COLUMN_SUM_TOLERANCE)
    if reliable.is_black_box:
        return _sampled_column_sums_differ_from_one(reliable, rounds_per_step)
    return isinstance(reliable, Cyclic) and not preserves_mean(reliable, rounds_per_step)


def _sampled_column_sums_differ_from_one(rule: Kind, rounds_per_step: int) -> bool:
    """Sample steps that are far apart, because a function may keep a graph for many rounds."""
    num_steps = max(max(LATER_ROUNDS) // rounds_per_step, NUM_STEPS_FOR_COLUMN_SUMS)
    steps = np.sort(np.random.default_rng(0).choice(num_steps, NUM_STEPS_FOR_COLUMN_SUMS, replace=False))
    excess = np.empty((len(steps), rule.nodes))
    for row, step in enumerate(steps.tolist()):
        sums: FloatArray = np.ones(rule.nodes)
        for W in map(rule.round, reversed(rounds_of_step(step, rounds_per_step))):
            sums = np.asarray(np.bincount(W.source, W.weight * sums[W.target], W.nodes), dtype=np.float64)
        excess[row] = sums - 1
    # A node may make up for its small sums in rare rounds, such as those in which it is a hub, which the sample missed.
    for_rare_rounds = 2 * np.abs(excess).max() / len(excess)
    margins = COLUMN_SUM_ERRORS * (standard_errors(excess) + for_rare_rounds) + COLUMN_SUM_TOLERANCE
    return bool((np.abs(excess.mean(axis=0)) > margins).any())


def rounds_to_preserve_mean(rule: Kind) -> int | None:
    """Return the fewest rounds per step that divide the period and preserve the mean, or None if there are none.

    Examples
    --------
    >>> from topokit import design
    >>> rounds_to_preserve_mean(design("ring", 4).rule), rounds_to_preserve_mean(design("ceca-2p", 4).rule)
    (1, None)
    """
    candidates = (1, *divisors(rule.period or 1))
    return next((rounds for rounds in candidates if preserves_mean(rule, rounds)), None)


def preserves_mean_only_over_several_rounds(rule: Kind) -> bool:
    """Return whether single rounds change the mean, and only a step of several rounds without failures preserves it.

    Examples
    --------
    >>> rule = Cyclic([[[1, 0], [0.5, 0.5]], [[0, 1], [0, 1]]], mixing="row-stochastic")
    >>> preserves_mean_only_over_several_rounds(rule)
    True
    """
    return rounds_to_preserve_mean(rule.without_failures) not in (None, 1)


def why_mean_changes(rule: Kind, rounds_per_step: int, option: str, *, has_rounded_messages: bool = False) -> str:
    """Say why a step changes the mean of rounds that need whole steps, and what would preserve it.

    Parameters
    ----------
    rule : Kind
        Any rounds. The result is empty unless `preserves_mean_only_over_several_rounds` holds for them.
    rounds_per_step : int
        The rounds that follow each step.
    option : str
        How the user passes that number, such as ``"rounds_per_step={}"``.
    has_rounded_messages : bool
        Whether messages have fewer bits than the parameters.

    Returns
    -------
    str
        Words that follow the schedule's name, or an empty string if the step preserves the mean.

    Examples
    --------
    >>> rule = Cyclic([[[1, 0], [0.5, 0.5]], [[0, 1], [0, 1]]], mixing="row-stochastic")
    >>> why_mean_changes(rule, 1, "rounds_per_step={}")
    'preserves the mean only over 2 rounds, but a step has 1 round; pass rounds_per_step=2'
    """
    reliable = rule.without_failures
    needed_rounds = rounds_to_preserve_mean(reliable)
    if needed_rounds is None or needed_rounds == 1:
        return ""
    prefix = f"preserves the mean only over {needed_rounds} rounds"
    if needed_rounds > MAX_ROUNDS_PER_STEP:
        return f"{prefix}, but a step can have at most {MAX_ROUNDS_PER_STEP}; use a doubly stochastic schedule"
    if _has_failures(rule):
        return f"{prefix} in which every message arrives; omit the failures, or use a doubly stochastic schedule"
    if not preserves_mean(reliable, rounds_per_step):
        return f"{prefix}, but a step has {count(rounds_per_step, 'round')}; pass {option.format(needed_rounds)}"
    if has_rounded_messages:
        # The rounding errors of a sender and its receiver cancel only if the columns of their round sum to 1.
        return f"{prefix} whose messages are not rounded; omit the message dtype, or use a doubly stochastic schedule"
    return ""


def guaranteed_round_sequences(rule: Kind, rounds_per_step: int) -> Iterator[Sequence[MixingMatrix]]:
    """Yield the runs of rounds whose product a step is certain to apply. `rule`, or its base, must store its rounds.

    These are the steps of a period. If rounds are random or can fail, each round is a run of its own.

    Examples
    --------
    >>> from topokit import design
    >>> [len(run) for run in guaranteed_round_sequences(design("one-peer-exponential", 8).rule, 2)]
    [2, 2, 2]
    """
    reliable = rule.without_failures
    assert isinstance(reliable, Cyclic | Sampled)
    steps = period_in_steps(reliable.period, rounds_per_step)
    if steps is None or _has_failures(rule):
        yield from ([W] for W in reliable.rounds)
        return
    for step in range(steps):
        yield [reliable.round(t) for t in rounds_of_step(step, rounds_per_step)]


def _has_failures(rule: Kind) -> bool:
    return isinstance(rule, Failing) and bool(rule.link_failures or rule.node_failures)


def _columns_sum_to_one(rounds: Sequence[MixingMatrix]) -> bool:
    sums: FloatArray = np.ones(rounds[0].nodes)
    for W in reversed(rounds):
        sums = W.operator.T @ sums
    return bool(np.abs(sums - 1).max() <= COLUMN_SUM_TOLERANCE)
