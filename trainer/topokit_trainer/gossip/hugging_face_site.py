"""Run the `Trainer` of Hugging Face transformers as one site of an elastic run."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from functools import partial
from math import ceil
from pathlib import Path
from typing import Any

import torch
from transformers import DefaultFlowCallback, Trainer, TrainerControl

from topokit.errors import InputError
from topokit.files import replacing
from topokit.schedule import Schedule
from topokit_trainer.gossip.callback_mixer import read_state, replace_attribute
from topokit_trainer.gossip.elastic_callback import ElasticCallbackMixer, SharedLoader

STATE_FILE = "elastic_state.pt"  # the file in a checkpoint's folder that holds the mixer's state


class TrainerSite:
    """Keeps the Trainer's step, epoch and data in sync with the elastic run, during one call of ``train``."""

    mixer: ElasticCallbackMixer

    def __init__(self, trainer: Trainer, schedule: str | Path | Schedule, options: Mapping[str, Any]) -> None:
        self._trainer = trainer
        self._schedule = schedule
        self._options = options
        self._patches = ExitStack()
        self._loader: SharedLoader | None = None
        self._steps_per_epoch = 0  # 0 if the site has its own data, and therefore its own epochs

    @contextmanager
    def training(self) -> Iterator[None]:
        """Wrap a call of ``Trainer.train``, to replace its DataLoader and to leave the run on an exception.

        A callback alone can do neither.
        """
        trainer = self._trainer
        own_data = self._options.get("own_data")
        if trainer.args.auto_find_batch_size:
            raise InputError("the batch size cannot change during an elastic run; remove auto_find_batch_size")
        if own_data and trainer.args.max_steps <= 0:
            raise InputError("sites with their own data have epochs of different lengths; set max_steps")
        with self._patches:
            self._replace("training_step", partial(self._training_step, trainer.training_step))
            if not own_data:
                self._replace("get_train_dataloader", partial(self._shared_loader, trainer.get_train_dataloader))
                # The elastic run tracks the position in the data.
                replace_attribute(self._patches, trainer.args, "ignore_data_skip", True)
                if hasattr(trainer, "_init_training_state"):  # transformers 4 does not have this method
                    self._replace("_init_training_state", partial(_with_all_epochs, trainer._init_training_state))
            try:
                yield
            except BaseException as error:
                if hasattr(self, "mixer"):
                    self.mixer.abandon(error)
                raise

    def _replace(self, method: str, replacement: Callable[..., Any]) -> None:
        replace_attribute(self._patches, self._trainer, method, replacement)

    def _shared_loader(self, get_loader: Callable[[], Any]) -> Any:
        args = self._trainer.args
        with ExitStack() as patches:  # Accelerate would split the batches between the ranks a second time
            replace_attribute(patches, self._trainer.accelerator, "prepare_data_loader", lambda loader, **_: loader)
            loader = get_loader()
        # A later call comes from another callback, which must not consume the site's batches.
        if self._loader is not None:
            return loader
        self._loader = SharedLoader(loader, args.world_size, args.max_steps * args.gradient_accumulation_steps)
        self._steps_per_epoch = ceil(len(self._loader) / args.gradient_accumulation_steps)
        return self._loader

    def _training_step(self, training_step: Callable[..., torch.Tensor], *arguments: Any, **more: Any) -> torch.Tensor:
        self.mixer.add_batch(more["inputs"] if "inputs" in more else arguments[1])
        loss = training_step(*arguments, **more)
        self.mixer.add_loss(loss)
        return loss

    def join(self, checkpoint: Path | None) -> None:
        """Join the run, now that the Trainer has created its optimizer and loaded its checkpoint."""
        trainer = self._trainer
        args = trainer.args
        self.mixer = ElasticCallbackMixer(
            trainer.model,
            self._schedule,
            self._options,
            state=[trainer.optimizer, trainer.lr_scheduler],
            output=args.output_dir,
            last_step=trainer.state.max_steps,
        )
        if checkpoint is not None:
            self.mixer.resume(trainer.state.global_step, read_state(checkpoint / STATE_FILE))
        if args.max_steps <= 0:
            self.mixer.explain_epochs(self._steps_per_epoch)
        self.mixer.join(self._loader, self._settings())
        self._follow_step()
        if not self.mixer.has_steps_left:
            self.mixer.leave()
            self._replace("get_batch_samples", lambda *_, **__: ([], None))  # the Trainer checks only after a step

    def _settings(self) -> dict[str, Any]:
        """Return the arguments that shape a step, and are not part of the state that a joiner receives."""
        args = self._trainer.args
        return {
            "learning-rate schedule": getattr(args.lr_scheduler_type, "value", args.lr_scheduler_type),
            "number of warmup steps": args.get_warmup_steps(self._trainer.state.max_steps),
            "lr_scheduler_kwargs": args.lr_scheduler_kwargs or {},
            "max_grad_norm": args.max_grad_norm or 0,
        }

    def end_step(self, control: TrainerControl) -> None:
        """Count a step. If the run's step jumps ahead, trigger the logging, evaluation and saving that were skipped."""
        state = self._trainer.state
        counted = state.global_step
        # The gradient scaler skipped the step on this site, but not on the other sites.
        if self._trainer.accelerator.optimizer_step_was_skipped:
            self.mixer.advance_schedulers()
        self.mixer.end_step()
        for step in range(counted + 1, self.mixer.step + 1):
            state.global_step = step
            DefaultFlowCallback().on_step_end(self._trainer.args, state, control)
        state.global_step = counted
        self._follow_step()
        length = self._steps_per_epoch
        if length and state.global_step // length > (counted - 1) // length:
            # A site that joins late has a shorter first epoch than the Trainer assumes.
            control.should_epoch_stop = True
        self.leave_if_asked(control)

    def leave_if_asked(self, control: TrainerControl) -> None:
        """Leave the run if training is about to stop, so that the last evaluation and save use the final model."""
        if control.should_training_stop:
            self.mixer.leave()
            self._follow_step()

    def end_training(self) -> None:
        """Leave the run, if this site has not left it yet."""
        trainer = self._trainer
        self.mixer.leave()
        if trainer.args.load_best_model_at_end and trainer.state.best_model_checkpoint is not None:
            self.mixer.warn(
                f"{self.mixer.site} has loaded its own best checkpoint, {trainer.state.best_model_checkpoint}, so its "
                "model may differ from those of the other sites; without load_best_model_at_end, all sites end with "
                "the same model"
            )

    def _follow_step(self) -> None:
        trainer = self._trainer
        jump = self.mixer.step - trainer.state.global_step
        trainer.state.global_step = self.mixer.step
        if self._steps_per_epoch:
            trainer.state.epoch = self.mixer.step / self._steps_per_epoch
        # The Trainer averages the loss over the steps since these two counters. Shift them, so that the average does
        # not count steps that only other sites have taken.
        for name in ("_globalstep_last_logged", "_initial_global_step"):
            if hasattr(trainer, name):
                setattr(trainer, name, getattr(trainer, name) + jump)

    def save(self, folder: Path) -> None:
        """Add the mixer's state to a checkpoint; all ranks of the site call this together."""
        state = self.mixer.checkpoint()
        if self._trainer.args.should_save:
            folder.mkdir(parents=True, exist_ok=True)
            with replacing(folder / STATE_FILE) as file:
                torch.save(state, file)


def _with_all_epochs(init_training_state: Callable[..., Any], *arguments: Any, **keywords: Any) -> tuple[int, int]:
    """Keep the Trainer from skipping epochs or batches on resume, because the elastic run may be at an earlier step."""
    init_training_state(*arguments, **keywords)
    return 0, 0
