"""Make Hugging Face's Trainer train on the samples that the run assigns to its rank."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack
from itertools import islice
from math import ceil
from typing import Any

import torch

from topokit_trainer.callbacks import private_names
from topokit_trainer.callbacks.private_names import TRANSFORMERS, replace_attribute
from topokit_trainer.callbacks.shared_loader import SharedLoader, shares_data


class TrainerData:
    """Replaces the Trainer's DataLoader if the callback's `options` ask for that, and keeps its epochs in step.

    Attributes
    ----------
    loader : SharedLoader or None
        None if the Trainer keeps its own DataLoader.
    steps_per_epoch : int
        0 if the Trainer counts its own epochs.
    """

    def __init__(self, trainer: Any, patches: ExitStack, options: Mapping[str, Any], *, as_site: bool) -> None:
        self.loader: SharedLoader | None = None
        self.steps_per_epoch = 0
        self._trainer = trainer
        self._options = options
        self._batches_in_step = 0
        if not shares_data(options, as_site=as_site):
            return
        TRANSFORMERS.wrap(patches, trainer, "get_train_dataloader", self._shared_loader)
        replace_attribute(patches, trainer.args, "ignore_data_skip", True)  # the run tracks the data position
        if as_site:
            private_names.skip_no_epochs(patches, trainer)
        if options.get("split_batch"):
            TRANSFORMERS.wrap(patches, trainer, "get_batch_samples", self._batches_of_step)
            TRANSFORMERS.wrap(patches, trainer, "training_step", self._training_step)

    def _shared_loader(self, get_loader: Callable[[], Any]) -> Any:
        args = self._trainer.args
        with ExitStack() as patches:  # Accelerate would split the batches between the ranks a second time
            replace_attribute(patches, self._trainer.accelerator, "prepare_data_loader", lambda loader, **_: loader)
            loader = get_loader()
        # A later call comes from another callback, which must not consume this rank's batches.
        if self.loader is not None:
            return loader
        accumulation = args.gradient_accumulation_steps
        self.loader = SharedLoader(
            loader, self._options, ranks=args.world_size, accumulation=accumulation, max_steps=args.max_steps, pads=True
        )
        if not self._options.get("own_data"):
            self.steps_per_epoch = ceil(len(self.loader) / accumulation)
        return self.loader

    def follow_epoch(self) -> None:
        """Set the Trainer's epoch from its step."""
        state = self._trainer.state
        if self.steps_per_epoch:
            state.epoch = state.global_step / self.steps_per_epoch

    def end_epoch_if_due(self, before: int, control: Any) -> None:
        """End the epoch if its last step came after step `before`. A resumed run or a late site begins in mid-epoch."""
        length = self.steps_per_epoch
        if length and self._trainer.state.global_step // length > before // length:
            control.should_epoch_stop = True

    # With a split batch, a step may have fewer batches than the Trainer expects. Empty dicts stand for the others.

    def _batches_of_step(self, get: Callable[..., Any], items: Iterator[Any], count: int, *more: Any) -> Any:
        batches = [item for item in islice(items, count) if not _is_left_out(item)]
        self._batches_in_step = len(batches)
        batches, tokens = get(iter(batches), len(batches), *more)
        return [{}] * (count - len(batches)) + batches, tokens

    def _training_step(
        self, training_step: Callable[..., Any], model: Any, inputs: Any, *more: Any, **named: Any
    ) -> Any:
        if _is_left_out(inputs):
            return torch.zeros((), device=self._trainer.args.device)
        with ExitStack() as patches:
            private_names.divide_loss_by(patches, self._trainer, self._batches_in_step)
            return training_step(model, inputs, *more, **named)


def _is_left_out(batch: Any) -> bool:
    return isinstance(batch, dict) and not batch
