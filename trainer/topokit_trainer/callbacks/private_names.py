"""The private names of transformers, TRL and Lightning that the callbacks use.

If a version of a library lacks one of them, the error names the versions that were tested.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from functools import partial
from importlib import import_module
from importlib.metadata import version
from operator import attrgetter
from typing import Any

import torch.distributed as dist
from packaging.version import Version

from topokit.errors import TopokitError


@dataclass(frozen=True)
class Library:
    """A library, and the oldest and the newest minor version that the callbacks were tested with."""

    name: str
    oldest: str
    newest: str

    def get(self, owner: Any, path: str) -> Any:
        """Return the attribute at the dotted `path`. Raise `TopokitError` if it is missing."""
        try:
            return attrgetter(path)(owner)
        except AttributeError as error:
            tested = self.newest if self.oldest == self.newest else f"{self.oldest} to {self.newest}"
            raise TopokitError(
                f"GossipCallback needs {type(owner).__name__}.{path}, which {self.name} {version(self.name)} does not "
                f"have. It was tested with {self.name} {tested}; run pip install '{self.name}=={self.newest}.*'"
            ) from error

    def has(self, owner: Any, name: str) -> bool:
        """Return whether a name exists that only older versions may lack. For other versions, raise as `get` does."""
        if not hasattr(owner, name) and Version(version(self.name)) < Version(self.newest):
            return False
        self.get(owner, name)
        return True

    def add(self, owner: Any, name: str, amount: int) -> None:
        """Add `amount` to a counter."""
        setattr(owner, name, self.get(owner, name) + amount)

    def wrap(self, patches: ExitStack, owner: Any, name: str, wrapper: Callable[..., Any]) -> None:
        """Replace a method until `patches` is closed. `wrapper` receives the original method as its first argument."""
        replace_attribute(patches, owner, name, partial(wrapper, self.get(owner, name)))


TRANSFORMERS = Library("transformers", "4.50", "5.27")
TRL = Library("trl", "1.20", "1.20")
LIGHTNING = Library("lightning", "2.5", "2.6")
# These methods of TRL gather only metrics. Others, such as those of KTO and GRPO, gather values that enter the loss.
GATHER_ONLY_METRICS = {"SFTTrainer.compute_loss", "DPOTrainer.compute_loss", "RewardTrainer.compute_loss"}


def replace_attribute(patches: ExitStack, owner: Any, name: str, value: Any) -> None:
    """Replace an attribute or a method of a library's object until `patches` is closed."""
    if name in vars(owner):
        patches.callback(setattr, owner, name, vars(owner)[name])
    else:
        patches.callback(delattr, owner, name)
    setattr(owner, name, value)


# transformers and TRL


def after_wrapping_model(patches: ExitStack, trainer: Any, hook: Callable[[Any], None]) -> None:
    """Call `hook` with the model, once the Trainer has chosen its settings for DistributedDataParallel."""
    TRANSFORMERS.wrap(patches, trainer, "_wrap_model", partial(_call_after, hook))


def after_saving_optimizer(patches: ExitStack, trainer: Any, hook: Callable[[str], None]) -> None:
    """Call `hook` with the folder of each checkpoint that has the optimizer's state."""
    TRANSFORMERS.wrap(patches, trainer, "_save_optimizer_and_scheduler", partial(_call_after, hook))


def after_loading_optimizer(patches: ExitStack, trainer: Any, hook: Callable[[str | None], None]) -> None:
    """Call `hook` with the folder from which the Trainer resumes, or with None."""
    TRANSFORMERS.wrap(patches, trainer, "_load_optimizer_and_scheduler", partial(_call_after, hook))


def _call_after(hook: Callable[[Any], None], method: Callable[..., Any], first: Any, *others: Any, **more: Any) -> Any:
    result = method(first, *others, **more)
    hook(first)
    return result


def skip_no_epochs(patches: ExitStack, trainer: Any) -> None:
    """Keep the Trainer from skipping epochs or batches on resume, because an elastic run may be at an earlier step."""

    def with_all_epochs(init_training_state: Callable[..., Any], *arguments: Any, **more: Any) -> tuple[int, int]:
        init_training_state(*arguments, **more)
        return 0, 0

    if TRANSFORMERS.has(trainer, "_init_training_state"):
        TRANSFORMERS.wrap(patches, trainer, "_init_training_state", with_all_epochs)


