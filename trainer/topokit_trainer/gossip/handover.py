"""What moves with a model in TELEPORTATION, and is not mixed: the optimizer's state, and the state that is not trained.

The state is read from ``optimizer.state``, because ``load_state_dict`` would round it to the parameters' dtype.
"""

from __future__ import annotations

import pickle
from collections.abc import Callable, Sequence
from copy import deepcopy
from functools import cached_property
from math import isclose
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.optim import Optimizer
from torch.optim.lr_scheduler import ExponentialLR, LRScheduler

from topokit.errors import InputError, join_with_and
from topokit_trainer.common.logger import warn
from topokit_trainer.common.parameters.untrained import MAX_LISTED_TENSORS, Kind
from topokit_trainer.common.torch_private import mark_as_stepped
from topokit_trainer.gossip.packing import Header, PackedValue, unpack
from topokit_trainer.mixer.checks.switch import checks_are_on
from topokit_trainer.mixer.checks.training import held_by
from topokit_trainer.mixer.living_objects import living_objects
from topokit_trainer.mixer.master_weights import refuse_schedule_free
from topokit_trainer.mixer.model_tensors import innermost_optimizer
from topokit_trainer.mixer.replica import Replica
from topokit_trainer.mixer.untrained_state import has_nan

# the numbers of a parameter group that training loops change
SCHEDULED_HYPERPARAMETERS = ("lr", "momentum", "weight_decay")


class Label(NamedTuple):
    """The first message of a hand-over: the sender's optimizers, their scheduled learning rates, and the header.

    The rates are None if the sender has left its training loop, and thus no longer follows their schedule.
    """

    optimizers: str
    rates: list[float] | None
    header: Header


class ReceivedState(NamedTuple):
    """The result of `Handover.pack` on rank `sender`, with the tensors as bytes."""

    sender: int
    label: Label
    messages: list[Tensor]


class IdleRates(NamedTuple):
    """A rank's scheduled learning rates in its first step without a model, and whether more such steps followed."""

    rates: list[float]
    has_stepped_since: bool = False


def optimizers_of(given: Optimizer | Sequence[Optimizer] | None) -> list[Optimizer]:
    """Return the mixer's argument ``optimizer`` as a list, without the wrappers of other libraries."""
    if given is None:
        return []
    if not isinstance(given, Sequence):
        given = [given]
    optimizers = [innermost_optimizer(optimizer) for optimizer in given]
    for optimizer in optimizers:
        if not isinstance(optimizer, Optimizer):
            raise InputError(
                f"optimizer= must be a torch.optim.Optimizer, or a list of them; got {type(optimizer).__name__}"
            )
    return optimizers


