"""The model's side of a mixer: the rows that are mixed, and the state that is kept for them between rounds."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from functools import cached_property
from typing import Any

from torch import Tensor, nn

from topokit_trainer.common.averaging.interface import Averaging
from topokit_trainer.common.mixing.rounding import Rounding, roundings_of
from topokit_trainer.common.outer import OuterSteps
from topokit_trainer.common.parameters.layout import Layout
from topokit_trainer.common.parameters.rows import ParameterRows, mixing_device, real_values
from topokit_trainer.common.parameters.state_dicts import full_state_dict
from topokit_trainer.mixer.checks.training import Training
from topokit_trainer.mixer.loaded_weights import LoadedWeights
from topokit_trainer.mixer.master_weights import MasterWeights, masters_of
from topokit_trainer.mixer.model_tensors import ModelTensors
from topokit_trainer.mixer.settings import Settings
from topokit_trainer.mixer.untrained_state import UntrainedState, refuse_unfrozen_average


class Replica:
    """One rank's copy of the model. A replica never communicates, except through the `Averaging` that it is given.

    Attributes
    ----------
    frozen : dict
        The parameters that were frozen at the start, by their index in ``tensors.parameters``.
    unfrozen : list of int
        The indices of those parameters that are now mixed.
    outer : OuterSteps or None
        The slow weights and the outer optimizer's state, after `start_outer_steps`.
    loaded : LoadedWeights or None
        The weights that were loaded since the last step, after `watch_loads`.
    training : Training
        The optimizers that step, and what they train.
    untrained : UntrainedState
        The buffers and the frozen parameters, and which of them change.
    unsaved : UnsavedBuffers
        The changes of the buffers that the model's state dict lacks.
    """

    def __init__(self, tensors: ModelTensors, master_weights: MasterWeights | None, settings: Settings) -> None:
        self.tensors = tensors
        self.settings = settings
        self.device = mixing_device(tensors.device)
        self.frozen = {k: p for k, p in enumerate(tensors.parameters) if not p.requires_grad}
        self.unfrozen: list[int] = []
        self.outer: OuterSteps | None = None
        self.loaded: LoadedWeights | None = None
        self._masters = masters_of(master_weights, tensors.given)
        self.training = Training(tensors, self._masters, keeps_state=settings.needs_state)
        self.untrained = UntrainedState(tensors, self.still_frozen, settings.steps_per_round)
        self.unsaved = tensors.watch_unsaved_buffers()

    # Rows

    @cached_property
    def rows(self) -> ParameterRows:
        """The mixed parameters. The rows are built on first use, so a rank without peers leaves its model alone."""
        mixed = self.mixed_parameters()
        return ParameterRows(mixed, set(mixed), self._masters, self.device)

    @cached_property
    def roundings(self) -> list[Rounding] | None:
        """How each stack of `rows` is rounded for its messages, or None if they are exact."""
        places = [(slot.stack, slot.columns) for slot in self.rows.slots]
        return roundings_of(self.settings.message_dtype, self.rows.stacks, places)

    def mixed_parameters(self, unfrozen: Iterable[int] | None = None) -> list[nn.Parameter]:
        """Return the parameters that are mixed, or that would be mixed with other `unfrozen` indices."""
        left_out = self.frozen.keys() - set(self.unfrozen if unfrozen is None else unfrozen)
        return [parameter for k, parameter in enumerate(self.tensors.parameters) if k not in left_out]

    def stacks(self) -> list[Tensor]:
        """Return the mixed parameters as flat rows. Call `write_back` after changing the rows."""
        self.tensors.require_same()
        return self.rows.gather()

    def write_back(self) -> None:
        """Copy the rows back to the model's parameters."""
        self.rows.scatter()
        self.tensors.reshard()

    def master_of(self, parameter: nn.Parameter) -> Tensor | None:
        """Return the optimizer's master copy of a parameter, or None."""
        return None if self._masters is None else self._masters(parameter)

    def values_of(self, index: int) -> Tensor:
        """Return a view of the master copy of parameter number `index`, or of the parameter if there is no copy."""
        parameter = self.tensors.parameters[index]
        master = self.master_of(parameter)
        return real_values(parameter if master is None else master)

    # Frozen layers

    def trained_since_start(self) -> list[int]:
        """Return `unfrozen`, and the indices of the frozen parameters that require gradients or were stepped."""
        mixed = set(self.unfrozen)
        return [k for k, p in self.frozen.items() if p.requires_grad or k in mixed or p in self.training.stepped]

    def resting(self, *, trains: bool = True) -> list[int]:
        """Return the indices of the mixed parameters that are no longer trained, and equal their slow weights."""
        assert self.outer is not None
        mixed = self.mixed_parameters()
        idle = self.training.idle(mixed) if trains else set(mixed)
        if not idle:
            return []
        unchanged = self.outer.unchanged_parameters(idle, self.rows.gather())
        return [k for k, parameter in enumerate(self.tensors.parameters) if parameter in unchanged]

    def hold_still(self, indices: Iterable[int]) -> None:
        """Keep the next outer step from moving the parameters at `indices`; see `OuterSteps.clear_state_of_frozen`."""
        assert self.outer is not None
        wanted = set(indices)
        self.outer.clear_state_of_frozen({p for k, p in enumerate(self.tensors.parameters) if k in wanted})

    def unfreeze(self, indices: Iterable[int]) -> bool:
        """Set `unfrozen`, and return whether it has changed. If so, call `start_outer_steps` again."""
        unfrozen = [k for k in indices if k in self.frozen]
        if unfrozen == self.unfrozen:
            return False
        self.unfrozen = unfrozen
        vars(self).pop("rows", None)
        vars(self).pop("roundings", None)
        if self.loaded is not None:
            self.watch_loads().take()  # this is not the run's first step
        return True

    def still_frozen(self) -> list[nn.Parameter]:
        """Return the parameters that have never been trained."""
        trained = set(self.trained_since_start())
        return [parameter for k, parameter in self.frozen.items() if k not in trained]

    def model_state_dict(self, *, frozen: bool) -> dict[str, Any]:
        """Return the model's `full_state_dict`. Unless `frozen` is set, the `frozen_names` are left out."""
        assert self.tensors.model is not None
        return full_state_dict(self.tensors.model, without=() if frozen else self.frozen_names())

    def frozen_names(self) -> set[str]:
        """Return the keys in the model's state dict of the parameters that are `still_frozen`, and have not changed."""
        assert self.tensors.model is not None
        frozen = set(self.still_frozen()) - set(self.untrained.parameters(self.untrained.changed()))
        state = self.tensors.model.state_dict(keep_vars=True)
        return {name for name, value in state.items() if isinstance(value, Tensor) and value in frozen}

    # The state between rounds

    def start_outer_steps(self, averaging: Averaging, slow: Sequence[Tensor]) -> OuterSteps:
        """Create `outer` with the slow weights `slow`. Parameters that already had an outer state keep it."""
        assert self.settings.outer is not None
        earlier = self.outer
        layout = Layout.of_rows(self.rows, self.tensors.model)
        self.outer = OuterSteps(self.settings.outer, self.settings.every, slow, averaging, layout)
        self.outer.momentum_floor = self.settings.momentum_floor
        if earlier is not None:
            self.outer.copy_state_from(earlier)
        elif self.settings.outer.method != "average":  # the mean of moving averages is a moving average
            refuse_unfrozen_average(self.tensors.model)
        return self.outer

    def restart_outer_steps(self, settings: Settings, averaging: Averaging) -> None:
        """Change `settings`, and begin the outer steps anew from the present weights. The rounds count on."""
        assert self.outer is not None
        rounds = self.outer.rounds
        self.settings = settings
        self.outer = None
        outer = self.start_outer_steps(averaging, self.rows.gather())
        outer.rounds = rounds

    def watch_loads(self) -> LoadedWeights:
        """Create `loaded`, so that loaded weights are not mistaken for an outer gradient."""
        self.loaded = LoadedWeights(self.rows, self.tensors.model)
        # A script may assign its gradients without a backward pass.
        self.training.call_before_next_step(self.loaded.compare_with_start)
        return self.loaded

    def ignore_loads(self, ignore: bool) -> None:
        """Set whether weights that are loaded into the model are temporary, and must not reset the outer steps."""
        self.training.suspended = ignore
        if self.loaded is not None:
            self.loaded.suspended = ignore

    def wait_for_messages(self) -> None:
        """Wait until the messages of an overlapped outer step have arrived, without applying the step."""
        if self.outer is not None:
            self.outer.wait_for_messages()
