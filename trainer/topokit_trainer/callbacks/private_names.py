"""The private names of transformers and TRL that the callback uses, and the functions that get and replace such names.

If a version of a library lacks one of them, the error names the versions that were tested.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import ExitStack
from copy import deepcopy
from dataclasses import dataclass
from functools import partial
from importlib.metadata import version
from operator import attrgetter
from typing import Any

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

    def set(self, owner: Any, **values: Any) -> None:
        """Assign attributes that must exist. A plain assignment to a renamed one would have no effect."""
        for name, value in values.items():
            self.get(owner, name)
            setattr(owner, name, value)

    def replace(self, patches: ExitStack, owner: Any, name: str, value: Any) -> None:
        """Replace an attribute that must exist, until `patches` is closed."""
        self.get(owner, name)
        set_temporarily(patches, owner, name, value)

    def wrap(self, patches: ExitStack, root: Any, path: str, wrapper: Callable[..., Any]) -> None:
        """Replace the method at the dotted `path`. `wrapper` receives the original method as its first argument."""
        owner, _, name = path.rpartition(".")
        self.replace(patches, self.get(root, owner) if owner else root, name, partial(wrapper, self.get(root, path)))


TORCH = Library("torch", "2.6", "2.13")
TRANSFORMERS = Library("transformers", "4.50", "5.27")
TRL = Library("trl", "1.20", "1.20")
# These methods of TRL gather only metrics. Others, such as those of KTO and GRPO, gather values that enter the loss.
GATHER_ONLY_METRICS = {"SFTTrainer.compute_loss", "DPOTrainer.compute_loss", "RewardTrainer.compute_loss"}
# Methods that the callback wraps, and their first arguments
SAVE_OPTIMIZER = "_save_optimizer_and_scheduler"  # the folder; `on_save` comes after older checkpoints are deleted
LOAD_OPTIMIZER = "_load_optimizer_and_scheduler"  # the folder from which the Trainer resumes, or None
LOAD_MODEL = "_load_from_checkpoint"  # the folder from which the Trainer resumes
LOAD_BEST_MODEL = "_load_best_model"  # none
REPORT = "_maybe_log_save_evaluate"  # the sum of the losses since the last log entry, after each step and each epoch


def set_temporarily(patches: ExitStack, owner: Any, name: str, value: Any) -> None:
    """Set an attribute, which need not exist, until `patches` is closed."""
    if name in vars(owner):
        patches.callback(setattr, owner, name, vars(owner)[name])
    else:
        patches.callback(delattr, owner, name)
    setattr(owner, name, value)


# transformers and TRL


def call_after(patches: ExitStack, trainer: Any, name: str, hook: Callable[[Any], None]) -> None:
    """After each call of a method of the Trainer, call `hook` with the method's first argument."""

    def with_hook(method: Callable[..., Any], first: Any, *others: Any, **more: Any) -> Any:
        result = method(first, *others, **more)
        hook(first)
        return result

    TRANSFORMERS.wrap(patches, trainer, name, with_hook)


def take_over_checkpoint_on_sigterm(patches: ExitStack, trainer: Any) -> Callable[[], bool]:
    """Keep ``enable_jit_checkpoint`` from saving by itself. Return a function that tells whether it wants to save."""
    from transformers.trainer_jit_checkpoint import JITCheckpointCallback

    callbacks = [each for each in trainer.callback_handler.callbacks if isinstance(each, JITCheckpointCallback)]
    for callback in callbacks:
        for hook in ("on_step_begin", "on_pre_optimizer_step", "on_step_end", "on_epoch_end"):
            TRANSFORMERS.replace(patches, callback, hook, lambda *_, **__: None)
    managers = [TRANSFORMERS.get(callback, "jit_manager") for callback in callbacks]

    def take_request() -> bool:
        requesting = [each for each in managers if TRANSFORMERS.get(each, "is_checkpoint_requested")]
        for manager in requesting:
            manager.is_checkpoint_requested = False
        return bool(requesting)

    return take_request


def sample_as_one_process(patches: ExitStack, trainer: Any) -> None:
    """Make the Trainer build the sampler that it would build without other ranks, for its own batch size."""

    def alone(get_sampler: Callable[..., Any], *arguments: Any, **more: Any) -> Any:
        with ExitStack() as inner:
            TRANSFORMERS.replace(inner, trainer.args, "distributed_state", None)
            return get_sampler(*arguments, **more)

    TRANSFORMERS.wrap(patches, trainer, "_get_train_sampler", alone)
    if not trainer.args.auto_find_batch_size:  # older versions resume with the batch size of the checkpoint's rank 0
        TRANSFORMERS.set(trainer, _train_batch_size=trainer.args.train_batch_size)


def mark_step(trainer: Any, *, is_skipped: bool) -> None:
    """Set whether the optimizer's step counts as skipped by a gradient scaler. The scheduler then does not advance."""
    TRANSFORMERS.set(trainer.optimizer, _is_overflow=is_skipped)


def divide_loss_by(patches: ExitStack, trainer: Any, batches: int) -> None:
    """Set the number of batches by which the Trainer divides a loss that is not already a mean over the step."""
    # Older versions divide by gradient_accumulation_steps even in a shorter step, on one machine too.
    if TRANSFORMERS.has(trainer, "current_gradient_accumulation_steps"):
        TRANSFORMERS.replace(patches, trainer, "current_gradient_accumulation_steps", batches)


def skip_in_mean_loss(trainer: Any, steps: int) -> None:
    """Keep steps that only other sites have taken out of the Trainer's mean loss."""
    trainer._globalstep_last_logged = TRANSFORMERS.get(trainer, "_globalstep_last_logged") + steps
    if TRANSFORMERS.has(trainer, "_initial_global_step"):
        trainer._initial_global_step += steps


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
    metrics["num_tokens"] = [TRL.get(trainer, "_total_train_tokens")]  # even without a batch since the last entry
    return metrics


def discard_metrics(patches: ExitStack, trainer: Any) -> None:
    """Make a trainer of TRL forget what it adds to its metrics until `patches` is closed."""
    names = {"_metrics", "_total_train_tokens"}
    for name in names if gathers_only_metrics(trainer) else names & vars(trainer).keys():
        TRL.replace(patches, trainer, name, deepcopy(TRL.get(trainer, name)))
