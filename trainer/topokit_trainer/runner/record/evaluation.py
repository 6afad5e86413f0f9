"""Evaluate the averaged model and each node's model on the test set."""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence, Sized
from contextlib import AbstractContextManager, nullcontext
from functools import cached_property
from itertools import pairwise
from math import sqrt
from typing import Any, NamedTuple, cast

import numpy as np
import torch
from torch import Tensor, nn
from torch.utils.data import Dataset

from topokit.errors import InputError
from topokit.matrix import MixingMatrix
from topokit.spectral import beta
from topokit_trainer.common.messages import logger, warn
from topokit_trainer.common.mixing.consensus import consensus_distance, node_mean
from topokit_trainer.common.ranks.world import World
from topokit_trainer.common.seeding import keyed_generator, keyed_seed, seeded_global_rngs
from topokit_trainer.runner.config import TrainConfig
from topokit_trainer.runner.local.activations import ActivationSizes
from topokit_trainer.runner.local.calls import Batch, clone_tensors, move_batch, run_forward, tensors_in
from topokit_trainer.runner.local.data import subset
from topokit_trainer.runner.local.losses import Loss, logits_of
from topokit_trainer.runner.local.samples import BatchRequest, Samples
from topokit_trainer.runner.local.scores import Scorer
from topokit_trainer.runner.local.stacks import NodeStacks
from topokit_trainer.runner.ranks.uneven_work import uneven_work
from topokit_trainer.runner.record.criteria import STEPS_TO_TARGET
from topokit_trainer.runner.record.estimates import (
    FULL_TEST_SET,
    SampleSizes,
    correct_for_sample_bias,
    evaluation_sample_sizes,
    fixed_random_subset,
    target_loss_screenings,
)

AveragingWeights = dict[str, Tensor]  # for each averaged model, by name: the weights of the local nodes
EvaluationFunction = Callable[[nn.Module], Mapping[str, float]]
MISLEADING_SAMPLE_WARNING = (
    "steps_to_target may be too high, because the test samples that screen for --target-loss overestimate the nodes' "
    "loss; to check on the whole test set, start again with --exact-eval"
)

# The metrics of each model. Accuracy is NaN without classes. Perplexity, exp(mean cross entropy), needs tokens.
MEASURED_METRICS = ("loss", "accuracy", "perplexity")
MAX_BATCH_SAMPLES = 1024
MAX_BATCH_SAMPLES_WITH_GRADIENTS = 64  # `Scorer` differentiates a model that computes its own loss
MAX_BATCH_TARGETS = 4096  # limits the size of an evaluation batch, whose logits must all fit in memory
MAX_FORWARD_BYTES = 1 << 28  # the activations of one forward pass, unless those of a training batch are larger
PROBE_SAMPLES = 8  # the most samples on which the model is inspected


class _BatchPart(NamedTuple):
    """The samples of one forward pass. Ranks agree on the batches, but each splits them to fit its own memory."""

    batch_number: int
    indices: range


def summarize_metrics(average: Tensor, nodes: Tensor) -> dict[str, float]:
    """Return a dict of named metrics from the output of `Evaluator.measure`.

    For each metric, it has the averaged model's value, the mean over the nodes, and the worst node's value.
    """
    metrics = {}
    for name, value, values in zip(MEASURED_METRICS, average, nodes.T, strict=False):
        worst = values.min() if name == "accuracy" else values.max()
        metrics[name] = float(value)
        metrics[f"node_{name}_mean"] = float(values.mean())
        metrics[f"node_{name}_worst"] = float(worst)
    return metrics


@torch.no_grad()
def compute_user_metrics(
    evaluate: EvaluationFunction | None, model: nn.Module, taken: Collection[str]
) -> dict[str, float]:
    """Call the user's function. Raise `InputError` if one of its metrics has a name in `taken`."""
    if evaluate is None:
        return {}
    model.eval()
    returned = evaluate(model)
    try:
        own = {str(name): float(value) for name, value in returned.items()}
    except (AttributeError, TypeError, ValueError) as error:
        raise InputError(f"evaluate must return a dictionary of numbers: {error}") from error
    if clash := sorted(set(own) & set(taken)):
        raise InputError(f"evaluate returns {clash[0]!r}, which is already a built-in metric; choose another name")
    return own


