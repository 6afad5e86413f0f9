"""Evaluate the averaged model and each node's model on the test set."""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence, Sized
from contextlib import AbstractContextManager, contextmanager, nullcontext
from functools import cached_property, lru_cache
from math import sqrt
from typing import Any, NamedTuple, TypeVar, cast

import numpy as np
import torch
from torch import Tensor, nn
from torch.utils.data import Dataset

from topokit.errors import InputError
from topokit.matrix import FloatArray, MixingMatrix
from topokit.spectral import beta
from topokit_trainer.common.logger import logger, warn
from topokit_trainer.common.mixing.consensus import consensus_distance, node_mean
from topokit_trainer.common.parameters.buffers import UnsavedBuffers, modules_with_unsaved_buffers, restoring_buffers
from topokit_trainer.common.parameters.untrained import Kind
from topokit_trainer.common.ranks.world import World
from topokit_trainer.common.seeding import borrowing_global_rngs, keyed_seed, seed_global_rngs, seeded_global_rngs
from topokit_trainer.runner.config.train_config import TrainConfig
from topokit_trainer.runner.local.calls import Batch, clone_tensors, move_batch, run_forward, tensors_in
from topokit_trainer.runner.local.data.datasets import subset
from topokit_trainer.runner.local.data.samples import BatchRequest, Samples
from topokit_trainer.runner.local.models.activations import (
    ActivationSizes,
    SampleShape,
    is_out_of_memory,
    join_parts,
    shapes_per_sample,
    split_evenly,
)
from topokit_trainer.runner.local.models.attributes import Attributes
from topokit_trainer.runner.local.models.finite import are_finite
from topokit_trainer.runner.local.models.losses import Loss, logits_of
from topokit_trainer.runner.local.models.scores import Scorer
from topokit_trainer.runner.local.models.stacks import NodeStacks
from topokit_trainer.runner.ranks.uneven_work import uneven_work
from topokit_trainer.runner.record.criteria import STEPS_TO_TARGET, VALIDATION_STEPS_TO_TARGET, Target
from topokit_trainer.runner.record.estimates import (
    FULL_TEST_SET,
    SampleSizes,
    evaluation_sample_sizes,
    fixed_random_subset,
    shares_of_nodes,
    target_loss_screenings,
)

Result = TypeVar("Result")
AveragingWeights = dict[str, Tensor]  # for each averaged model, by name: the weights of the local nodes
EvaluationFunction = Callable[[nn.Module], Mapping[str, float]]
MISLEADING_SAMPLE_WARNING = (
    "steps_to_target may be too high, because the nodes do worse on the samples that screen for the target than on "
    "all; to check on all samples, start again with --exact-eval"
)
VALIDATION_PREFIX = "validation "  # begins the keys of the outcomes on validation data

# The metrics of each model. Accuracy is NaN without classes. Perplexity, exp(mean cross entropy), needs tokens.
MEASURED_METRICS = ("loss", "accuracy", "perplexity")
MAX_BATCH_SAMPLES = 1024
MAX_BATCH_SAMPLES_WITH_GRADIENTS = 64  # `Scorer` differentiates a model that computes its own loss
MAX_BATCH_TARGETS = 4096  # limits the size of an evaluation batch, whose logits must all fit in memory
MAX_FORWARD_BYTES = 1 << 28  # the activations of one forward pass
MAX_JOINED_BYTES = 1 << 25  # the outputs that are kept from several forward passes, to take their loss together
MIN_FORWARD_SAMPLES = 4  # some models fail on a single sample
MIN_FORWARD_TARGETS = 256  # this many targets, such as tokens, are enough even if they come from fewer samples
PROBE_SAMPLES = 8  # the most samples on which the model is inspected


class _LossBatch(NamedTuple):
    """The samples of one call of the loss. Ranks agree on the batches, but each splits them to fit its own memory."""

    batch_number: int
    parts: list[range]  # the samples of each forward pass


