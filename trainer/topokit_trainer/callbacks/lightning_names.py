"""The private names of Lightning that its callback uses."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager, nullcontext
from importlib import import_module
from typing import Any

import torch
import torch.distributed as dist
from lightning.pytorch.strategies import ParallelStrategy
from lightning.pytorch.utilities.memory import recursive_detach

from topokit_trainer.callbacks.private_names import Library
from topokit_trainer.common.ranks.waits import waiting
from topokit_trainer.mixer.checks.long_waits import reporting_long_waits

LIGHTNING = Library("lightning", "2.5", "2.6")
# Methods for `Library.wrap`, from the Trainer
AFTER_CLOSURE = "precision_plugin._after_closure"  # calls on_before_optimizer_step, and clips
MAKE_ZERO_GRAD = "fit_loop.epoch_loop.automatic_optimization._make_zero_grad_fn"
PREPARE_LOADER = "_data_connector._prepare_dataloader"  # gives each rank a part of the dataset
TRAIN_LOADER = "fit_loop._data_source.dataloader"
TRAINING_LOG = "fit_loop.epoch_loop._results.log"  # `self.log` passes its values to it
BEGIN_VALIDATION = "fit_loop.epoch_loop.val_loop.on_run_start"  # calls all hooks that precede the first batch
END_VALIDATION = "fit_loop.epoch_loop.val_loop.on_run_end"  # calls all hooks that follow the last batch
LOG_EVALUATION = "_logger_connector.log_eval_end_metrics"
# Methods for `Library.wrap`, from a loop
EVALUATION_STEP = "_evaluation_step"
LOG = "_results.log"


def set_ddp_arguments(patches: ExitStack, strategy: Any, **arguments: Any) -> None:
    """Add to the arguments with which `strategy` creates DistributedDataParallel."""
    LIGHTNING.replace(patches, strategy, "_ddp_kwargs", LIGHTNING.get(strategy, "_ddp_kwargs") | arguments)


def broadcasts_sigterm(trainer: Any) -> bool:
    """Return whether Lightning broadcasts before every batch whether rank 0 has received SIGTERM."""
    return LIGHTNING.has(trainer.fit_loop.epoch_loop, "_broadcast_sigterm_tensor")


def keep_sigterm_local(patches: ExitStack, trainer: Any) -> None:
    """Make a rank that receives SIGTERM stop after its batch, without a broadcast. Call this in ``on_fit_start``."""
    signals = LIGHTNING.get(trainer, "_signal_connector")

    def note_signal(_: Callable[..., None], number: int, frame: Any) -> None:
        if not trainer.received_sigterm and trainer.strategy.launcher is not None:
            trainer.strategy.launcher.kill(number)  # passes the signal on to the ranks that this one has started
        LIGHTNING.set(signals, received_sigterm=True)

    LIGHTNING.wrap(patches, trainer.fit_loop.epoch_loop, "_broadcast_sigterm_tensor", lambda _: None)
    LIGHTNING.wrap(patches, signals, "_sigterm_notifier_fn", note_signal)  # the original handler broadcasts too


# Passes


def batches_in_epoch(trainer: Any) -> int:
    """Return the number of batches that have begun in this epoch."""
    return int(LIGHTNING.get(trainer, "fit_loop.epoch_loop.batch_progress.current.ready"))


def batches_left_in_step(trainer: Any) -> int:
    """Return the number of batches that Lightning requests before its next optimizer step."""
    begun = batches_in_epoch(trainer)
    accumulation = trainer.accumulate_grad_batches
    return int(min(accumulation - begun % accumulation, max(trainer.num_training_batches - begun, 1)))


def pauses_after_batch(trainer: Any) -> bool:
    """Return whether a validation or the end of the epoch follows the current batch."""
    ends_epoch = trainer.is_last_batch or batches_in_epoch(trainer) == trainer.num_training_batches
    ends_run = 0 <= trainer.max_steps <= trainer.global_step
    validates = LIGHTNING.get(trainer, "fit_loop.epoch_loop._should_check_val_fx")
    return bool(ends_epoch or ends_run or validates(LIGHTNING.get(trainer, "fit_loop._data_fetcher")))


def accumulate_gradient(trainer: Any, batch: Any) -> None:
    """Run a training pass before Lightning's next batch, without counting a batch."""
    loop = trainer.fit_loop.epoch_loop.automatic_optimization
    arguments = _arguments_of_step(trainer, batch)
    closure = LIGHTNING.get(loop, "_make_closure")(arguments, trainer.optimizers[0], batches_in_epoch(trainer))
    with _without_all_reduce(trainer):
        closure()