class Handover:
    """Packs the state that leaves this rank with a model, and installs the state that arrives with another.

    Parameters that the mixer does not synchronize keep their optimizer state on this rank. Schedulers do not move, so
    `fail` stops the run if one has stood still on an idle rank, while the model's learning rate has changed.
    `ExponentialLR` counts no steps, so it may run wherever the model is. Rates that the script sets get a warning.
    """

    def __init__(self, replica: Replica, optimizers: Sequence[Optimizer], fail: Callable[[str], None]) -> None:
        self._replica = replica
        self._optimizers = optimizers
        self._fail = fail
        self._idle: IdleRates | None = None
        self._active_rates: list[float] | None = None  # in this rank's last step with a model
        self._has_warned_of_rates = False
        self._may_hide_masters = True
        refuse_schedule_free(optimizers)
        self._require_parameters()
        for optimizer in optimizers:
            mark_as_stepped(optimizer)  # an inactive rank steps its scheduler before its optimizer has ever stepped

    def _require_parameters(self) -> None:
        held = set(self._optimized_parameters())
        if not held:
            raise InputError(
                "the optimizer has none of the model's parameters, so its state cannot move with the model; if it "
                "updates copies of them, such as float32 master weights, pass the copies as master_weights=..."
            )
        replica = self._replica
        trained = {name: p for name, p in replica.tensors.named_parameters().items() if p.requires_grad}
        missing = [name for name, p in trained.items() if p not in held and replica.master_of(p) not in held]
        if missing:
            warn(
                f"the optimizer does not update {join_with_and(missing, MAX_LISTED_TENSORS)}. If another one does, its "
                "state does not move with the model; pass all of them, as GossipMixer(..., optimizer=[first, second])"
            )

    # The optimizers

    def _optimized_parameters(self) -> list[Tensor]:
        """Return the optimizers' parameters that belong to the model. Groups may be added at any time."""
        own = self._replica.tensors.parameters
        moving = {*own, *map(self._replica.master_of, own)}
        return [parameter for optimizer in self._optimizers for parameter in held_by(optimizer) if parameter in moving]

    def _param_groups(self, parameters: Sequence[Tensor]) -> list[dict[str, Any]]:
        moving = set(parameters)
        groups = [group for optimizer in self._optimizers for group in optimizer.param_groups]
        return [group for group in groups if not moving.isdisjoint(group["params"])]

    def _optimizer_state(self, parameters: Sequence[Tensor]) -> dict[str, Any]:
        """Return the optimizers' state, in the same order on all ranks."""
        return {
            # Some optimizers, such as Prodigy, keep a part of their state among the numbers of their groups.
            "groups": [_numeric_hyperparameters(group) for group in self._param_groups(parameters)],
            "states": [
                {key: optimizer.state[key] for key in _state_keys(optimizer, parameters)}
                for optimizer in self._optimizers
            ],
        }

    def _describe_optimizers(self, parameters: Sequence[Tensor]) -> str:
        names = " and ".join(type(optimizer).__name__ for optimizer in self._optimizers)
        return f"{names} with groups of {[len(group['params']) for group in self._param_groups(parameters)]} parameters"

    def _scheduled_rates(self, parameters: Sequence[Tensor]) -> list[float]:
        """Return the learning rates of the groups that have a scheduler."""
        return [float(group["lr"]) for group in self._param_groups(parameters) if "initial_lr" in group]

    def count_step(self, *, is_active: bool) -> None:
        """Keep track of the learning rates with which this rank became idle."""
        if is_active:
            self._idle = None
            self._active_rates = self._scheduled_rates(self._optimized_parameters())
        elif self._idle is None:
            self._idle = IdleRates(self._scheduled_rates(self._optimized_parameters()))
        else:
            self._idle = self._idle._replace(has_stepped_since=True)

    def clear(self) -> None:
        """Delete the optimizers' state of the model's parameters."""
        parameters = self._optimized_parameters()
        for optimizer in self._optimizers:
            for key in _state_keys(optimizer, parameters):
                del optimizer.state[key]

    # Leaving

    def pack(self, round_number: int, *, in_loop: bool) -> tuple[bytes, list[Tensor]]:
        """Return the pickled `Label`, and the tensors to send after it."""
        parameters = self._optimized_parameters()
        self._refuse_hidden_master_weights()
        packed = PackedValue(
            self._optimizer_state(parameters) | {"untrained": self._untrained_state(round_number)}, parameters
        )
        optimizers = self._describe_optimizers(parameters)
        rates = self._scheduled_rates(parameters) if in_loop else None
        label = Label(optimizers, rates, packed.header)
        return pickle.dumps(label), packed.messages()

    def _untrained_state(self, round_number: int) -> dict[str, Tensor]:
        """Return the running statistics, and the other buffers and frozen parameters that have ever changed."""
        untrained = self._replica.untrained
        changed = untrained.changed()
        self._record_changed_state(changed, round_number)
        return untrained.values([*untrained.names(Kind.STATISTIC), *sorted(changed)])

    def _record_changed_state(self, names: set[str], round_number: int) -> None:
        untrained = self._replica.untrained
        if new := names - untrained.known_to_change():
            untrained.record(untrained.fingerprints(new), round_number)
        followed = [name for name in names if untrained.kind(name) is Kind.FOLLOWED]
        untrained.note_copied(untrained.values(followed), tell=False)

    def _refuse_hidden_master_weights(self) -> None:
        """Stop the run if the optimizer's state has float32 copies of the parameters, which would undo the mixing."""
        if not self._may_hide_masters:
            return
        parameter = max(self._replica.mixed_parameters(), key=Tensor.numel)
        state = [x for optimizer in self._optimizers for x in optimizer.state.get(parameter, {}).values()]
        self._may_hide_masters = not state
        wider = [x for x in state if isinstance(x, Tensor) and x.element_size() > parameter.element_size()]
        has_copy = any(torch.equal(x.to(parameter), parameter) and x.any() for x in wider)
        if has_copy and self._replica.master_of(parameter) is None:
            self._replica.training.mistake = (
                "the optimizer's state has its own copies of the parameters, so each step undoes the last round; pass "
                "a function that returns a parameter's copy as master_weights=..."
            )

    # Arriving

    def install(self, arrival: ReceivedState, round_number: int, *, in_loop: bool) -> None:
        """Replace this rank's state by the one that has arrived.

        The `SCHEDULED_HYPERPARAMETERS` are replaced only if both ranks are still in their training loops (`in_loop`).
        """
        sender, label, messages = arrival
        parameters = self._optimized_parameters()
        if label.optimizers != self._describe_optimizers(parameters):
            raise InputError(
                f"rank {sender} has the optimizer {label.optimizers}, and this rank has "
                f"{self._describe_optimizers(parameters)}; all ranks need the same optimizer, and must add parameter "
                "groups in the same step, active or not"
            )
        groups = self._param_groups(parameters)
        own_hyperparameters = []
        if in_loop and label.rates is not None:
            self._require_running_scheduler(label.rates, self._scheduled_rates(parameters), sender)
        else:
            own_hyperparameters = [
                (group, key, deepcopy(group[key]))
                for group in groups
                for key in SCHEDULED_HYPERPARAMETERS
                if key in group
            ]
        # Captured CUDA graphs and master_weights= refer to the tensors of this rank's state.
        reused = PackedValue(self._optimizer_state(parameters), parameters).tensors
        state = unpack(label.header, messages, parameters, reused)
        self.clear()
        for optimizer, entries in zip(self._optimizers, state["states"], strict=True):
            optimizer.state.update(entries)
        for group, numbers in zip(groups, state["groups"], strict=True):
            group.update(numbers)
        for group, key, own in own_hyperparameters:
            if isinstance(group[key], Tensor):
                group[key].copy_(own)
            else:
                group[key] = own
        self._install_untrained(state["untrained"], sender, round_number)

    def _require_running_scheduler(self, theirs: list[float], own: list[float], sender: int) -> None:
        # Unequal rates alone are no mistake: a scheduler lags a little where a gradient scaler has skipped a step.
        has_stood_still = self._idle == IdleRates(own, has_stepped_since=True)
        agree = len(theirs) == len(own) and all(isclose(*pair, rel_tol=1e-6) for pair in zip(theirs, own, strict=True))
        if agree or not has_stood_still or not checks_are_on():
            return
        finding = (
            f"the scheduled learning rates are {theirs} on rank {sender}, but have stayed at {own} on the idle rank "
            "that takes over its model"
        )
        has_missed_model = self._active_rates not in (None, own)  # the rates changed after the model had left
        if has_missed_model or self._scheduler_classes - {ExponentialLR}:
            self._fail(
                f"{finding}, so they may end far from their schedule; call scheduler.step() and set learning rates on "
                "all ranks after the same steps, outside of `if mixer.active:`"
            )
        elif not self._scheduler_classes and not self._has_warned_of_rates:
            self._has_warned_of_rates = True
            warn(
                f"{finding}. If they depend on the number of a rank's own steps, they will end far from their "
                "schedule; set them on all ranks, outside of `if mixer.active:`"
            )

    @cached_property
    def _scheduler_classes(self) -> set[type]:
        """The classes of the optimizers' schedulers."""
        return {
            type(scheduler)
            for scheduler in living_objects(LRScheduler, self._optimizers)
            if innermost_optimizer(vars(scheduler).get("optimizer")) in self._optimizers
        }

    def _install_untrained(self, values: dict[str, Tensor], sender: int, round_number: int) -> None:
        untrained = self._replica.untrained
        written = {}
        if not has_nan(values.values()):
            written = untrained.write(values)
        self._record_changed_state(
            {name for name in written if untrained.kind(name) is not Kind.STATISTIC}, round_number
        )
        if not_written := [name for name in values if name not in written]:
            warn(
                f"the model of rank {sender} moves without {join_with_and(not_written, MAX_LISTED_TENSORS)}, because "
                "this state has NaN values, or another shape than on the next rank; that rank continues with its own"
            )


def _numeric_hyperparameters(group: dict[str, Any]) -> dict[str, Any]:
    """Return the numbers of a parameter group. Flags such as ``fused`` may depend on a rank's device."""
    return {key: x for key, x in group.items() if isinstance(x, int | float | Tensor) and not isinstance(x, bool)}


def _state_keys(optimizer: Optimizer, parameters: Sequence[Tensor]) -> list[Any]:
    """Return the keys of the optimizer's state that are among `parameters`, or belong to no parameter."""
    general = [key for key in optimizer.state if not isinstance(key, Tensor)]
    return [parameter for parameter in parameters if parameter in optimizer.state] + general
