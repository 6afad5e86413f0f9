"""Run the `Trainer` of Lightning as one site of an elastic run.

Lightning has no public way to move its loop to another step, so this module sets Lightning's progress counters.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from contextlib import ExitStack
from functools import partial
from math import ceil
from pathlib import Path
from typing import Any

from lightning.pytorch import Trainer
from lightning.pytorch.callbacks import GradientAccumulationScheduler
from torch import Tensor

from topokit.errors import InputError
from topokit.schedule import Schedule
from topokit_trainer.elastic.state import PeriodicScheduler
from topokit_trainer.gossip.callback_mixer import replace_attribute
from topokit_trainer.gossip.elastic_callback import ElasticCallbackMixer, SharedLoader

SITE_KEY = "topokit_elastic"  # the checkpoint key that holds the mixer's state


class LightningSite:
    """Keeps the Trainer's step, epoch and data in sync with the elastic run, during one call of ``fit``.

    Attributes
    ----------
    saved : dict or None
        The mixer's part of the checkpoint that Lightning has loaded.
    """

    mixer: ElasticCallbackMixer

    def __init__(self, trainer: Trainer, schedule: str | Path | Schedule, options: Mapping[str, Any]) -> None:
        self.saved: dict[str, Any] | None = None
        self._trainer = trainer
        self._loop: Any = trainer.fit_loop
        self._schedule = schedule
        self._options = options
        self._patches = ExitStack()
        self._loader: SharedLoader | None = None
        self._steps_per_epoch = 0  # 0 if each site counts its own epochs, or if epochs have no fixed number of steps
        if not options.get("own_data"):
            source = self._loop._data_source
            replace_attribute(self._patches, source, "dataloader", partial(self._shared_loader, source.dataloader))

    @property
    def has_joined(self) -> bool:
        """Whether this site has ever joined the run. It stays true after the site leaves."""
        return hasattr(self, "mixer")

    def _shared_loader(self, get_loader: Callable[[], Any]) -> SharedLoader:
        trainer = self._trainer
        endless_length = trainer.max_steps * trainer.accumulate_grad_batches
        self._loader = SharedLoader(get_loader(), trainer.world_size, endless_length)
        if self.has_joined:  # Lightning has reloaded the DataLoader, because of reload_dataloaders_every_n_epochs
            self.mixer.use_loader(self._loader)
        return self._loader

    def join(self) -> None:
        """Join the run, now that Lightning has created its optimizers and loaded its checkpoint."""
        trainer = self._trainer
        if self._has_fixed_epochs():
            self._steps_per_epoch = ceil(trainer.num_training_batches / trainer.accumulate_grad_batches)
        mixer = ElasticCallbackMixer(
            trainer.lightning_module,
            self._schedule,
            self._options,
            state=[*trainer.optimizers, *map(self._periodic, trainer.lr_scheduler_configs)],
            output=trainer.default_root_dir,
            last_step=self._last_step(),
        )
        mixer.resume(trainer.global_step, self.saved)
        self.saved = None
        if trainer.max_steps < 0 and mixer.last_step:
            mixer.explain_epochs(self._steps_per_epoch)
        counts_epochs = any(config.interval == "epoch" for config in trainer.lr_scheduler_configs)
        if counts_epochs and not self._steps_per_epoch and trainer.lightning_module.automatic_optimization:
            mixer.warn(
                "a scheduler steps once per epoch, but each site counts its own epochs, so the learning rates can "
                'differ between sites; use a scheduler with "interval": "step"'
            )
        epochs = {"number of steps per epoch": self._steps_per_epoch} if counts_epochs else {}
        mixer.join(self._loader, {"gradient_clip_val": trainer.gradient_clip_val or 0, **epochs})
        self.mixer = mixer
        self._follow_step()
        if self._steps_per_epoch:
            self._begin_at_step()

    def _has_fixed_epochs(self) -> bool:
        trainer: Any = self._trainer
        varies = any(isinstance(callback, GradientAccumulationScheduler) for callback in trainer.callbacks)
        return self._loader is not None and trainer.lightning_module.automatic_optimization and not varies

    def _last_step(self) -> int:
        trainer = self._trainer
        limits = [trainer.max_steps] if trainer.max_steps > 0 else []
        if not self._steps_per_epoch and not limits:
            raise InputError(
                "set max_steps: with own_data=True, manual optimization or a GradientAccumulationScheduler, an epoch "
                "does not have the same number of steps on all sites"
            )
        if self._steps_per_epoch and trainer.max_epochs is not None and trainer.max_epochs > 0:
            limits.append(trainer.max_epochs * self._steps_per_epoch)
        return min(limits, default=0)

    def _periodic(self, config: Any) -> PeriodicScheduler:
        steps = self._steps_per_epoch if config.interval == "epoch" else 1
        return PeriodicScheduler(config.scheduler, steps * config.frequency)

    def add_loss(self, outputs: Any) -> None:
        """Record the loss from the outputs of a training step, if the outputs contain a loss."""
        loss = outputs.get("loss") if isinstance(outputs, Mapping) else outputs
        if isinstance(loss, Tensor) and loss.numel() == 1:
            self.mixer.add_loss(loss)

    def end_step(self) -> None:
        """Count the optimizer steps of the last batch, if there were any."""
        mixer = self.mixer
        steps = self._trainer.global_step - mixer.step
        if steps <= 0 or not mixer.is_member:
            return
        for _ in range(steps):  # with manual optimization, Lightning counts the step of each optimizer
            if mixer.has_steps_left:
                mixer.end_step()
        if mixer.step != self._trainer.global_step:
            self._follow_step()
            if self._steps_per_epoch:
                self._jump_within_epoch()
        if not mixer.has_steps_left:
            mixer.leave()  # leave before the last validation and checkpoint, so that both use the final model

    def close(self, error: BaseException | None = None) -> None:
        """Leave the run, if this site has not left it yet. Pass `error` to tell the other sites the reason."""
        self._patches.close()
        if not self.has_joined:
            return
        if error is None:
            self.mixer.leave()
            self._follow_step()
        else:
            self.mixer.abandon(error)

    # Lightning's counters

    def _follow_step(self) -> None:
        epoch_loop = self._loop.epoch_loop
        jump = self.mixer.step - self._trainer.global_step
        if self._trainer.lightning_module.automatic_optimization:
            steps = epoch_loop.automatic_optimization.optim_progress.optimizer.step.total
        else:
            steps = epoch_loop.manual_optimization.optim_step_progress.total
        steps.ready += jump
        steps.completed += jump
        epoch_loop._batches_that_stepped += jump  # the step number that loggers use

    def _begin_at_step(self) -> None:
        """Make each epoch start at the elastic run's step, instead of the position in Lightning's checkpoint."""
        loop = self._loop
        loop.restarting = False
        for part in (loop, loop.epoch_loop, loop.epoch_loop.val_loop):
            part.reset_restart_stage()
        self._set_epoch(self.mixer.step // self._steps_per_epoch, begun=False)
        reset = loop.epoch_loop.reset

        def reset_to_step() -> None:
            reset()
            self._set_batches(self._batches_in_epoch(), in_batch=False)

        replace_attribute(self._patches, loop.epoch_loop, "reset", reset_to_step)

    def _jump_within_epoch(self) -> None:
        """Move Lightning's loop to the elastic run's step.

        If that step is in another epoch, end the current epoch normally, with its validation and hooks.
        """
        trainer = self._trainer
        epoch = self.mixer.step // self._steps_per_epoch
        ends_epoch = epoch != trainer.current_epoch
        batches = int(trainer.num_training_batches) if ends_epoch else self._batches_in_epoch()
        if ends_epoch:
            self._set_epoch(epoch - 1, begun=True)
        self._set_batches(batches, in_batch=True)
        self._loop.epoch_loop.batch_progress.is_last_batch = ends_epoch
        self._loop._data_fetcher.fetched = batches
        self._loop._data_fetcher.done = ends_epoch

    def _batches_in_epoch(self) -> int:
        return self.mixer.step % self._steps_per_epoch * self._trainer.accumulate_grad_batches

    def _set_epoch(self, epoch: int, *, begun: bool) -> None:
        progress = self._loop.epoch_progress
        for counter in (progress.current, progress.total):
            counter.ready = counter.started = epoch + 1 if begun else epoch
            counter.processed = counter.completed = epoch

    def _set_batches(self, batches: int, *, in_batch: bool) -> None:
        progress = self._loop.epoch_loop.batch_progress
        earlier = self._trainer.current_epoch * int(self._trainer.num_training_batches)
        for counter, count in ((progress.current, batches), (progress.total, earlier + batches)):
            counter.ready = counter.started = counter.processed = count
            counter.completed = count - 1 if in_batch else count