def profile(trainer: Any, batch: Any) -> Any:
    """Run ``training_step`` and a backward pass, without any other hook of the loop. Return the detached outputs."""
    loop = trainer.fit_loop.epoch_loop.automatic_optimization
    with _without_all_reduce(trainer), torch.enable_grad():
        result = LIGHTNING.get(loop, "_training_step")(_arguments_of_step(trainer, batch))
        if result.closure_loss is None:
            return None
        trainer.precision_plugin.backward(result.closure_loss, trainer.lightning_module, trainer.optimizers[0])
    return recursive_detach(result.asdict())


def _arguments_of_step(trainer: Any, batch: Any) -> Any:
    batch = trainer.precision_plugin.convert_input(batch)
    batch = LIGHTNING.get(trainer.lightning_module, "_on_before_batch_transfer")(batch, dataloader_idx=0)
    batch = trainer.strategy.batch_to_device(batch, dataloader_idx=0)
    return LIGHTNING.get(trainer, "fit_loop.epoch_loop._build_kwargs")(OrderedDict(), batch, batches_in_epoch(trainer))


def _without_all_reduce(trainer: Any) -> Any:
    return trainer.strategy.block_backward_sync() if isinstance(trainer.strategy, ParallelStrategy) else nullcontext()


# Logged values


def logs_after_batch(trainer: Any) -> bool:
    """Return whether the loggers get the values of the current batch."""
    return bool(trainer.loggers and LIGHTNING.get(trainer, "_logger_connector.should_update_logs"))


def evaluation_loop(trainer: Any, stage: str) -> Any:
    """Return the loop that evaluates in the stage ``"fit"``, ``"validate"`` or ``"test"``."""
    paths = {"fit": "fit_loop.epoch_loop.val_loop", "validate": "validate_loop", "test": "test_loop"}
    return LIGHTNING.get(trainer, paths[stage])


def set_callback_metrics(trainer: Any, values: Mapping[str, Any]) -> None:
    """Replace what callbacks and schedulers see of an evaluation that has just ended."""
    for result in LIGHTNING.get(trainer, "_results").values():
        LIGHTNING.set(result, has_reset=True)  # or reading `callback_metrics` would restore this rank's value
    trainer.callback_metrics.update(values)


def with_sampler(loader: Any, sampler: Any) -> Any:
    """Return a copy of a DataLoader with another sampler."""
    return LIGHTNING.get(import_module("lightning.pytorch.utilities.data"), "_update_dataloader")(loader, sampler)


class DefaultGroupBarrier:
    """Makes Lightning wait for ``prepare_data`` in the default process group, while any instance is open.

    Lightning would create a gloo group that connects all pairs of ranks, which hangs at a firewall.
    """

    _open = 0
    _patches = ExitStack()

    def __enter__(self) -> None:
        if not DefaultGroupBarrier._open:
            module = import_module("lightning.pytorch.trainer.connectors.data_connector")
            LIGHTNING.wrap(self._patches, module, "_InfiniteBarrier", _barrier_afterwards)
        DefaultGroupBarrier._open += 1

    def __exit__(self, *_: object) -> None:
        DefaultGroupBarrier._open -= 1
        if not DefaultGroupBarrier._open:
            self._patches.close()

    def use_in(self, trainer: Any) -> None:
        """Use this barrier whenever `trainer` calls ``prepare_data``."""
        connector = LIGHTNING.get(trainer, "_data_connector")
        prepare_data = LIGHTNING.get(type(connector), "prepare_data")

        def with_barrier() -> None:
            with self:
                prepare_data(connector)

        connector.prepare_data = with_barrier


@contextmanager
def _barrier_afterwards(_: Any) -> Iterator[None]:
    yield
    if dist.is_initialized():
        with reporting_long_waits(), waiting(call="prepare_data()"):
            dist.barrier()


