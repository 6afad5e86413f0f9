"""The training steps of a split batch in Lightning.

Lightning counts the batches of one machine, and calls its hooks for each of them, so schedulers, validations and
callbacks behave as they do there. For a batch that this rank leaves out, ``training_step`` and the backward pass do not
run, and the hooks of the batch get the most recent one and its outputs.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from copy import copy, deepcopy
from functools import partial
from itertools import chain
from typing import Any

import torch
from lightning.pytorch import LightningModule, Trainer
from lightning.pytorch.callbacks import EarlyStopping, StochasticWeightAveraging
from lightning.pytorch.plugins import MixedPrecision
from lightning.pytorch.utilities.memory import recursive_detach
from lightning.pytorch.utilities.signature_utils import is_param_in_hook_signature
from torchmetrics import Metric

from topokit.errors import InputError
from topokit_trainer.callbacks import lightning_names
from topokit_trainer.callbacks.lightning_logs import TrainingLogs
from topokit_trainer.callbacks.lightning_names import LIGHTNING
from topokit_trainer.callbacks.shared_loader import SharedLoader
from topokit_trainer.mixer.split.loading import SplitSource
from topokit_trainer.mixer.split.step import Step

ENDED = object()


class SplitLoader(SharedLoader):
    """A `SharedLoader` with the length of the script's DataLoader, whose steps `SplitSteps` arranges."""

    source: SplitSource

    def __init__(self, loader: Any, options: Mapping[str, Any], trainer: Trainer, steps: SplitSteps) -> None:
        accumulation = trainer.accumulate_grad_batches
        super().__init__(
            loader, options, ranks=trainer.world_size, accumulation=accumulation, max_steps=0, pads=_pads(trainer)
        )
        self._steps = steps
        self._script_length = self.source.length

    def __len__(self) -> int:
        """Return the number of the script's batches per epoch."""
        return self._script_length

    def __iter__(self) -> Iterator[Any]:
        """Yield as many items as one machine has batches."""
        while self._batches is not None:
            step = self._steps.begin(self.source, self._batches)
            if step is None:
                return
            yield from step
        yield from super().__iter__()  # it explains why there are no batches


class SplitSteps:
    """Runs this rank's passes of each step, and completes the gradients before Lightning unscales and clips them.

    Parameters
    ----------
    follow_run : callable
        Called before the first batch of a step, when a site may have waited while the run went on.
    """

    def __init__(
        self, patches: ExitStack, trainer: Trainer, logs: TrainingLogs, follow_run: Callable[[], None]
    ) -> None:
        self._trainer = trainer
        self._logs = logs
        self._follow_run = follow_run
        self._step: Step | None = None  # None if the source itself weights the passes, and completes the gradients
        self._is_left_out = False  # of the current batch
        self._is_last = False
        self._is_finished = False
        self._has_zeroed = False
        self._recent_batch: Any = None
        self._recent_outputs: Any = None
        LIGHTNING.wrap(patches, trainer.strategy, "training_step", self._training_step)
        LIGHTNING.wrap(patches, trainer.strategy, "backward", self._backward_with_hooks)
        LIGHTNING.wrap(patches, trainer.precision_plugin, "backward", self._backward)
        LIGHTNING.wrap(patches, trainer, lightning_names.AFTER_CLOSURE, self._after_closure)
        LIGHTNING.wrap(patches, trainer, lightning_names.MAKE_ZERO_GRAD, self._make_zero_grad)

    @property
    def records_loss(self) -> bool:
        """Whether `TrainingLogs` gets the loss of the current step."""
        return self._step is not None

    def begin(self, source: SplitSource, items: Iterator[Any]) -> Iterator[Any] | None:
        """Return Lightning's batches of the next step, from the `items` of `source`. None if the run has ended."""
        self._configure(source)
        first = next(items, ENDED)
        self._follow_run()
        return None if first is ENDED else self._batches(source, chain([first], items))

    def _configure(self, source: SplitSource) -> None:
        trainer = self._trainer
        if trainer.accumulate_grad_batches != source.accumulation:
            raise InputError(
                f"accumulate_grad_batches has changed from {source.accumulation} to {trainer.accumulate_grad_batches}, "
                "but split_batch=True needs the same batch in all steps; remove the callback that changes it, such as "
                "GradientAccumulationScheduler or StochasticWeightAveraging"
            )
        source.length = int(trainer.num_training_batches)  # after limit_train_batches
        source.profile = self._profile
        scaler = _scaler_of(trainer.precision_plugin)
        source.loss_scale = None if scaler is None else scaler.get_scale

    def _batches(self, source: SplitSource, items: Iterator[Any]) -> Iterator[Any]:
        passes = source.accumulation if source.step is None else source.step.micro_batches
        for _ in range(source.accumulation - passes):  # the placeholders
            next(items)
        batches = lightning_names.batches_left_in_step(self._trainer)
        if source.step is not None and passes < batches and self._recent_batch is None:  # local steps do not profile
            with source.step.profiling():
                self._profile(_smallest_batch(source))
        self._step = source.step
        self._is_left_out = self._is_last = self._is_finished = self._has_zeroed = False
        # An epoch's last step may have fewer batches, but local steps and own data always have the whole batch.
        for _ in range(passes - batches):
            lightning_names.accumulate_gradient(self._trainer, self._begin_micro_batch(next(items)))
            self._has_zeroed = True
        for number in range(batches):
            self._is_last = number == batches - 1
            self._is_left_out = number < batches - passes
            yield copy(self._recent_batch) if self._is_left_out else self._begin_micro_batch(next(items))

    def _begin_micro_batch(self, batch: Any) -> Any:
        if self._step is not None:
            self._step.begin_micro_batch()
            self._recent_batch = copy(batch)  # the script may remove entries
        return batch

    def _profile(self, batch: Any) -> None:
        self._step = None
        self._is_left_out = self._is_last = False
        self._recent_batch = copy(batch)
        with _restored(self._trainer.lightning_module), self._logs.profiling():
            self._recent_outputs = lightning_names.profile(self._trainer, batch)

    def _finish(self) -> None:
        assert self._step is not None
        self._step.finish()
        if not self._is_finished:  # an optimizer may call its closure again
            self._logs.end_step(self._step)
        self._is_finished = True

    @property
    def _lacks_gradient(self) -> bool:
        """Whether this rank has neither passes nor the others' gradients, so that hooks would find no gradients."""
        return self._step is not None and not self._step.micro_batches and self._step.totals is None

    # Lightning's methods

    def _training_step(self, training_step: Callable[..., Any], *arguments: Any) -> Any:
        if self._is_left_out:
            return self._recent_outputs
        if self._step is None:
            return training_step(*arguments)
        self._recent_outputs = None  # frees their memory
        outputs = self._logs.record_micro_batch(self._step, partial(training_step, *arguments))
        self._recent_outputs = recursive_detach(outputs)
        return outputs

    def _backward_with_hooks(self, backward: Callable[..., Any], loss: torch.Tensor, *others: Any, **more: Any) -> Any:
        if not self._is_left_out:
            return backward(loss, *others, **more)
        if self._is_last:
            self._finish()
            if not self._lacks_gradient:  # on_after_backward may change the gradients
                backward(loss, *others, **more)
            elif scaler := _scaler_of(self._trainer.precision_plugin):
                scaler.scale(loss)  # a scaler refuses to step before its first loss
        return loss

    def _backward(self, backward: Callable[..., None], *arguments: Any, **keywords: Any) -> None:
        if self._is_left_out:
            return
        backward(*arguments, **keywords)
        if self._step is not None and self._is_last:
            self._finish()

    def _after_closure(self, hooks_and_clipping: Callable[..., None], *arguments: Any) -> None:
        if self._step is not None and not self._is_finished:  # training_step has returned None
            self._finish()
        if not self._lacks_gradient:
            hooks_and_clipping(*arguments)

    def _make_zero_grad(self, make: Callable[..., Any], *arguments: Any) -> Any:
        return None if self._has_zeroed else make(*arguments)


