"""Keep the evaluations before the last one cheap, by testing the models on a sample of the test set.

The budget counts samples instead of seconds, so that the metrics depend neither on the machine nor on the ranks.
"""

from __future__ import annotations

from collections.abc import Sized
from dataclasses import dataclass
from math import log
from typing import Any, NamedTuple, cast

import numpy as np
import torch
from torch import Tensor
from torch.utils.data import Dataset

from topokit_trainer.common.seeding import keyed_generator
from topokit_trainer.runner.config import TrainConfig
from topokit_trainer.runner.local.data import subset

# Testing a sample takes a third to a half of the time of training on it, so this stays below a fifth of that time.
TEST_SAMPLES_PER_TRAINING_SAMPLE = 1 / 3
BUDGET_SHARE_OF_AVERAGED_MODELS = 0.6  # of the budget; the nodes get the rest
# Fewer targets (labels or tokens) would give useless estimates, so these limits override the budget.
MIN_TARGETS_OF_AVERAGE = 512
MIN_TARGETS_OF_NODE = 64
MIN_SAMPLES = 8
TARGET_CHECK_STEP_RATIO = 1.05  # a target loss is checked whenever the steps have grown by this factor


@dataclass(frozen=True)
class SampleSizes:
    """The number of samples on which each averaged model and each node is tested. None stands for all."""

    average: int | None = None
    node: int | None = None

    @property
    def estimated(self) -> str | None:
        """Which metrics are estimates, as ``metrics.jsonl`` records it."""
        if self.average is not None:
            return "all"
        if self.node is not None:
            return "nodes"
        return None


FULL_TEST_SET = SampleSizes()


def evaluation_sample_sizes(
    config: TrainConfig, nodes: int, averages: int, held_out: list[int], targets: int, on_one_rank: bool = False
) -> SampleSizes:
    """Divide the budget of one evaluation among the nodes and the averaged models.

    `held_out` has the size of the test set, and then that of the validation set if there is one. A sample has `targets`
    targets. If the averaged model is tested `on_one_rank` while the others train, it gets at most the samples that
    one node trains on between two evaluations.

    >>> evaluation_sample_sizes(TrainConfig(), nodes=32, averages=1, held_out=[10_000], targets=1)
    SampleSizes(average=None, node=214)
    >>> evaluation_sample_sizes(TrainConfig(), nodes=32, averages=1, held_out=[10_000], targets=1, on_one_rank=True)
    SampleSizes(average=1600, node=214)
    """
    budget = int(TEST_SAMPLES_PER_TRAINING_SAMPLE * nodes * config.batch_size * config.eval_every)
    test_size = held_out[0]
    if nodes * test_size + averages * sum(held_out) <= budget:
        return FULL_TEST_SET
    min_average_size = max(MIN_SAMPLES, MIN_TARGETS_OF_AVERAGE // targets)
    average_size = max(min_average_size, int(BUDGET_SHARE_OF_AVERAGED_MODELS * budget / (averages * len(held_out))))
    remaining_budget = budget - averages * sum(min(average_size, size) for size in held_out)
    # The averaged models are also tested on the nodes' sample; see `correct_for_sample_bias`.
    node_size = max(MIN_SAMPLES, MIN_TARGETS_OF_NODE // targets, remaining_budget // (nodes + averages))
    if on_one_rank:
        rank_budget = config.batch_size * config.eval_every // len(held_out)
        average_size = min(average_size, max(min_average_size, rank_budget))
    estimates_average = average_size < max(held_out)
    estimates_nodes = max(node_size, min_average_size) < test_size
    return SampleSizes(average_size if estimates_average else None, node_size if estimates_nodes else None)


def is_early_stop_check_due(config: TrainConfig, step: int, local_steps: int) -> bool:
    """Return whether a run may end after a step. A target loss is checked at the end of rounds, and ever more rarely.

    >>> [step for step in range(100, 130) if is_early_stop_check_due(TrainConfig(target_loss=0.5), step, 1)]
    [104, 109, 114, 120, 126]
    """
    if config.problem:
        return bool(config.target_distance) or step % config.eval_every == 0 or step == config.steps
    if config.target_loss is None:
        return False
    if step == config.steps:
        return True
    rounds, steps_into_round = divmod(step, local_steps)
    if steps_into_round:
        return False
    return rounds < 2 or int(log(rounds, TARGET_CHECK_STEP_RATIO)) > int(log(rounds - 1, TARGET_CHECK_STEP_RATIO))


class LossScreening(NamedTuple):
    """A cheap estimate of the nodes' loss."""

    sizes: SampleSizes
    margin: float  # an estimate that exceeds the target by this fraction rules the target out


def target_loss_screenings(targets: int) -> list[LossScreening]:
    """Return the estimates that precede an exact check of the target loss. A sample has `targets` targets."""
    node = max(MIN_SAMPLES, MIN_TARGETS_OF_NODE // targets)
    average = max(MIN_SAMPLES, MIN_TARGETS_OF_AVERAGE // targets)
    return [
        LossScreening(SampleSizes(average, node), margin=0.5),
        LossScreening(SampleSizes(None, average), margin=0.03),
    ]


def fixed_random_subset(dataset: Dataset[Any], size: int | None) -> Dataset[Any]:
    """Return a random sample. It is the same in every evaluation and run, so that curves are smooth and comparable."""
    total = len(cast(Sized, dataset))
    if size is None or size >= total:
        return dataset
    indices = keyed_generator(0, "test sample").permutation(total)[:size]
    return subset(dataset, np.sort(indices))


def correct_for_sample_bias(nodes: Tensor, average_on_sample: Tensor, average: Tensor) -> Tensor:
    """Correct the nodes' metrics for how hard their sample is, with the averaged model as a control variate.

    The columns are the loss, the accuracy and possibly the perplexity. Nodes that agree get their average's metrics.

    >>> nodes = torch.tensor([[1.0, 0.5]])
    >>> correct_for_sample_bias(nodes, torch.tensor([0.75, 0.75]), torch.tensor([1.0, 0.5])).tolist()
    [[1.25, 0.25]]
    """
    shifted = nodes - average_on_sample + average
    shifted[:, 1].clamp_(0, 1)
    shifted[:, 2:] = (nodes / average_on_sample * average)[:, 2:]
    # An average that is far worse than its nodes says little about them, and could make their losses negative.
    impossible = (shifted < 0) & (nodes >= 0) & (average >= 0)
    return torch.where(impossible | ~shifted.isfinite(), nodes, shifted)
