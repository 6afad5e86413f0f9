"""The training state of a site, which checkpoints store and joining sites download."""

from __future__ import annotations

import sys
import warnings
from collections.abc import Iterable, Sequence
from contextlib import suppress
from copy import deepcopy
from dataclasses import asdict, astuple, dataclass, field, fields
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler, ReduceLROnPlateau

from topokit.errors import InputError
from topokit_trainer import torch_private
from topokit_trainer.averaging.interface import Averaging
from topokit_trainer.elastic.quorum import first_number, run_of
from topokit_trainer.elastic.shares import Shares
from topokit_trainer.outer import OuterStep, OuterSteps
from topokit_trainer.parameters.fingerprints import digest, plain_tensors
from topokit_trainer.parameters.layout import Layout
from topokit_trainer.parameters.model_tensors import ModelTensors
from topokit_trainer.parameters.rows import Masters, ParameterRows, real_values, writable
from topokit_trainer.transport import encoding


@dataclass
class Position:
    """The progress of a run, as seen by one site.

    Attributes
    ----------
    rounds : int
        The number of outer steps that have begun.
    earlier_steps : int
        The run's steps up to the last quorum. Each round counts the steps of its fastest site.
    local_steps : int
        This site's steps since the last quorum.
    seed : int
        The random seed of the site that began the run.
    data : list
        A description of the dataset and the batch size. Empty until the site requests batches.
    used_batches : int
        The number of batches that this site has trained on since the last quorum.
    """

    rounds: int = 0
    earlier_steps: int = 0
    local_steps: int = 0
    seed: int = field(default_factory=torch.initial_seed)
    data: list[int | str] = field(default_factory=list)
    used_batches: int = 0

    @property
    def step(self) -> int:
        """The run's current step count."""
        return self.earlier_steps + self.local_steps


@dataclass
class PeriodicScheduler:
    """Wraps a learning-rate scheduler that steps once every `period` training steps, such as once per epoch.

    `period` is 0 if the interval is unknown.
    """

    scheduler: Any
    period: int

    def state_dict(self) -> Any:
        """Return the scheduler's state."""
        return self.scheduler.state_dict()

    def load_state_dict(self, state: Any) -> None:
        """Load the scheduler's state."""
        self.scheduler.load_state_dict(state)


def _step_scheduler(scheduler: Any, steps: int) -> None:
    """Advance `scheduler` by `steps` training steps. Do nothing for other objects, or for a schedule by a metric."""
    accelerate = sys.modules.get("accelerate.scheduler")
    if accelerate is not None and isinstance(scheduler, accelerate.AcceleratedScheduler):
        if scheduler.step_with_optimizer and not scheduler.split_batches:  # it then steps once for each process
            steps *= accelerate.AcceleratorState().num_processes
        scheduler = scheduler.scheduler
    if isinstance(scheduler, ReduceLROnPlateau | Optimizer):
        return
    if isinstance(scheduler, LRScheduler):
        torch_private.mark_as_stepped(scheduler.optimizer)  # avoids a warning: only the donor's optimizer has stepped
        for _ in range(steps):
            scheduler.step()
    elif steps and _looks_like_scheduler(scheduler):
        warnings.warn(
            f"this site skips steps to catch up with a faster site, but cannot advance its {type(scheduler).__name__}, "
            "so its learning rate may fall behind; use an LRScheduler of torch.optim, or set the rate from mixer.step",
            RuntimeWarning,
            stacklevel=2,
        )


def _looks_like_scheduler(one: Any) -> bool:
    """Return whether an object steps and drives an optimizer or a scheduler, without being an optimizer's wrapper."""
    drives = hasattr(one, "optimizer") or hasattr(one, "scheduler")
    return drives and hasattr(one, "step") and not hasattr(one, "zero_grad")