class Evaluator:
    """Evaluates the nodes on a test set.

    A forward pass takes as many samples as fit into `MAX_FORWARD_BYTES`, and at least `train_batch_size`. A test
    DataLoader sets this number instead. It is halved whenever a GPU runs out of memory.

    Attributes
    ----------
    outcomes : dict
        For each averaged model whose nodes have reached the `target` loss, the step; or None if they have diverged.
    """

    def __init__(
        self,
        stacks: NodeStacks,
        loss: Loss,
        dataset: Dataset[Any],
        world: World,
        dtype: torch.dtype,
        autocast: bool = False,
        train_batch_size: int = PROBE_SAMPLES,
    ) -> None:
        self.stacks = stacks
        self.loss = loss
        self.dataset = dataset
        self.world = world
        self.dtype = dtype
        _, first_targets = Samples.of(dataset).read(BatchRequest([0]))
        targets = tensors_in(first_targets)
        self._targets_per_sample = max(1, targets[0].numel()) if targets else 1
        # Samples per batch.
        self.batch_size = min(MAX_BATCH_SAMPLES, max(1, MAX_BATCH_TARGETS // self._targets_per_sample))
        self._train_batch_size = train_batch_size
        self._max_forward_samples: int | None = None  # what fits into memory, if that is known
        self.autocast = autocast
        self.average = stacks.copier.independent_copy()
        self.average_only = False
        self.split_eval = False
        self.is_random = False  # whether the model or the loss draws random numbers
        self.own: EvaluationFunction | None = None  # the user's function that returns more metrics
        self.validation: Dataset[Any] | None = None
        self.target: float | None = None
        self.outcomes: dict[str, int | None] = {}

    def sample_sizes_at(
        self, step: int, config: TrainConfig, nodes: int, averages: int = 1, on_one_rank: bool = False
    ) -> SampleSizes:
        """Return how many samples the evaluation after `step` may use, if `nodes` models train on all ranks."""
        if step == config.steps or config.exact_eval or self.average_only or self.split_eval:
            return FULL_TEST_SET
        held_out = [len(cast(Sized, data)) for data in (self.dataset, self.validation) if data is not None]
        return evaluation_sample_sizes(config, nodes, averages, held_out, self._targets_per_sample, on_one_rank)

    def __call__(self, averages: AveragingWeights, sizes: SampleSizes = FULL_TEST_SET) -> dict[str, dict[str, Any]]:
        """Return the test metrics and the consensus error for each averaged model. All ranks must call this."""
        by_average = self._metrics_by_average(averages, sizes)
        if self.target is None:
            return by_average
        return {name: metrics | {STEPS_TO_TARGET: self.outcomes.get(name)} for name, metrics in by_average.items()}

    def new_outcomes(self, averages: AveragingWeights, step: int, config: TrainConfig) -> dict[str, int | None]:
        """Return what this step adds to `outcomes`. Estimates may rule the target out, except after the last step."""
        assert self.target is not None
        floors = {name: -math.inf for name in averages if name not in self.outcomes}  # below the exact losses
        if not floors:
            return {}
        if not config.split_eval and not config.exact_eval:
            for sizes, margin in target_loss_screenings(self._targets_per_sample):
                for name, loss in self._mean_node_losses(averages, sizes, floors).items():
                    if math.isfinite(loss):
                        floors[name] = max(floors[name], loss - margin * abs(self.target))
                if step < config.steps and min(floors.values()) > self.target:
                    return {}
        losses = self._mean_node_losses(averages, FULL_TEST_SET, floors)
        if self.world.rank == 0 and any(loss <= self.target and loss < floors[name] for name, loss in losses.items()):
            warn(MISLEADING_SAMPLE_WARNING)
        outcomes: dict[str, int | None] = {}
        for name, loss in losses.items():
            if not math.isfinite(loss):
                outcomes[name] = None
            elif loss <= self.target:
                outcomes[name] = step
        return outcomes

    def _mean_node_losses(
        self, averages: AveragingWeights, sizes: SampleSizes, names: Collection[str]
    ) -> dict[str, float]:
        by_average = self._metrics_by_average(averages, sizes)
        return {name: by_average[name]["node_loss_mean"] for name in names}

    @torch.no_grad()
    def _metrics_by_average(self, averages: AveragingWeights, sizes: SampleSizes) -> dict[str, dict[str, float]]:
        models = [self.average, *(self.stacks.copier.independent_copy() for _ in range(len(averages) - 1))]
        means = [self.load_average(weights, model) for weights, model in zip(averages.values(), models, strict=True)]
        on_shares = self.split_eval and not self.average_only
        tested = models if on_shares else [*self.nodes, *models]
        results = self.measure(tested, shared=len(models), size=sizes.node)
        node_results = results[: -len(models)]
        results_on_sample = results[-len(models) :]  # of the averaged models, on the nodes' sample
        average_results = results_on_sample
        if sizes.node is not None:
            average_results = self.measure(models, shared=len(models), size=sizes.average)
        if on_shares:
            node_results = torch.cat([node_results, *self._measure_on_test_shards()])
        if self.average_only:
            node_results = node_results.new_full((self.stacks.rows, node_results.shape[1]), math.nan)
        metrics = {}
        for k, (name, weights) in enumerate(averages.items()):
            if len(averages) > 1:
                members = weights != 0
            else:  # all nodes count, even those with weight 0 (all but the root of a push-pull tree)
                members = torch.ones_like(weights, dtype=torch.bool)
            by_rank = self.world.gather(node_results[members.cpu()].numpy())
            member_results = torch.from_numpy(np.concatenate(by_rank))
            if sizes.node is not None:
                member_results = correct_for_sample_bias(member_results, results_on_sample[k], average_results[k])
            uniform = members.double() / len(member_results)
            distance = consensus_distance(self.stacks.stacks, uniform, self.world, means[k])
            metrics[name] = summarize_metrics(average_results[k], member_results) | {"consensus_distance": distance}
            if on_shares:  # the worst result would mostly show which share is the hardest
                metrics[name] |= {key: math.nan for key in metrics[name] if key.endswith("_worst")}
        if self.validation is not None and len(models) > 1:  # to choose among them
            validation_results = self.measure(models, dataset=self.validation, size=sizes.average)
            for name, result in zip(metrics, validation_results, strict=True):
                metrics[name]["validation_loss"] = float(result[0])
        return metrics

    def _measure_on_test_shards(self) -> list[Tensor]:
        """Evaluate each local node on its own share of the test set. All ranks must call this."""
        rows = self.world.gather(self.stacks.rows)
        size = len(cast(Sized, self.dataset))
        if size < sum(rows):
            raise InputError(f"--split-eval needs a test sample for each of {sum(rows)} nodes, but there are {size}")
        # Shuffled, because a test set may be sorted by label.
        shares = np.array_split(keyed_generator(0, "test shares").permutation(size), sum(rows))
        first_local = sum(rows[: self.world.rank])
        results = []
        with uneven_work(self.world) as report_progress:
            for model, share in zip(self.nodes, shares[first_local:], strict=False):
                totals = self._metric_sums([model], 0, subset(self.dataset, share), report_progress)
                results.append(self._means_of(totals))
        return results

    @property
    def nodes(self) -> Sequence[nn.Module]:
        """The models of the local nodes, or none with ``average_only``."""
        if self.average_only:
            return []
        return self.stacks.modules

    def load_average(self, weights: Tensor, model: nn.Module | None = None) -> list[Tensor]:
        """Load the weighted mean of all nodes into `model` (default: the averaged model). Return the shared means."""
        means = node_mean(self.stacks.all_stacks, weights, self.world)
        averaged = {}
        copied = {}
        for name, all_rows in self.stacks.buffers.items():
            stack = all_rows[: self.stacks.rows]
            if self.stacks.kinds[name].has_mean(stack) and not stack.is_complex():
                averaged[name] = stack
            else:
                copied[name] = stack
        buffers = self._mean_buffers(averaged, weights) | self._buffers_of_first_node(copied)
        self.stacks.load_average(self.average if model is None else model, means, buffers)
        return means[: len(self.stacks.stacks)]

    def _mean_buffers(self, stacks: dict[str, Tensor], weights: Tensor) -> dict[str, Tensor]:
        """Average stacks of buffers over all nodes, with one all-reduce."""
        if not stacks:
            return {}
        shapes = [stack.shape[1:] for stack in stacks.values()]
        flat = [stack.reshape(len(stack), stack.shape[1:].numel()) for stack in stacks.values()]
        local_sums = torch.cat(node_mean(flat, weights.cpu(), World()))
        means = self.world.sum(local_sums).split_with_sizes([shape.numel() for shape in shapes])
        return {name: mean.view(shape) for name, mean, shape in zip(stacks, means, shapes, strict=True)}

    def _buffers_of_first_node(self, stacks: dict[str, Tensor]) -> dict[str, Tensor]:
        """Return the first node's row of each stack, with one all-gather."""
        if not stacks:
            return {}
        own_rows = []
        if self.stacks.rows:  # a TELEPORTATION rank may hold no model
            own_rows = [stack[0].to("cpu", copy=True) for stack in stacks.values()]
        first_rows = next(rows for rows in self.world.gather(own_rows) if rows)
        return dict(zip(stacks, first_rows, strict=True))

    @torch.no_grad()
    def validation_and_user_metrics(
        self, taken: Collection[str], sizes: SampleSizes = FULL_TEST_SET
    ) -> dict[str, float]:
        """Return the averaged model's validation loss, and the metrics of the user's `evaluate` function.

        Raise `InputError` if a user's metric has one of the names in `taken`.
        """
        metrics = {}
        if self.validation is not None:
            results = self.measure([self.average], dataset=self.validation, size=sizes.average)
            metrics["validation_loss"] = float(results[0, 0])
        return metrics | compute_user_metrics(self.own, self.average, {*taken, *metrics})

    @torch.no_grad()
    def measure(
        self, models: Sequence[nn.Module], shared: int = 0, dataset: Dataset[Any] | None = None, size: int | None = None
    ) -> Tensor:
        """Return one row of `MEASURED_METRICS` metrics per model, on `size` samples (default: all).

        The last ``shared`` models are the same on all ranks, so each rank evaluates them on only a share of the
        batches. All ranks of a process group must call this.
        """
        if dataset is None:
            dataset = self.dataset
        with uneven_work(self.world) as report_progress:
            totals = self._metric_sums(models, shared, fixed_random_subset(dataset, size), report_progress)
        if shared:
            totals_by_rank = self.world.gather(totals[-shared:].numpy())  # arrays pickle faster
            totals[-shared:] = torch.as_tensor(sum(totals_by_rank))
        return self._means_of(totals)

    def _means_of(self, totals: Tensor) -> Tensor:
        means = totals[:, :3] / totals[:, 3:]
        means[:, 2].exp_()
        return means if self._scorer.has_tokens else means[:, :2]

    def _metric_sums(
        self, models: Sequence[nn.Module], shared: int, dataset: Dataset[Any], report_progress: Callable[[], None]
    ) -> Tensor:
        """Return this rank's sums for each model; see `_batch_metric_sums` for the columns."""
        _ = self._scorer  # it limits the batches, and reads one, which must not interrupt those below
        samples = Samples.of(dataset)
        for model in models:
            model.eval()
        totals = None
        while totals is None:
            parts = self._split_into_parts(samples) if models else []
            try:
                totals = self._sum_over_parts(models, shared, samples, parts, report_progress)
            except torch.OutOfMemoryError:
                largest = max(len(part.indices) for part in parts)
                if largest == 1:
                    raise
                self._max_forward_samples = largest // 2
                logger.info(f"note: evaluating {largest} samples at once ran out of memory; trying {largest // 2}")
        for model in set(models).intersection(self.nodes):
            model.train()
        self.stacks.reattach()
        return totals

    def _sum_over_parts(
        self,
        models: Sequence[nn.Module],
        shared: int,
        samples: Samples,
        parts: Sequence[_BatchPart],
        report_progress: Callable[[], None],
    ) -> Tensor:
        totals = torch.zeros((len(models), 4), dtype=torch.float64)
        if not parts:
            return totals
        batches = self._load_batches(samples, [part.indices for part in parts])
        for number, (batch, part) in enumerate(zip(batches, parts, strict=True)):
            report_progress()
            is_own_turn = part.batch_number % self.world.size == self.world.rank
            tested = models if is_own_turn else models[: len(models) - shared]
            for row, sums in enumerate(self._batch_metric_sums(tested, batch, len(part.indices), number)):
                totals[row] += sums
                report_progress()
        return totals

    @cached_property
    def _scorer(self) -> Scorer:
        """The scorer. Creating it inspects the model, which also limits the samples of a forward pass."""
        samples = Samples.of(self.dataset)
        count = min(PROBE_SAMPLES, samples.batch_size or self.batch_size, len(samples))
        if samples.batch_size is None:
            self._max_forward_samples = self._count_fitting_samples(min(count, self._train_batch_size))
            count = min(count, self._max_forward_samples)
        scorer = Scorer(self.loss, self.stacks.copier, self.world.device, self.autocast)
        while True:
            batch = self._first_samples(count)
            try:
                scorer.detect_layout(batch, self._forward(self.average.eval(), batch, 0)[0])
                break
            except torch.OutOfMemoryError:
                if count == 1:
                    raise
                count //= 2
        if scorer.layout and self.loss.of_logits is None:
            self.batch_size = min(self.batch_size, MAX_BATCH_SAMPLES_WITH_GRADIENTS)
        return scorer

    def _count_fitting_samples(self, probed: int) -> int:
        """Return how many samples a forward pass may take, from the activations of the first `probed` ones."""
        batch = self._first_samples(probed)
        sizes = ActivationSizes()
        sizes.record(lambda: self._forward(self.average.eval(), batch, 0))
        peak = sizes.peak_bytes(with_gradients=self.loss.of_logits is None)
        fitting = max(MAX_FORWARD_BYTES * probed // max(peak, 1), 1)
        # Activations may depend a little on the weights. Rounding gives a resumed run the same batches.
        power_of_two = 1 << (fitting.bit_length() - 1)
        return max(power_of_two, self._train_batch_size)

    def _first_samples(self, count: int) -> Batch:
        batch = Samples.of(self.dataset).read(BatchRequest(range(count)))
        return move_batch(batch, self.world.device, self.dtype)

    def _forward(self, model: nn.Module, batch: Batch, number: int) -> tuple[Any, float]:
        """Return the logits and the loss."""
        inputs, targets = clone_tensors(batch)  # a model may change its inputs in place
        seeding: AbstractContextManager[Any] = nullcontext()
        if self.is_random:
            seeding = seeded_global_rngs(keyed_seed(0, "test forward", number), self.world.device)
        with seeding:
            outputs = run_forward(model, inputs, self.world.device, self.autocast)
            return logits_of(outputs), float(self.loss(outputs, targets))

    def _batch_metric_sums(
        self, models: Sequence[nn.Module], batch: Batch, samples: int, number: int
    ) -> Iterator[Tensor]:
        """Yield each model's (loss, accuracy, cross entropy, 1) for a batch, multiplied by its number of targets."""
        counted = None  # which targets count, if the scorer can tell
        count = samples
        for row, model in enumerate(models):
            logits, loss = self._forward(model, batch, number)
            if row == 0 and self._scorer.layout:
                counted, count = self._scorer.find_counted_predictions(batch, logits, loss)
            if not count:
                return
            if counted is None:
                scores = (math.nan, math.nan)
            else:
                scores = self._scorer.scores(logits, batch[1], counted)
            yield torch.tensor([loss, *scores, 1], dtype=torch.float64).mul(count)

    def _split_into_parts(self, samples: Samples) -> list[_BatchPart]:
        """Split the samples into batches, and each batch evenly into the fewest parts that fit into memory."""
        size = samples.batch_size or self.batch_size
        parts = []
        for number, start in enumerate(range(0, len(samples), size)):
            length = min(size, len(samples) - start)
            count = math.ceil(length / (self._max_forward_samples or length))
            edges = [start + length * k // count for k in range(count + 1)]
            parts += [_BatchPart(number, range(first, end)) for first, end in pairwise(edges)]
        return parts

    def _load_batches(self, samples: Samples, parts: Sequence[range]) -> Iterator[Batch]:
        """Yield the samples of each range, on the device."""
        batches: Iterator[Batch]
        if samples.tensors is not None:
            inputs, targets = samples.tensors
            batches = ((inputs[part.start : part.stop], targets[part.start : part.stop]) for part in parts)
        else:
            requests = [BatchRequest(part, keyed_seed(0, "test augmentation", part.start)) for part in parts]
            batches = samples.load(requests)
        for batch in batches:
            yield move_batch(batch, self.world.device, self.dtype)


def predicted_contraction(matrix: MixingMatrix) -> dict[str, float]:
    """Return the contraction of a round: in the worst case, and for errors in random directions."""
    n = matrix.nodes
    squares = float((matrix.weight**2).sum()) - 2 * float(matrix.weight.sum()) / n + 1  # ||W - J||_F^2
    expected = sqrt(max(squares, 0.0) / (n - 1)) if n > 1 else 0.0
    return {"contraction_bound": beta(matrix), "contraction_expected": expected}