class LightningCounters:
    """Moves Lightning's loop to another step, for which Lightning has no public way."""

    def __init__(self, trainer: Any) -> None:
        self._trainer = trainer
        self._loop = trainer.fit_loop
        self._epochs = LIGHTNING.get(self._loop, "epoch_progress")
        self._batches = LIGHTNING.get(self._loop, "epoch_loop.batch_progress")
        steps = "manual_optimization.optim_step_progress"
        if trainer.lightning_module.automatic_optimization:
            steps = "automatic_optimization.optim_progress.optimizer.step"
        self._steps = LIGHTNING.get(self._loop.epoch_loop, f"{steps}.total")
        self.repeats_step = False  # whether the current batch's step was undone; see `follow_gradient_steps`
        # Fail before the site joins, and not at its first jump.
        for path in ("_data_fetcher.fetched", "_data_fetcher.done", "epoch_loop._batches_that_stepped", "restarting"):
            LIGHTNING.get(self._loop, path)

    def set_step(self, step: int) -> None:
        """Set ``global_step``, and the step number that loggers use."""
        jump = step - self._trainer.global_step
        self._steps.ready += jump
        self._steps.completed += jump
        self._loop.epoch_loop._batches_that_stepped += jump

    def begin_epochs_at_step(self, patches: ExitStack, steps_per_epoch: int) -> None:
        """Make each epoch start at ``global_step``, instead of the position in Lightning's checkpoint."""
        loop = self._loop
        loop.restarting = False
        for part in (loop, loop.epoch_loop, loop.epoch_loop.val_loop):
            LIGHTNING.get(part, "reset_restart_stage")()
        self._set_epoch(self._trainer.global_step // steps_per_epoch, begun=False)

        def reset_to_step(reset: Callable[[], None]) -> None:
            reset()
            self._set_batches(self._batches_in_epoch(steps_per_epoch), in_batch=False)

        LIGHTNING.wrap(patches, loop.epoch_loop, "reset", reset_to_step)

    def jump_within_epoch(self, steps_per_epoch: int) -> None:
        """Move to ``global_step``. If it is in another epoch, the current one ends with its validation and hooks."""
        trainer = self._trainer
        epoch = trainer.global_step // steps_per_epoch
        ends_epoch = epoch != trainer.current_epoch
        batches = int(trainer.num_training_batches) if ends_epoch else self._batches_in_epoch(steps_per_epoch)
        if ends_epoch:
            self._set_epoch(epoch - 1, begun=True)
        self._set_batches(batches, in_batch=True)
        LIGHTNING.set(self._batches, is_last_batch=ends_epoch)
        self._loop._data_fetcher.fetched = batches
        self._loop._data_fetcher.done = ends_epoch

    def jump_before_batch(self, steps_per_epoch: int) -> None:
        """Move to ``global_step`` while Lightning requests a batch. No epoch ends, but its number may change."""
        self._set_epoch(self._trainer.global_step // steps_per_epoch, begun=True)
        batches = self._batches_in_epoch(steps_per_epoch)
        self._set_batches(batches, in_batch=False)
        self._loop._data_fetcher.fetched = batches

    def follow_gradient_steps(
        self, patches: ExitStack, steps_per_epoch: int, averages_gradients: Callable[[], bool]
    ) -> None:
        """Keep this site from validating, or from stepping a plateau scheduler, more often than the others.

        No validation follows a step that is repeated. While the run `averages_gradients`, a site that jumps into the
        middle of an epoch has copied a plateau scheduler that has already seen the earlier epochs.
        """
        loop = self._loop.epoch_loop

        def after_batch(validate: Callable[[Any], None], fetcher: Any) -> None:
            if self.repeats_step:
                self.repeats_step = False
                loop._batches_that_stepped += 1
            else:
                validate(fetcher)

        def update(update: Callable[..., None], interval: str, update_plateau_schedulers: bool) -> None:
            is_within_epoch = steps_per_epoch and self._trainer.global_step % steps_per_epoch
            if not (interval == "epoch" and update_plateau_schedulers and is_within_epoch and averages_gradients()):
                update(interval, update_plateau_schedulers)

        LIGHTNING.wrap(patches, loop, "on_advance_end", after_batch)
        LIGHTNING.wrap(patches, loop, "update_lr_schedulers", update)

    def _batches_in_epoch(self, steps_per_epoch: int) -> int:
        return int(self._trainer.global_step % steps_per_epoch * self._trainer.accumulate_grad_batches)

    def _set_epoch(self, epoch: int, *, begun: bool) -> None:
        started = epoch + 1 if begun else epoch
        for counter in (self._epochs.current, self._epochs.total):
            LIGHTNING.set(counter, ready=started, started=started, processed=epoch, completed=epoch)

    def _set_batches(self, batches: int, *, in_batch: bool) -> None:
        earlier = self._trainer.current_epoch * int(self._trainer.num_training_batches)
        for counter, count in ((self._batches.current, batches), (self._batches.total, earlier + batches)):
            completed = count - 1 if in_batch else count
            LIGHTNING.set(counter, ready=count, started=count, processed=count, completed=completed)