def divide_loss_by(patches: ExitStack, trainer: Any, batches: int) -> None:
    """Set the number of batches by which the Trainer divides a loss that is not already a mean over the step."""
    if TRANSFORMERS.has(trainer, "current_gradient_accumulation_steps"):
        replace_attribute(patches, trainer, "current_gradient_accumulation_steps", batches)
    else:
        replace_attribute(patches, trainer.args, "gradient_accumulation_steps", batches)


def skip_in_mean_loss(trainer: Any, steps: int) -> None:
    """Keep steps that only other sites have taken out of the Trainer's mean loss."""
    TRANSFORMERS.add(trainer, "_globalstep_last_logged", steps)
    if TRANSFORMERS.has(trainer, "_initial_global_step"):
        TRANSFORMERS.add(trainer, "_initial_global_step", steps)


def gathers_only_metrics(trainer: Any) -> bool:
    """Return whether the training step is one of TRL's that use gathered values only for the log."""
    methods = (trainer.compute_loss, type(trainer).training_step)
    if not all(getattr(each, "__module__", "").startswith(("trl.", "transformers.")) for each in methods):
        return False
    if trainer.compute_loss.__qualname__ not in GATHER_ONLY_METRICS or trainer.compute_loss_func:
        return False
    return bool(Version(version(TRL.name)) >= Version(TRL.oldest))  # older versions keep their metrics elsewhere


def unlogged_metrics(trainer: Any) -> dict[str, list[float]]:
    """Return the lists of values whose means a trainer of TRL adds to its next log entry."""
    metrics: dict[str, list[float]] = TRL.get(trainer, "_metrics")["train"]
    return metrics


# Lightning


def set_ddp_arguments(patches: ExitStack, strategy: Any, **arguments: Any) -> None:
    """Add to the arguments with which `strategy` creates DistributedDataParallel."""
    replace_attribute(patches, strategy, "_ddp_kwargs", LIGHTNING.get(strategy, "_ddp_kwargs") | arguments)


def wrap_train_loader(patches: ExitStack, trainer: Any, wrapper: Callable[..., Any]) -> None:
    """Wrap the function from which Lightning gets the training DataLoader."""
    LIGHTNING.wrap(patches, LIGHTNING.get(trainer, "fit_loop._data_source"), "dataloader", wrapper)


def broadcasts_sigterm(trainer: Any) -> bool:
    """Return whether Lightning broadcasts before every batch whether rank 0 has received SIGTERM."""
    return LIGHTNING.has(trainer.fit_loop.epoch_loop, "_broadcast_sigterm_tensor")


def keep_sigterm_local(patches: ExitStack, trainer: Any) -> None:
    """Make a rank that receives SIGTERM stop after its batch, without a broadcast. Call this in ``on_fit_start``."""
    signals = LIGHTNING.get(trainer, "_signal_connector")

    def note_signal(_: Callable[..., None], number: int, frame: Any) -> None:
        if not trainer.received_sigterm and trainer.strategy.launcher is not None:
            trainer.strategy.launcher.kill(number)  # passes the signal on to the ranks that this one has started
        signals.received_sigterm = True

    LIGHTNING.wrap(patches, trainer.fit_loop.epoch_loop, "_broadcast_sigterm_tensor", lambda _: None)
    LIGHTNING.wrap(patches, signals, "_sigterm_notifier_fn", note_signal)  # the original handler broadcasts too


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
        self._batches.is_last_batch = ends_epoch
        self._loop._data_fetcher.fetched = batches
        self._loop._data_fetcher.done = ends_epoch

    def _batches_in_epoch(self, steps_per_epoch: int) -> int:
        return int(self._trainer.global_step % steps_per_epoch * self._trainer.accumulate_grad_batches)

    def _set_epoch(self, epoch: int, *, begun: bool) -> None:
        for counter in (self._epochs.current, self._epochs.total):
            counter.ready = counter.started = epoch + 1 if begun else epoch
            counter.processed = counter.completed = epoch

    def _set_batches(self, batches: int, *, in_batch: bool) -> None:
        earlier = self._trainer.current_epoch * int(self._trainer.num_training_batches)
        for counter, count in ((self._batches.current, batches), (self._batches.total, earlier + batches)):
            counter.ready = counter.started = counter.processed = count
            counter.completed = count - 1 if in_batch else count