def options_for_optimizers(trainer: Trainer, options: Mapping[str, Any]) -> Mapping[str, Any]:
    """Ask for local steps with LBFGS, which decides by a machine's own loss how often it computes the gradient."""
    is_lbfgs = any(isinstance(each, torch.optim.LBFGS) for each in trainer.optimizers)
    if is_lbfgs and options.get("split_batch") and options.get("outer") is None:
        return {**options, "outer": "auto"}
    return options


def refuse_epoch_without_steps(trainer: Any) -> None:
    """Raise `InputError` if a split batch is certain to reach the extra epoch of StochasticWeightAveraging."""
    averages = any(isinstance(each, StochasticWeightAveraging) for each in trainer.callbacks)
    may_stop_early = trainer.max_steps > 0 or any(isinstance(each, EarlyStopping) for each in trainer.callbacks)
    if not averages or may_stop_early or trainer.max_epochs == -1:
        return
    if StochasticWeightAveraging.pl_module_contains_batch_norm(trainer.lightning_module):
        raise InputError(
            "with batch normalization, StochasticWeightAveraging adds an epoch without optimizer steps, which "
            "split_batch=True cannot divide; remove one of the two, or use AveragedModel of torch.optim.swa_utils, "
            "and call update_bn after fit()"
        )


def _scaler_of(plugin: Any) -> Any:
    return LIGHTNING.get(plugin, "scaler") if isinstance(plugin, MixedPrecision) else getattr(plugin, "scaler", None)


def _pads(trainer: Trainer) -> bool:
    """Return whether a rank can leave out passes: Lightning must run them, and they must not need the other ranks."""
    module = trainer.lightning_module
    reads_itself = is_param_in_hook_signature(module.training_step, "dataloader_iter", explicit=True)
    synchronizes = any(isinstance(layer, torch.nn.SyncBatchNorm) for layer in module.modules())
    return module.automatic_optimization and not (reads_itself or synchronizes)


def _smallest_batch(source: SplitSource) -> Any:
    """Return a batch of two samples, which batch normalization needs."""
    batches: Any = source.original.batch_sampler
    first = next(iter(next(iter(batches))))
    return next(iter(source.indexed.of([[first, first]])))


@contextmanager
def _restored(module: LightningModule) -> Iterator[None]:
    """Undo what a pass does to the module's attributes, to its metrics, and to lists such as collected outputs."""
    metrics = [each for each in module.modules() if isinstance(each, Metric)]
    attributes = [(module, dict(vars(module))), *((each, vars(each) | deepcopy(each.metric_state)) for each in metrics)]
    values = (value for each in module.modules() for value in vars(each).values())
    lists = [(value, list(value)) for value in values if isinstance(value, list)]
    yield
    for owner, saved in attributes:
        vars(owner).update(saved)
    for value, items in lists:
        value[:] = items