class RunState:
    """A site's training state: the model, the outer optimizer, the user's objects, and the run's progress.

    Attributes
    ----------
    objects : sequence
        The objects that the user passed as ``state``, such as the optimizer and the scheduler.
    history : list of str
        The run's log, with one line per quorum. On a site that joined a long run, the oldest lines are missing.
    unfrozen : list of int
        The indices of the parameters that were frozen at the start, and are now averaged.
    prefetched : list of int
        The numbers of the batches that this process has reserved but not yet used. Checkpoints omit them.
    """

    def __init__(
        self,
        tensors: ModelTensors,
        masters: Masters | None,
        objects: Sequence[Any],
        step: OuterStep,
        every: int,
        averaging: Averaging,
    ) -> None:
        self.tensors = tensors
        self.objects = objects
        self.position = Position()
        self.shares = Shares()
        self.history: list[str] = []
        self.unfrozen: list[int] = []
        self.prefetched: list[int] = []
        self._masters = masters
        self._step = step
        self._every = every
        self._first_averaging = averaging
        self._frozen = {k: p for k, p in enumerate(tensors.parameters) if not p.requires_grad}
        self._build()

    def _build(self) -> None:
        chosen = self.averaged_parameters(self.unfrozen)
        self.rows = ParameterRows(chosen, set(chosen), self._masters, self._first_averaging.members.world.device)
        layout = Layout.of_rows(self.rows, self.tensors.model)
        # The averaging determines the block sizes. Always use the initial averaging, so that all sites' blocks agree.
        self.outer = OuterSteps(self._step, self._every, self.rows.gather(), self._first_averaging, layout)

    @property
    def run(self) -> str:
        """The identity of the run: the digest of its first quorum. Empty until that quorum has happened."""
        return run_of(self.history)

    @property
    def quorums(self) -> int:
        """The number of quorums that this state includes."""
        return first_number(self.history) + len(self.history)

    # The model

    def averaged_parameters(self, unfrozen: Sequence[int]) -> list[nn.Parameter]:
        """Return the parameters that were trainable at the start, and those whose indices are in `unfrozen`."""
        return [p for k, p in enumerate(self.tensors.parameters) if k not in self._frozen or k in unfrozen]

    def stacks(self) -> list[Tensor]:
        """Return the parameters that sites average, as flat rows. Call `write_back` after changing the rows."""
        self.tensors.require_same()
        return self.rows.gather()

    def buffers(self) -> list[Tensor]:
        """Return views of this rank's part of the saved buffers. The other buffers are part of `extra_states`."""
        return list(self._buffer_views(saved=True).values())

    def _buffer_views(self, *, saved: bool) -> dict[str, Tensor]:
        return {name: writable(real_values(x)) for name, x in self.tensors.named_buffers(saved=saved).items()}

    def has_slow_weights(self) -> bool:
        """Return whether the parameters equal the slow weights, rounded to the parameters' dtype."""
        self.outer.wait_for_device()
        return all(torch.equal(x, slow.to(x)) for x, slow in zip(self.stacks(), self.outer.slow, strict=True))

    def write_back(self) -> None:
        """Copy the flat parameter rows back to the model's parameters."""
        self.rows.scatter()
        self.tensors.reshard()

    @torch.no_grad()
    def put(self, values: Sequence[Tensor]) -> None:
        """Overwrite the flat parameter rows and the buffers with `values`."""
        for tensor, value in zip([*self.rows.stacks, *self.buffers()], values, strict=True):
            tensor.copy_(value)
        self.write_back()

    def values_of(self, index: int) -> Tensor:
        """Return a view of the master copy of parameter number `index`, or of the parameter if there is no copy."""
        parameter = self.tensors.parameters[index]
        master = None if self._masters is None else self._masters(parameter)
        return real_values(parameter if master is None else master)

    def extra_states(self) -> dict[str, Any]:
        """Return the result of each module's ``get_extra_state``, omitting results that cannot be serialized.

        Buffers that the model does not save are included by name, because they vary between versions of a library.
        """
        states: dict[str, Any] = self._buffer_views(saved=False)
        for name, module in self._with_extra_state().items():
            state = module.get_extra_state()
            with suppress(TypeError):
                encoding.encode(state)
                states[name] = state
        return states

    def load_extra_states(self, states: dict[str, Any]) -> None:
        """Restore the modules' extra state from the result of `extra_states`."""
        for name, module in self._with_extra_state().items():
            if name in states:
                module.set_extra_state(states[name])
        for name, buffer in self._buffer_views(saved=False).items():
            if isinstance(states.get(name), Tensor) and states[name].shape == buffer.shape:
                buffer.copy_(states[name])

    def _with_extra_state(self) -> dict[str, nn.Module]:
        assert self.tensors.model is not None
        modules = self.tensors.model.named_modules()
        return {name: one for name, one in modules if type(one).get_extra_state is not nn.Module.get_extra_state}

    def trained_since_start(self) -> list[int]:
        """Return the indices of the initially frozen parameters that are now trained, including newly unfrozen ones."""
        return [k for k, parameter in self._frozen.items() if parameter.requires_grad or k in self.unfrozen]

    def unfreeze(self, indices: Sequence[int]) -> None:
        """Include the parameters at `indices` in outer steps. Their slow weights start at their current values."""
        if list(indices) != self.unfrozen:
            earlier = self.outer
            self.unfrozen = list(indices)
            self._build()
            self.outer.averaging = earlier.averaging
            self.outer.inherit(earlier)

    def still_frozen(self) -> list[nn.Parameter]:
        """Return the parameters that no site has trained."""
        trained = self.trained_since_start()
        return [parameter for k, parameter in self._frozen.items() if k not in trained]

    def frozen_tensors(self, indices: Iterable[int] | None = None) -> list[Tensor]:
        """Return writable views of the tensors of the initially frozen parameters, or only of those at `indices`."""
        tensors = plain_tensors(self._frozen.values())
        return tensors if indices is None else [tensors[index] for index in indices]

    def frozen_fingerprints(self) -> list[str]:
        """Return a fingerprint of each of `frozen_tensors`, or an empty string for those that are now averaged."""
        return [
            "" if k in self.unfrozen else digest(tensor).hex()
            for k, parameter in self._frozen.items()
            for tensor in plain_tensors([parameter])
        ]

    # The user's objects

    def advance_schedulers(self, steps: int) -> None:
        """Step the learning-rate schedulers, so that they catch up with a faster site."""
        now = self.position.step
        for one in self.objects:
            if not isinstance(one, PeriodicScheduler):
                _step_scheduler(one, steps)
            elif one.period:
                _step_scheduler(one.scheduler, (now + steps) // one.period - now // one.period)

    def reset_optimizers(self) -> None:
        """Clear the state of all optimizers, because NaN, Inf or an explosion also corrupts their momentum."""
        for one in self.objects:
            if isinstance(one, Optimizer):
                one.state.clear()

    # Saving and loading

    def books(self) -> dict[str, Any]:
        """Return the run's bookkeeping: batch assignments, progress, log, and the indices of unfrozen parameters."""
        return {
            "shares": asdict(self.shares),
            "position": list(astuple(self.position)),
            "history": self.history,
            "unfrozen": self.unfrozen,
        }

    def load_books(self, saved: dict[str, Any]) -> None:
        """Restore the run's bookkeeping from the result of `books`."""
        data = self.position.data
        self.position = Position(*saved["position"])
        self.position.data = self.position.data or data
        if len(saved["position"]) < len(fields(Position)):  # older checkpoints have one batch per step
            self.position.used_batches = self.position.local_steps
        self.shares = Shares(**deepcopy(saved["shares"]))
        self.history = list(saved["history"])

    def saved(self) -> dict[str, Any]:
        """Return the whole state except the frozen parameters. The tensors are not copied."""
        return self.books() | {
            "model": [*self.stacks(), *self.buffers()],
            "extra": self.extra_states(),
            "outer": self.outer.state_dict(copy=False),
            "state": [one.state_dict() for one in self.objects],
        }

    def load(self, saved: dict[str, Any]) -> None:
        """Restore the training state from the result of `saved`."""
        self.unfreeze(saved.get("unfrozen", []))
        self.put(self._without_unsaved_buffers(saved["model"]))
        self.load_extra_states(saved.get("extra", {}))
        self.outer.load_state_dict(saved["outer"])
        self.load_objects(saved["state"])
        self.load_books(saved)

    def _without_unsaved_buffers(self, values: Sequence[Tensor]) -> Sequence[Tensor]:
        """Load and remove the unsaved buffers, which checkpoints up to topokit 0.2 list among the other buffers."""
        stacks = len(self.rows.stacks)
        if len(values) == stacks + len(self.buffers()):
            return values
        for buffer, value in zip(self.tensors.buffers(), values[stacks:], strict=True):
            writable(real_values(buffer)).copy_(value)
        return [*values[:stacks], *self.buffers()]

    def load_objects(self, states: Sequence[Any]) -> None:
        """Load the states of the user's objects."""
        for one, state in zip(self.objects, states, strict=True):
            one.load_state_dict(state)
        self.advance_schedulers(0)

    def saved_frozen(self, *, whole: bool) -> list[Tensor | str]:
        """Return the checkpoint's entry for each of `frozen_tensors`.

        The entry is the tensor itself if `whole` is set, or if it now requires gradients, and otherwise its
        fingerprint. It is an empty string for a tensor that is already saved with the averaged parameters.
        """
        saved: list[Tensor | str] = []
        for k, parameter in self._frozen.items():
            for tensor in plain_tensors([parameter]):
                if k in self.unfrozen:  # already saved with the flat parameter rows
                    saved.append("")
                else:
                    saved.append(tensor if whole or parameter.requires_grad else digest(tensor).hex())
        return saved

    @torch.no_grad()
    def load_frozen(self, saved: Sequence[Tensor | str]) -> None:
        """Load the result of `saved_frozen`. Raise `InputError` if a saved fingerprint does not match the model."""
        saved = [value for value in saved if isinstance(value, str) or value.numel()]  # 0.1 also saved empty tensors
        pairs = list(zip(self.frozen_tensors(), saved, strict=True))
        if any(isinstance(value, str) and value not in ("", digest(tensor).hex()) for tensor, value in pairs):
            raise InputError(
                "the checkpoint was saved without its frozen parameters, and this model's frozen parameters differ; "
                "first load the pretrained weights that the run began with"
            )
        # Checkpoints up to topokit 0.2 have no description, which would show another quantized base model.
        codes = {p.data_ptr() for p in self._frozen.values() if getattr(p, "quant_state", None) is not None}
        whole = [(x, value) for x, value in pairs if isinstance(value, Tensor) and codes and x.data_ptr() in codes]
        if any(digest(tensor) != digest(value) for tensor, value in whole):
            raise InputError(
                "the checkpoint has other quantized weights than this model, and not their scales; first load the "
                "pretrained weights that the run began with"
            )
        for tensor, value in pairs:
            if isinstance(value, Tensor):
                tensor.copy_(value)
