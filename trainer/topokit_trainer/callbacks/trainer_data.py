"""Make Hugging Face's Trainer train on the samples that the run assigns to its rank, in the run's epochs."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack
from math import ceil
from typing import Any

import torch
from accelerate.data_loader import SeedableRandomSampler
from torch.utils.data import RandomSampler

from topokit.errors import InputError
from topokit_trainer.callbacks import private_names
from topokit_trainer.callbacks.private_names import TRANSFORMERS
from topokit_trainer.callbacks.shared_loader import SharedLoader, shares_data
from topokit_trainer.callbacks.trainer_steps import SplitSteps
from topokit_trainer.mixer.split.loading import SplitSource


class TrainerData:
    """Replaces the Trainer's DataLoader if the callback's `options` ask for that, and keeps its epochs in step.

    Attributes
    ----------
    loader : SharedLoader or None
        None if the Trainer keeps its own DataLoader.
    split : SplitSteps or None
        None unless the batch is split.
    steps_per_epoch : int
        0 if the Trainer counts its own epochs.
    """

    def __init__(self, trainer: Any, patches: ExitStack, options: Mapping[str, Any], *, as_site: bool) -> None:
        self.loader: SharedLoader | None = None
        self.split = SplitSteps(trainer, patches) if options.get("split_batch") else None
        self.steps_per_epoch = 0
        self._trainer = trainer
        self._patches = patches
        self._options = options
        self._as_site = as_site
        self._epochs = 0  # as the Trainer has counted them
        self._is_in_epoch = False
        if not shares_data(options, as_site=as_site):
            return
        TRANSFORMERS.wrap(patches, trainer, "get_train_dataloader", self._shared_loader)
        TRANSFORMERS.replace(patches, trainer.args, "ignore_data_skip", True)  # the run tracks the data position
        TRANSFORMERS.wrap(patches, trainer, "set_initial_training_values", self._length)
        TRANSFORMERS.wrap(patches, trainer.callback_handler, "on_epoch_begin", self._begin_epoch)
        TRANSFORMERS.wrap(patches, trainer.callback_handler, "on_epoch_end", self._end_epoch)

    def _shared_loader(self, get_loader: Callable[[], Any]) -> Any:
        trainer = self._trainer
        args = trainer.args
        with ExitStack() as patches:  # Accelerate would split the batches between the ranks a second time
            TRANSFORMERS.replace(patches, trainer.accelerator, "prepare_data_loader", self._prepare)
            if self.split is not None:
                private_names.sample_as_one_process(patches, trainer)
            loader = get_loader()
        # A later call comes from another callback, which must not consume this rank's batches.
        if self.loader is not None:
            return loader
        accumulation = args.gradient_accumulation_steps
        self.loader = SharedLoader(
            loader, self._options, ranks=args.world_size, accumulation=accumulation, max_steps=args.max_steps, pads=True
        )
        if self.split is not None and isinstance(self.loader.source, SplitSource):
            self.split.use(self.loader.source)
        if not self._options.get("own_data"):
            self.steps_per_epoch = ceil(len(self.loader) / accumulation)
        return self.loader

    def _prepare(self, loader: Any, **_: Any) -> Any:
        """Give the DataLoader the order that it has after Accelerate has prepared it for a single process."""
        config = self._trainer.accelerator.dataloader_config
        sampler = getattr(loader.batch_sampler, "sampler", None)
        if config.use_seedable_sampler and isinstance(sampler, RandomSampler):
            kind = _SeededByRun if config.data_seed is None else SeedableRandomSampler
            loader.batch_sampler.sampler = kind(
                sampler.data_source, sampler.replacement, sampler.num_samples, data_seed=config.data_seed
            )
        return loader

    def _length(self, compute: Callable[..., Any], *arguments: Any, **more: Any) -> tuple[Any, ...]:
        """Correct the epochs of the Trainer's loop, and the samples from which it computes its throughput."""
        args = self._trainer.args
        if self._epochs and args.auto_find_batch_size:  # this is the Trainer's second attempt
            raise InputError(
                "this machine lacks the memory for its batches, and auto_find_batch_size cannot change a batch size "
                "that the whole run shares; lower per_device_train_batch_size, and raise gradient_accumulation_steps "
                "by the same factor"
            )
        self._epochs, steps_per_epoch, examples, samples, *rest = compute(*arguments, **more)
        # A site may repeat steps, or return to an earlier step than that of its checkpoint. It stops at max_steps.
        epochs = sys.maxsize if self._as_site else self._epochs
        counts_each_rank = self.split is not None and args.max_steps > 0
        return epochs, steps_per_epoch, examples, samples // args.world_size if counts_each_rank else samples, *rest

    def begin(self, *, has_steps_left: bool) -> None:
        """Prepare the Trainer's loop, once the run's step is known."""
        if self._epochs:
            TRANSFORMERS.set(self._trainer.state, num_train_epochs=self._epochs)
        if not has_steps_left:  # the Trainer checks for the end only after a step
            TRANSFORMERS.wrap(self._patches, self._trainer, "get_batch_samples", lambda *_, **__: ([], None))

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

    # After a repeated step, the Trainer's loop over an epoch ends too early. Callbacks see only the run's epochs.

    def _begin_epoch(self, call_callbacks: Callable[..., Any], args: Any, state: Any, control: Any) -> Any:
        return control if self._is_in_epoch else call_callbacks(args, state, control)

    def _end_epoch(self, call_callbacks: Callable[..., Any], args: Any, state: Any, control: Any) -> Any:
        is_over = control.should_epoch_stop or control.should_training_stop
        self._is_in_epoch = self._as_site and self.steps_per_epoch > 0 and not is_over
        return control if self._is_in_epoch else call_callbacks(args, state, control)


class _SeededByRun(SeedableRandomSampler):  # type: ignore[misc]
    """Reads PyTorch's seed when it draws. A split batch then has set the seed of the machine that began the run."""

    def __iter__(self) -> Iterator[int]:
        TRANSFORMERS.set(self, initial_seed=torch.initial_seed())
        yield from super().__iter__()