class _Probe(NamedTuple):
    """The sizes in a forward pass of a few samples."""

    samples: int
    activations: ActivationSizes
    output_bytes: int  # with the targets
    shapes: list[SampleShape] | None  # of the outputs and the targets

    def samples_within(self, budget: int, used: int) -> int:
        """Return how many samples fit into `budget` bytes, if those of the probe have `used` some."""
        fitting = max(budget * self.samples // max(used, 1), 1)
        # Activations may depend a little on the weights. Rounding gives a resumed run the same batches.
        return 1 << (fitting.bit_length() - 1)


def summarize_metrics(average: Tensor, nodes: Tensor, candidates: Tensor | None = None) -> dict[str, float]:
    """Return a dict of named metrics from the output of `Evaluator.measure`.

    For each metric, it has the averaged model's value, the mean over the nodes, and the worst node's value. That is the
    worst of `candidates`, which by default are the `nodes`.
    """
    if candidates is None:
        candidates = nodes
    metrics = {}
    for name, value, values, compared in zip(MEASURED_METRICS, average, nodes.T, candidates.T, strict=False):
        worst = compared.min() if name == "accuracy" else compared.max()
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
    with restoring_buffers(model):
        returned = evaluate(model)
    try:
        own = {str(name): float(value) for name, value in returned.items()}
    except (AttributeError, TypeError, ValueError) as error:
        raise InputError(f"evaluate must return a dictionary of numbers: {error}") from error
    if clash := sorted(set(own) & set(taken)):
        raise InputError(f"evaluate returns {clash[0]!r}, which is already a built-in metric; choose another name")
    return own


@lru_cache(maxsize=2)  # all models take a batch in turn
def _seed_of_batch(purpose: str, number: int) -> int:
    return keyed_seed(0, purpose, number)


class Evaluator:
    """Evaluates the nodes on a test set.

    The test loss is the mean over batches whose size depends only on the model and the test set. That matters for a
    loss with class weights, or a sum. A forward pass takes as many samples as fit into `MAX_FORWARD_BYTES`, or the
    batch of a test DataLoader, and half as many whenever memory runs out. The outputs of a batch's passes are joined
    for the loss, up to `MAX_JOINED_BYTES`. If the model computes its own loss, or its outputs do not have the samples
    on their first axis, each pass has its own loss.

    Attributes
    ----------
    outcomes : dict
        For each averaged model whose nodes have reached the `target`, the step; or None if they have diverged.
    validates_target : bool
        Whether the target is also checked on the validation data. Each averaged model then has a second outcome.
    by_row : dict
        For each averaged model, the metrics of its local nodes in the last evaluation that tested them on all samples.
    keys : callable
        Returns the numbers of the local nodes, which decide their shares of a sample.
    loss_factors : ndarray or None
        The factors of all nodes, unless they count equally.
    weigh_statistics : callable or None
        Maps the local nodes' weights in an averaged model to those of their BatchNorm statistics, if these differ.
    """

    def __init__(
        self,
        stacks: NodeStacks,
        loss: Loss,
        dataset: Dataset[Any],
        world: World,
        dtype: torch.dtype,
        autocast: bool = False,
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
        self._max_forward_samples: int | None = None  # what fits into memory, if that is known
        self._max_joined_samples = 1
        self.autocast = autocast
        self.average = stacks.copier.independent_copy()
        self._has_unsaved_buffers = bool(modules_with_unsaved_buffers(self.average))
        self.unsaved_of_average = UnsavedBuffers(modules_with_unsaved_buffers(self.average))
        self._attributes_of_average = Attributes(self.average, stacks.template)
        self._has_loaded_attributes = False
        self.average_only = False
        self.split_eval = False
        self.is_random = False  # whether the model or the loss may draw random numbers
        self._is_evaluating = False
        self.keys: Callable[[], Sequence[int]] = lambda: range(stacks.rows)
        self.own: EvaluationFunction | None = None  # the user's function that returns more metrics
        self.validation: Dataset[Any] | None = None
        self.training: Dataset[Any] = dataset
        self.target: Target | None = None
        self.validates_target = False
        self.by_row: dict[str, dict[int, dict[str, float]]] = {}
        self.outcomes: dict[str, int | None] = {}
        self.loss_factors: FloatArray | None = None
        self.weigh_statistics: Callable[[Tensor], Tensor] | None = None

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
        by_average: dict[str, dict[str, Any]] = self._metrics_by_average(averages, sizes)
        if self.target is None:
            return by_average
        for name, metrics in by_average.items():
            metrics[STEPS_TO_TARGET] = self.outcomes.get(name)
            if self.validates_target:
                metrics[VALIDATION_STEPS_TO_TARGET] = self.outcomes.get(VALIDATION_PREFIX + name)
        return by_average

    def new_outcomes(
        self, averages: AveragingWeights, step: int, config: TrainConfig, *, is_last: bool
    ) -> dict[str, int | None]:
        """Return what this step adds to `outcomes`."""
        datasets: dict[str, Dataset[Any] | None] = {"": self.dataset}
        if self.validates_target:
            datasets[VALIDATION_PREFIX] = self.validation
        outcomes: dict[str, int | None] = {}
        for prefix, dataset in datasets.items():
            names = [name for name in averages if prefix + name not in self.outcomes]
            if names:
                on_dataset = self._check_target(averages, names, dataset, step, config, is_last=is_last)
                outcomes |= {prefix + name: outcome for name, outcome in on_dataset.items()}
        return outcomes

    def _check_target(
        self,
        averages: AveragingWeights,
        names: list[str],
        dataset: Dataset[Any] | None,
        step: int,
        config: TrainConfig,
        *,
        is_last: bool,
    ) -> dict[str, int | None]:
        """Return the new outcomes on one dataset. Estimates may rule the target out, except after the last step."""
        assert self.target is not None
        floors = dict.fromkeys(names, -math.inf)  # below the exact shortfalls
        if not config.split_eval and not config.exact_eval:
            for sizes, margin in target_loss_screenings(self._targets_per_sample):
                for name in names:
                    shortfall = self._shortfall(self._members(averages, name), dataset, sizes)
                    if math.isfinite(shortfall):
                        floors[name] = max(floors[name], shortfall - margin * self.target.scale)
                if not is_last and min(floors.values()) > 0:
                    return {}
        outcomes: dict[str, int | None] = {}
        for name in names:
            shortfall = self._shortfall(self._members(averages, name), dataset, FULL_TEST_SET)
            if not math.isfinite(shortfall):
                outcomes[name] = None
            elif shortfall <= 0:
                outcomes[name] = step
                if self.world.rank == 0 and shortfall < floors[name]:
                    warn(MISLEADING_SAMPLE_WARNING)
        return outcomes

    @torch.no_grad()
    def _shortfall(self, members: list[int], dataset: Dataset[Any] | None, sizes: SampleSizes) -> float:
        """Return by how much the mean of some nodes misses the target, or NaN if their loss is not finite."""
        assert self.target is not None
        results = self._gather_results(self.measure_nodes(members, self._gather_keys(members), sizes, dataset))
        if not math.isfinite(results[:, 0].mean()):
            return math.nan
        mean = float(results[:, MEASURED_METRICS.index(self.target.quality)].mean())
        if math.isnan(mean):
            raise InputError("--target-accuracy needs a model that predicts classes; pass --target-loss instead")
        return self.target.shortfall(mean)

    @torch.no_grad()
    def _metrics_by_average(self, averages: AveragingWeights, sizes: SampleSizes) -> dict[str, dict[str, float]]:
        _ = self._scorer  # it tries the loss on `average`, which may be about to get NaN
        models = [self.average, *(self.stacks.copier.independent_copy() for _ in range(len(averages) - 1))]
        means = [self.load_average(weights, model) for weights, model in zip(averages.values(), models, strict=True)]
        # Nodes that are tested on the same samples share the averaged models' pass, so that these are read only once.
        alongside = [] if self._uses_shares(sizes) else self.nodes
        results = self.measure([*alongside, *models], shared=len(models), size=sizes.average)
        node_results, average_results = results.split([len(alongside), len(models)])
        metrics = {}
        for name, average, mean in zip(averages, average_results, means, strict=True):
            members = self._members(averages, name)
            if self.average_only:
                metrics[name] = summarize_metrics(average, torch.full_like(average, math.nan).unsqueeze(0))
            elif self._uses_shares(sizes):
                metrics[name] = self._summarize_shares(average, members, sizes)
            else:
                metrics[name] = summarize_metrics(average, self._gather_results(node_results[members]))
                self.by_row[name] = {
                    row: dict(zip(MEASURED_METRICS, node_results[row].tolist(), strict=False)) for row in members
                }
            uniform = torch.zeros_like(averages[name], dtype=torch.float64)
            uniform[members] = 1 / sum(self.world.gather(len(members)))
            metrics[name]["consensus_distance"] = consensus_distance(self.stacks.stacks, uniform, self.world, mean)
        if self.validation is not None and len(models) > 1:  # to choose among them
            validation_results = self.measure(models, dataset=self.validation, size=sizes.average)
            for name, result in zip(metrics, validation_results, strict=True):
                metrics[name]["validation_loss"] = float(result[0])
        return metrics

    def _members(self, averages: AveragingWeights, name: str) -> list[int]:
        """Return the rows of the local nodes that belong to an averaged model."""
        if len(averages) == 1:  # all nodes count, even those with weight 0 (all but the root of a push-pull tree)
            return list(range(self.stacks.rows))
        return averages[name].nonzero().flatten().tolist()

    def _uses_shares(self, sizes: SampleSizes) -> bool:
        return self.split_eval or sizes.node is not None

    def _gather_keys(self, rows: Sequence[int]) -> list[int]:
        own_keys = [self.keys()[row] for row in rows]
        return [key for of_rank in self.world.gather(own_keys) for key in of_rank]

    def _gather_results(self, results: Tensor) -> Tensor:
        return torch.from_numpy(np.concatenate(self.world.gather(results.numpy())))

    def _summarize_shares(self, average: Tensor, members: list[int], sizes: SampleSizes) -> dict[str, float]:
        """Test an averaged model's nodes on their shares, and add its own metrics. All ranks must call this."""
        keys = self._gather_keys(members)
        results = self._gather_results(self.measure_nodes(members, keys, sizes))
        if self.split_eval:  # the worst result would mostly show which share is the hardest
            return summarize_metrics(average, results, torch.full_like(results, math.nan))
        losses = results[:, 0]
        accuracies = results[:, 1]
        worst_key = keys[int(losses.argmax() if accuracies.isnan().any() else accuracies.argmin())]
        own_worst = [self.nodes[row] for row in members if self.keys()[row] == worst_key]
        retested = self._gather_results(self.measure(own_worst, size=sizes.average))
        mean = results.mean(0, keepdim=True)  # the worst node cannot be better than that
        return summarize_metrics(average, results, torch.cat([retested, mean]))

    @torch.no_grad()
    def measure_nodes(
        self, rows: Sequence[int], team: Sequence[int], sizes: SampleSizes, dataset: Dataset[Any] | None = None
    ) -> Tensor:
        """Like `measure`, for the local nodes in `rows`. `team` has the keys of all nodes that divide the samples."""
        models = [self.stacks.module(row) for row in rows]
        if dataset is None:
            dataset = self.dataset
        if not self._uses_shares(sizes):
            return self.measure(models, dataset=dataset, size=sizes.average)
        size = len(cast(Sized, dataset))
        if self.split_eval and dataset is self.dataset and size < len(team):
            raise InputError(f"--split-eval needs a test sample for each of {len(team)} nodes, but there are {size}")
        share_of = dict(zip(sorted(team), shares_of_nodes(size, len(team), sizes), strict=True))
        totals = torch.zeros((len(models), 4), dtype=torch.float64, device="cpu")
        with uneven_work(self.world) as report_progress, self._evaluating(models):
            for position, (row, model) in enumerate(zip(rows, models, strict=True)):
                share = subset(dataset, share_of[self.keys()[row]])
                totals[position] = self._metric_sums([model], 0, share, report_progress)[0]
        return self._means_of(totals)

    @contextmanager
    def _evaluating(self, models: Sequence[nn.Module]) -> Iterator[None]:
        """Put the models into evaluation mode, and afterwards return the nodes among them to training."""
        with self.stacks.restoring_attributes(models), self._borrowing_generators():
            for model in models:
                model.eval()
            self.average.eval()  # the sizes of batches are probed with it
            with self._attributes_of_average.restoring(), restoring_buffers(*models, self.average):
                yield
            for model in set(models).intersection(self.nodes):
                self.stacks.copier.set_training_mode(model)
        self.stacks.reattach()

    @contextmanager
    def _borrowing_generators(self) -> Iterator[None]:
        """Restore the global generators once, and not after each pass, which would take as long as a small one."""
        with borrowing_global_rngs(self.world.device) if self.is_random else nullcontext():
            self._is_evaluating = True
            try:
                yield
            finally:
                self._is_evaluating = False

    @property
    def nodes(self) -> Sequence[nn.Module]:
        """The models of the local nodes, or none with ``average_only``."""
        if self.average_only:
            return []
        return self.stacks.modules

    def load_average(self, weights: Tensor, model: nn.Module | None = None) -> list[Tensor]:
        """Load the weighted mean of all nodes into `model` (default: the averaged model). Return the shared means."""
        means = node_mean(self.stacks.all_stacks, weights, self.world)
        statistics = {}
        averaged = {}
        copied = {}
        for name, all_rows in self.stacks.buffers.items():
            stack = all_rows[: self.stacks.rows]
            kind = self.stacks.kinds[name]
            if not kind.has_mean(stack) or stack.is_complex():
                copied[name] = stack
            elif kind is Kind.STATISTIC and self.weigh_statistics:
                statistics[name] = stack
            else:
                averaged[name] = stack
        buffers = self._mean_buffers(averaged, weights) | self._buffers_of_first_node(copied)
        if statistics and self.weigh_statistics:
            buffers |= self._mean_buffers(statistics, self.weigh_statistics(weights))
        model = self.average if model is None else model
        self.stacks.load_average(model, means, buffers)
        self.load_attributes(model, self._of_first_node(self.stacks.attribute_state))
        if self._has_unsaved_buffers:
            self._load_unsaved_of_first_node(model)
        return means[: len(self.stacks.stacks)]

    def _of_first_node(self, state_of_row: Callable[[int], dict[str, Any]]) -> dict[str, Any]:
        own = state_of_row(0) if self.stacks.rows else None  # a TELEPORTATION rank may hold no model
        first: dict[str, Any] = next(state for state in self.world.gather(own) if state is not None)
        return first

    def load_attributes(self, model: nn.Module, state: dict[str, Any]) -> None:
        """Give the averaged model, or a new copy of the template, a node's attributes, which have no mean."""
        if state and state["incomplete"]:  # a flag must not come without its object, so the model creates both itself
            state = {}
        if model is not self.average:
            Attributes(model, self.stacks.template).load_state_dict(state)
        elif state or self._has_loaded_attributes or not self._attributes_of_average.has_other_hooks():
            self._attributes_of_average.load_state_dict(state)  # this would remove a hook of the user's function
            self._has_loaded_attributes = bool(state)
        model.eval()  # the mode is an attribute too

    def _load_unsaved_of_first_node(self, model: nn.Module) -> None:
        """Give the averaged model, or a new copy of the template, the first node's non-persistent buffers."""
        first = self._of_first_node(self.stacks.unsaved_state)
        if model is self.average:
            self.unsaved_of_average.load_state_dict(first)
        else:
            UnsavedBuffers(modules_with_unsaved_buffers(model)).load_state_dict(first)

    def average_buffers(self, stacks: Mapping[str, Tensor], nodes: Sequence[int]) -> dict[str, Tensor]:
        """Return the averaged model's buffers from stacks with a row for each of `nodes`, without other ranks."""
        buffers = {}
        for name, stack in stacks.items():
            kind = self.stacks.kinds[name]
            if not kind.has_mean(stack):
                buffers[name] = stack[0]
            elif kind is Kind.STATISTIC and self.loss_factors is not None:
                factors = torch.from_numpy(self.loss_factors[list(nodes)]).to(stack.device)
                buffers[name] = torch.tensordot(factors / factors.sum(), stack.double(), dims=1)
            else:
                buffers[name] = stack.double().mean(0)
        return buffers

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
    def training_loss(self) -> float:
        """Return the averaged model's loss on a sample of the training data."""
        return float(self.measure([self.average], dataset=self.training, size=MAX_BATCH_SAMPLES)[0, 0])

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
        with uneven_work(self.world) as report_progress, self._evaluating(models):
            totals = self._metric_sums(models, shared, fixed_random_subset(dataset, size), report_progress)
        if shared:
            totals_by_rank = self.world.gather(totals[-shared:].numpy())  # arrays pickle faster
            totals[-shared:] = torch.as_tensor(sum(totals_by_rank), device="cpu")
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
        totals = None
        while totals is None:
            plan = self._plan_batches(samples) if models else []
            try:
                totals = self._sum_over_batches(models, shared, samples, plan, report_progress)
            except (RuntimeError, MemoryError) as error:
                if not is_out_of_memory(error) or not self._shrink_batches(plan):
                    raise
        return totals

    def _shrink_batches(self, plan: Sequence[_LossBatch]) -> bool:
        """Lower the limits after `plan` ran out of memory. Return False if they cannot be lowered."""
        largest = max(len(part) for batch in plan for part in batch.parts)
        if largest > 1:
            self._max_forward_samples = largest // 2
        else:
            largest = max(len(batch.parts) for batch in plan)
            if largest == 1:
                return False
            self._max_joined_samples = largest // 2
        logger.info(
            f"note: evaluating {largest} samples at once ran out of memory; trying {largest // 2}, which may change a "
            "loss that is not a plain mean"
        )
        return True

    def _sum_over_batches(
        self,
        models: Sequence[nn.Module],
        shared: int,
        samples: Samples,
        plan: Sequence[_LossBatch],
        report_progress: Callable[[], None],
    ) -> Tensor:
        totals = torch.zeros((len(models), 4), dtype=torch.float64, device="cpu")
        if not plan:
            return totals
        # The user's loss may refuse NaN. A diverged model gets no sums, so its metrics are NaN.
        is_finite = [self._is_finite(model) for model in models]
        for group in self._group_models(len(models), plan):
            loaded = self._load_batches(samples, [part for batch in plan for part in batch.parts])
            numbered = enumerate(loaded)
            for batch in plan:
                is_own_turn = batch.batch_number % self.world.size == self.world.rank
                rows = [row for row in group if is_finite[row] and (is_own_turn or row < len(models) - shared)]
                tested = [models[row] for row in rows]
                for position, sums in self._score_batch(tested, batch.parts, numbered, report_progress):
                    totals[rows[position]] += sums
                    report_progress()
            next(loaded, None)  # lets the workers finish their tasks
        return totals

    def _is_finite(self, model: nn.Module) -> bool:
        """Return whether a model's trained parameters have no NaN or Inf."""
        parameters = dict(model.named_parameters())
        return are_finite([parameters[slot.name] for slot in self.stacks.all_slots])

    def _group_models(self, count: int, plan: Sequence[_LossBatch]) -> list[range]:
        """Split the models into groups whose joined outputs fit into memory. Each group reads the samples once."""
        joined_samples = [sum(map(len, batch.parts)) for batch in plan if len(batch.parts) > 1]
        if not joined_samples:
            return [range(count)]
        return split_evenly(range(count), self._max_joined_samples // max(joined_samples))

    def _score_batch(
        self,
        models: Sequence[nn.Module],
        parts: Sequence[range],
        loaded: Iterator[tuple[int, Batch]],
        report_progress: Callable[[], None],
    ) -> Iterator[tuple[int, Tensor]]:
        """Take the numbered `parts` of one batch from `loaded`, and yield positions in `models` with their sums."""
        if len(parts) == 1:
            number, batch = next(loaded)
            report_progress()
            results = (self._forward(model, batch, number) for model in models)
            yield from enumerate(self._batch_metric_sums(results, batch, len(parts[0])))
            return
        passes = []
        can_join = True
        for part in parts:
            number, (inputs, targets) = next(loaded)
            report_progress()
            outputs = []
            for model in models:
                outputs.append(clone_tensors(self._predict(model, inputs, number)))  # a view would keep its base alive
                can_join &= shapes_per_sample((outputs[-1], targets), len(part)) == self._probe.shapes
                report_progress()
            passes.append((outputs, clone_tensors(targets)))
        if not models:
            return
        lengths = [len(part) for part in parts]
        if can_join:  # otherwise the shapes depend on the samples, as with padding
            passes = [join_parts(passes)]
            lengths = [sum(lengths)]
        for (outputs, targets), length in zip(passes, lengths, strict=True):
            results = ((logits, self._loss_of(logits, targets, number)) for logits in outputs)
            yield from enumerate(self._batch_metric_sums(results, (None, targets), length))

    @cached_property
    def _scorer(self) -> Scorer:
        """The scorer. Creating it inspects the model, which also sets the limits of the batches."""
        probe = self._probe
        self._max_joined_samples = probe.samples_within(MAX_JOINED_BYTES, probe.output_bytes)
        self._limit_forward_passes(with_gradients=self.loss.of_logits is None)
        scorer = Scorer(self.loss, self.stacks.copier, self.world.device, self.autocast)

        def detect_layout(count: int) -> None:
            batch = self._first_samples(count)
            self.average.eval()
            scorer.detect_layout(batch, self._forward(self.average, batch, 0)[0])

        self._inspect_within_memory(detect_layout, min(PROBE_SAMPLES, self._max_forward_samples or PROBE_SAMPLES))
        if scorer.layout and self.loss.of_logits is None:
            self.batch_size = min(self.batch_size, MAX_BATCH_SAMPLES_WITH_GRADIENTS)
        else:
            self._limit_forward_passes(with_gradients=False)
        return scorer

    def _limit_forward_passes(self, with_gradients: bool) -> None:
        if Samples.of(self.dataset).batch_size is None:
            probe = self._probe
            fitting = probe.samples_within(MAX_FORWARD_BYTES, probe.activations.peak_bytes(with_gradients))
            self._max_forward_samples = max(fitting, min(self._min_forward_samples, self._max_joined_samples))

    @property
    def _min_forward_samples(self) -> int:
        return min(MIN_FORWARD_SAMPLES, math.ceil(MIN_FORWARD_TARGETS / self._targets_per_sample))

    @cached_property
    def _probe(self) -> _Probe:
        count = max(2, self._min_forward_samples)
        if Samples.of(self.dataset).batch_size is not None:  # the user says what fits
            count = PROBE_SAMPLES
        return self._inspect_within_memory(self._measure_sizes, count)

    @cached_property
    def _can_join_outputs(self) -> bool:
        """Whether the loss takes outputs and targets whose first axis, and no other, grows with the samples."""
        probe = self._probe
        if self.loss.of_logits is None or probe.shapes is None:
            return False
        other = self._inspect_within_memory(self._measure_sizes, 2 if probe.samples != 2 else 3)
        return other.samples != probe.samples and other.shapes == probe.shapes

    def _inspect_within_memory(self, inspect: Callable[[int], Result], count: int) -> Result:
        """Call `inspect` with a number of samples up to `count`, which is halved whenever memory runs out."""
        samples = Samples.of(self.dataset)
        count = min(count, samples.batch_size or self.batch_size, len(samples))
        while True:
            try:
                return inspect(count)
            except (RuntimeError, MemoryError) as error:
                if count == 1 or not is_out_of_memory(error):
                    raise
                count //= 2

    def _measure_sizes(self, count: int) -> _Probe:
        inputs, targets = self._first_samples(count)
        sizes = ActivationSizes()
        outputs: list[Any] = []
        self.average.eval()
        sizes.record(lambda: outputs.append(self._predict(self.average, inputs, 0)))
        return _Probe(
            samples=count,
            activations=sizes,
            output_bytes=sum(x.numel() * x.element_size() for x in tensors_in((outputs, targets))),
            shapes=shapes_per_sample((outputs, targets), count),
        )

    def _first_samples(self, count: int) -> Batch:
        batch = Samples.of(self.dataset).read(BatchRequest(range(count)))
        return move_batch(batch, self.world.device, self.dtype)

    def _forward(self, model: nn.Module, batch: Batch, number: int) -> tuple[Any, float]:
        """Return the logits and the loss."""
        inputs, targets = clone_tensors(batch)  # a model may change its inputs in place
        with self._seeded("test forward", number), self.stacks.copier.generators.seeded_for_test(model, number):
            outputs = run_forward(model, inputs, self.world.device, self.autocast)
            return logits_of(outputs), float(self.loss(outputs, targets))

    def _predict(self, model: nn.Module, inputs: Any, number: int) -> Any:
        with self._seeded("test forward", number), self.stacks.copier.generators.seeded_for_test(model, number):
            return logits_of(run_forward(model, clone_tensors(inputs), self.world.device, self.autocast))

    def _loss_of(self, logits: Any, targets: Any, number: int) -> float:
        with self._seeded("test loss", number):
            return float(self.loss(logits, clone_tensors(targets)))

    def _seeded(self, purpose: str, number: int) -> AbstractContextManager[Any]:
        if not self.is_random:
            return nullcontext()
        if not self._is_evaluating:
            return seeded_global_rngs(_seed_of_batch(purpose, number), self.world.device)
        seed_global_rngs(_seed_of_batch(purpose, number), self.world.device)  # `_evaluating` restores them
        return nullcontext()

    def _batch_metric_sums(self, results: Iterable[tuple[Any, float]], batch: Batch, samples: int) -> Iterator[Tensor]:
        """From each model's logits and loss, yield (loss, accuracy, cross entropy, 1) times the number of targets."""
        counted = None  # which targets count, if the scorer can tell
        count = samples
        for row, (logits, loss) in enumerate(results):
            if row == 0 and self._scorer.layout:
                counted, count = self._scorer.find_counted_predictions(batch, logits, loss)
            if not count:
                return
            if counted is None:
                scores = (math.nan, math.nan)
            else:
                scores = self._scorer.scores(logits, batch[1], counted)
            yield torch.tensor([loss, *scores, 1], dtype=torch.float64, device="cpu").mul(count)

    def _plan_batches(self, samples: Samples) -> list[_LossBatch]:
        """Split the samples into batches, and each batch evenly into the fewest calls of the loss and the model."""
        size = min(samples.batch_size or self.batch_size, len(samples))
        forward_limit = self._max_forward_samples or size
        loss_limit = forward_limit
        if forward_limit < min(size, self._max_joined_samples) and self._can_join_outputs:
            loss_limit = self._max_joined_samples
        plan = []
        for number, start in enumerate(range(0, len(samples), size)):
            batch = range(start, min(start + size, len(samples)))
            for indices in split_evenly(batch, loss_limit):
                plan.append(_LossBatch(number, split_evenly(indices, forward_limit)))
        return plan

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
