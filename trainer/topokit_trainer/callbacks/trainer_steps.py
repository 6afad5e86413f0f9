"""Make Hugging Face's Trainer compute its rank's part of each step of a split batch.

The Trainer always gets as many items per step as it accumulates. Empty dicts stand for the passes that are left out.
They come first, so DistributedDataParallel averages after the last real pass.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import ExitStack
from itertools import islice
from typing import Any

import torch
from torch import Tensor

from topokit_trainer.callbacks import private_names
from topokit_trainer.callbacks.private_names import TRANSFORMERS, set_temporarily
from topokit_trainer.mixer.split.loading import SplitSource
from topokit_trainer.mixer.split.step import Step


class SplitSteps:
    """Weights the Trainer's passes, and completes their gradients before the Trainer clips them.

    Attributes
    ----------
    loss : float or None
        The loss of the last step's whole batch. None if this rank has taken no part in that step.
    """

    _source: SplitSource
    _step: Step
    _count_tokens: Callable[[list[Any]], tuple[list[Any], Any]]

    def __init__(self, trainer: Any, patches: ExitStack) -> None:
        self.loss: float | None = None
        self._trainer = trainer
        self._items_left = 0
        self._is_profiling = False
        # Every rank counts the tokens of the whole step.
        TRANSFORMERS.replace(patches, trainer.args, "average_tokens_across_devices", False)
        TRANSFORMERS.wrap(patches, trainer, "get_batch_samples", self._batches_of_step)
        TRANSFORMERS.wrap(patches, trainer, "training_step", self._training_step)

    def use(self, source: SplitSource) -> None:
        """Take the steps of `source`."""
        self._source = source
        source.profile = self._profile
        source.counts_tokens = True
        scaler = self._trainer.accelerator.scaler
        if scaler is not None:
            scaler.scale(self._zero())  # it fails in a step without passes, unless it has scaled something before
            source.loss_scale = scaler.get_scale

    def _zero(self) -> Tensor:
        return torch.zeros((), device=self._trainer.args.device)

    def _batches_of_step(self, get: Callable[..., Any], items: Iterator[Any], _: int, *more: Any) -> Any:
        self._count_tokens = lambda batches: get(iter(batches), len(batches), *more)
        self._items_left = self._source.accumulation
        own = [item for item in islice(items, self._items_left) if not _is_left_out(item)]
        assert self._source.step is not None
        self._step = self._source.step
        batches, tokens = self._count_tokens(own + self._step.load_others())
        if own and tokens is None:
            self._source.counts_tokens = False
        return [{}] * (self._items_left - len(own)) + batches[: len(own)], tokens

    def _profile(self, batch: Any) -> None:
        trainer = self._trainer
        (batch,), tokens = self._count_tokens([batch])
        self._source.counts_tokens = tokens is not None
        with ExitStack() as patches:
            # The Trainer sets this only when it has the batches of a step. If it stayed, it would hide a renaming.
            set_temporarily(patches, trainer, "current_gradient_accumulation_steps", 1)
            set_temporarily(patches, self, "_is_profiling", True)
            private_names.discard_metrics(patches, trainer)
            trainer.training_step(trainer.model_wrapped, batch, tokens)

    def _training_step(
        self, training_step: Callable[..., Tensor], model: Any, inputs: Any, num_items_in_batch: Any = None
    ) -> Tensor:
        """Run a pass. The step's last item returns the loss of the whole batch, and the others return zero."""
        if self._is_profiling:
            return training_step(model, inputs, num_items_in_batch)
        step = self._step
        if not _is_left_out(inputs):
            step.begin_micro_batch()
            # The step multiplies the gradient by the fraction again, as it must for a model that ignores the tokens.
            tokens = None if num_items_in_batch is None else num_items_in_batch * step.fraction
            with ExitStack() as patches:
                private_names.divide_loss_by(patches, self._trainer, step.batches)
                step.record([training_step(model, inputs, tokens)])
        self._items_left -= 1
        if self._items_left:
            return self._zero()
        step.finish()
        self.loss = None if step.totals is None else step.totals[0]
        self._skip_with_the_scalers()
        return self._zero() + (self.loss or 0.0) * step.log_weight

    def _skip_with_the_scalers(self) -> None:
        """Hold the scheduler back if other machines have overflowed. One without a scaler then gets no gradient."""
        trainer = self._trainer
        # With a fused optimizer, the Trainer does not notice a skipped step, and always advances the scheduler.
        if trainer.accelerator.scaler is None and not trainer.optimizer.defaults.get("fused"):
            has_gradient = any(parameter.grad is not None for parameter in trainer.model.parameters())
            private_names.mark_step(trainer, is_skipped=not has_gradient)


def _is_left_out(batch: Any) -> bool:
    return isinstance(batch, dict) and not batch
