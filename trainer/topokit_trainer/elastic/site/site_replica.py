"""A site's `Replica`, with the parts of the model that only sites download or save: buffers and frozen parameters."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from contextlib import suppress
from typing import Any

import torch
from torch import Tensor, nn

from topokit.errors import InputError
from topokit_trainer.common.averaging.interface import Averaging
from topokit_trainer.common.averaging.trees import TreeMean
from topokit_trainer.common.outer import OuterSteps
from topokit_trainer.common.parameters.rows import real_values, writable_view
from topokit_trainer.common.parameters.state_dicts import modules_with_extra_state
from topokit_trainer.elastic.transfers import encoding
from topokit_trainer.mixer.description import fingerprint_of_all, quantized_parameters
from topokit_trainer.mixer.fingerprints import digest, plain_tensors
from topokit_trainer.mixer.master_weights import MasterWeights
from topokit_trainer.mixer.model_tensors import ModelTensors
from topokit_trainer.mixer.replica import Replica
from topokit_trainer.mixer.settings import Settings


class SiteReplica(Replica):
    """A replica that always takes outer steps, even if its site is alone.

    Parameters
    ----------
    averaging : Averaging
        The averaging of a site that is alone. It determines the sizes of the blocks, so all sites' blocks agree.

    Attributes
    ----------
    initial_buffers : dict
        The fingerprint that each unsaved buffer had before this site got the run's state.
    """

    outer: OuterSteps

    def __init__(
        self, tensors: ModelTensors, master_weights: MasterWeights | None, settings: Settings, averaging: Averaging
    ) -> None:
        super().__init__(tensors, master_weights, settings)
        self._averaging = averaging
        self.initial_buffers: dict[str, str] = {}
        self.start_outer_steps(averaging, self.rows.gather())

    def unfreeze(self, indices: Iterable[int]) -> bool:
        """Include the parameters at `indices` in outer steps. Their slow weights start at their current values."""
        changed = super().unfreeze(indices)
        if changed:
            self.start_outer_steps(self._averaging, self.rows.gather())
        return changed

    def change_settings(self, settings: Settings) -> None:
        """Begin the outer steps anew, if `settings` differ from the present ones. Both must use trees."""
        if settings != self.settings:
            assert isinstance(self._averaging, TreeMean)
            self._averaging = TreeMean(self._averaging.members, self._averaging.trees, settings.compressor)
            self.restart_outer_steps(settings, self._averaging)

    # Values

    def values(self) -> list[Tensor]:
        """Return the rows and the saved buffers, which `put` overwrites. The tensors are not copied."""
        return [*self.stacks(), *self.buffers()]

    @torch.no_grad()
    def put(self, values: Sequence[Tensor]) -> None:
        """Overwrite the flat parameter rows and the buffers with `values`."""
        for tensor, value in zip([*self.rows.stacks, *self.buffers()], values, strict=True):
            tensor.copy_(value)
        self.write_back()

    def buffers(self) -> list[Tensor]:
        """Return views of this rank's part of the saved buffers. The other buffers are part of `extra_states`."""
        return list(self._buffer_views(saved=True).values())

    def _buffer_views(self, *, saved: bool) -> dict[str, Tensor]:
        return {name: writable_view(real_values(x)) for name, x in self.tensors.named_buffers(saved=saved).items()}

    def has_slow_weights(self) -> bool:
        """Return whether the parameters equal the slow weights, rounded to the parameters' dtype."""
        self.outer.wait_for_device()
        return all(torch.equal(x, slow.to(x)) for x, slow in zip(self.stacks(), self.outer.slow, strict=True))

    def note_initial_buffers(self) -> None:
        """Take the present values of the unsaved buffers for this site's own, and not for a part of the run's state."""
        self.unsaved = self.tensors.watch_unsaved_buffers()
        self.initial_buffers = {name: fingerprint_of_all([x]) for name, x in self._buffer_views(saved=False).items()}

    def extra_states_for_joiners(self) -> dict[str, Any]:
        """Return `extra_states` and the frozen parameters that change. A later download would not fit the state."""
        return self.extra_states() | self.untrained.values(sorted(self._changed_frozen()))

    def _changed_frozen(self) -> set[str]:
        return {name for name in self.untrained.changed() if not self.untrained.is_buffer(name)}

    def extra_states(self) -> dict[str, Any]:
        """Return the result of each module's ``get_extra_state``, omitting results that cannot be serialized.

        The changes of the buffers that the model does not save are included. Each site keeps its own constant ones.
        """
        states: dict[str, Any] = {"unsaved buffers": self.unsaved.state_dict()}
        for name, module in self._with_extra_state().items():
            state = module.get_extra_state()
            with suppress(TypeError):
                encoding.encode(state)
                states[name] = state
        return states

    def load_extra_states(self, states: dict[str, Any]) -> None:
        """Restore the modules' extra state from the result of `extra_states` or `extra_states_for_joiners`."""
        self.untrained.write({name: state for name, state in states.items() if isinstance(state, Tensor)})
        for name, module in self._with_extra_state().items():
            if name in states:
                module.set_extra_state(states[name])
        self.unsaved.load_state_dict(states["unsaved buffers"])

    def _with_extra_state(self) -> dict[str, nn.Module]:
        assert self.tensors.model is not None
        return modules_with_extra_state(self.tensors.model)

    # Frozen parameters

    def frozen_tensors(self, indices: Iterable[int] | None = None) -> list[Tensor]:
        """Return writable views of the tensors of the initially frozen parameters, or only of those at `indices`."""
        tensors = plain_tensors(self.frozen.values())
        return tensors if indices is None else [tensors[index] for index in indices]

    def frozen_fingerprints(self) -> list[str]:
        """Return a fingerprint of each of `frozen_tensors`, or "" if it is averaged, is quantized or has changed."""
        left_out = {*quantized_parameters(self.tensors), *self.untrained.parameters(self._changed_frozen())}
        return [
            "" if k in self.unfrozen or parameter in left_out else digest(tensor).hex()
            for k, parameter in self.frozen.items()
            for tensor in plain_tensors([parameter])
        ]

    def saved_frozen(self, *, whole: bool) -> list[Tensor | str]:
        """Return the checkpoint's entry for each of `frozen_tensors`.

        The entry is the tensor itself if `whole` is set, or if it has changed or is now trained, and otherwise
        its fingerprint. It is an empty string for a tensor that is already saved with the averaged parameters.
        A quantized tensor has no fingerprint here, because the description has one that allows for rounding.
        """
        quantized = quantized_parameters(self.tensors)
        saved: list[Tensor | str] = []
        trained = set(self.trained_since_start())
        changed = set(self.untrained.parameters(self.untrained.changed()))
        for k, parameter in self.frozen.items():
            for tensor in plain_tensors([parameter]):
                if k in self.unfrozen or (parameter in quantized and not whole):
                    saved.append("")
                else:
                    is_needed = whole or k in trained or parameter in changed
                    saved.append(tensor if is_needed else digest(tensor).hex())
        return saved

    @torch.no_grad()
    def load_frozen(self, saved: Sequence[Tensor | str]) -> None:
        """Load the result of `saved_frozen`. Raise `InputError` if a saved fingerprint does not match the model."""
        pairs = list(zip(self.frozen_tensors(), saved, strict=True))
        if any(isinstance(value, str) and value not in ("", digest(tensor).hex()) for tensor, value in pairs):
            raise InputError(
                "the checkpoint was saved without its frozen parameters, and this model's frozen parameters differ; "
                "first load the pretrained weights that the run began with"
            )
        for tensor, value in pairs:
            if isinstance(value, Tensor):
                tensor.copy_(value)
