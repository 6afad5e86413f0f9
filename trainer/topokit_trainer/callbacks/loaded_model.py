"""Find out which tensors of a model a trainer has not loaded from a checkpoint.

A checkpoint's model can be incomplete. For example, peft saves only the adapter, even if other layers are trained too.
A weight that was not loaded differs from the saved one, but that does not show that the user has replaced the model.
"""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass
from typing import NamedTuple

from torch import Tensor, nn
from torch.nn.parameter import is_lazy

from topokit.errors import join_with_and
from topokit_trainer.common.parameters.untrained import MAX_LISTED_TENSORS
from topokit_trainer.common.ranks.raw_bytes import fingerprints
from topokit_trainer.common.torch_private import persistent_buffers, version_of
from topokit_trainer.mixer.fingerprints import plain_tensors


@dataclass(frozen=True)
class LoadedModel:
    """What a trainer has loaded from a checkpoint.

    Attributes
    ----------
    missing : collection of str
        The names of the parameters and saved buffers that the checkpoint's model has not restored.
    may_be_partial : bool
        Whether the trainer may have saved or loaded only a part of the model. Otherwise the user has removed the rest.
    prompt : str or None
        For a prompt encoder, the hash of the file that peft saves in its place.
    """

    missing: Collection[str] = ()
    may_be_partial: bool = True
    prompt: str | None = None

    def describe_loss(self, model: nn.Module) -> str:
        """Return a sentence that names the trained parameters among the missing ones, or "" if there are none."""
        lost = [name for name, x in model.named_parameters() if x.requires_grad and name in self.missing]
        if not lost:
            return ""
        return f"The checkpoint's model does not restore {list_tensors(lost)}, whose training is lost"


WHOLE_MODEL = LoadedModel()


class _Mark(NamedTuple):
    """What changes when a tensor is written. The version also changes if the values are the same as before."""

    identity: int
    version: int
    values: list[bytes]  # a write through ``.data`` changes only these


class WriteWatcher:
    """Finds the parameters and saved buffers that nothing has written since it was created.

    Examples
    --------
    >>> model = nn.Linear(2, 2)
    >>> watcher = WriteWatcher(model)
    >>> _ = model.load_state_dict({"weight": model.weight.clone()}, strict=False)
    >>> list(watcher.unwritten())
    ['bias']
    """

    def __init__(self, model: nn.Module) -> None:
        self._model = model
        self._marks = {name: _mark(tensor) for name, tensor in _saved_tensors(model).items()}

    def unwritten(self) -> dict[str, Tensor]:
        """Return those tensors, by name."""
        return {name: x for name, x in _saved_tensors(self._model).items() if _mark(x) == self._marks.get(name)}


def list_tensors(names: Collection[str]) -> str:
    """List the first few names of tensors, for a message."""
    return join_with_and(names, MAX_LISTED_TENSORS)


def _saved_tensors(model: nn.Module) -> dict[str, Tensor]:
    persistent = {buffer for module in model.modules() for buffer in persistent_buffers(module)}
    buffers = {name: buffer for name, buffer in model.named_buffers() if buffer in persistent}
    tensors = dict(model.named_parameters()) | buffers
    return {name: x for name, x in tensors.items() if not is_lazy(x) and not x.is_inference()}


def _mark(tensor: Tensor) -> _Mark:
    values = fingerprints(plain_tensors([tensor])) if tensor.requires_grad else []  # a frozen base can be large
    return _Mark(id(tensor), version_of(tensor), values)
