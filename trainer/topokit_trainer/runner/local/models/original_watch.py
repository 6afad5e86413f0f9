"""Refuse changes to the model that the user's function has returned, because the nodes train copies of it."""

from __future__ import annotations

from torch import Tensor

from topokit.errors import InputError
from topokit_trainer.common.torch_private import gradient_hooks, storage_key, version_of
from topokit_trainer.runner.local.models.attributes import DELETED, Attributes, Change, is_same_value
from topokit_trainer.runner.local.models.stacks import NodeStacks

# A variable that on_step sets would reach only rank 0, and be stale in the first step of a resumed run.
ADVICE = (
    "count the steps in forward, as in `self.steps += self.training`, and compute the value from that count, as in "
    "F.dropout(x, 0.5 if self.steps < 100 else 0.0, self.training); keep records, such as a history, outside the model"
)


class OriginalWatch:
    """Notices if a callback changes the template of `stacks`: an attribute, a mode, a hook, a layer or a tensor."""

    def __init__(self, stacks: NodeStacks) -> None:
        self._stacks = stacks
        self._begin()

    def _begin(self) -> None:
        template = self._stacks.template
        node = self._stacks.module(0)
        self._attributes = Attributes(template, node)
        self._layers = {layer: layer.training for layer in template.modules()}
        # A change of a tensor that the nodes share with the template does reach them.
        shared = {storage_key(x) for x in (*node.parameters(), *node.buffers()) if _has_storage(x)}
        named = [*template.named_parameters(prefix="model"), *template.named_buffers(prefix="model")]
        self._tensors = {name: x for name, x in named if _has_storage(x) and storage_key(x) not in shared}
        self._marks = self._marks_of_tensors()

    def _marks_of_tensors(self) -> list[tuple[int, bool, int]]:
        return [(version_of(x), x.requires_grad, len(gradient_hooks(x))) for x in self._tensors.values()]

    def end_evaluation(self) -> None:
        """Undo ``eval()`` or ``train()`` on the whole template, with which a callback of an evaluation may use it."""
        template = self._stacks.template
        if all(layer.training == template.training for layer in self._layers):
            for layer, is_training in self._layers.items():
                if layer.training != is_training:
                    layer.training = is_training

    def require_unchanged(self) -> None:
        """Raise `InputError` if the template has a change that the nodes lack."""
        changes = self._attributes.changes()
        names = [change.name for change in changes if not self._has_reached_nodes(change)]
        if (marks := self._marks_of_tensors()) != self._marks:
            names += [name for name, now, old in zip(self._tensors, marks, self._marks, strict=True) if now != old]
        if self._attributes.has_other_layers():
            names.append("the hooks, layers or tensors of the model")
        if names:
            raise InputError(
                f"a callback has changed {names[0]}, but the nodes train copies of that model, which it cannot reach; "
                f"{ADVICE}"
            )
        if changes:
            self._begin()

    def _has_reached_nodes(self, change: Change) -> bool:
        """Return whether all nodes have this value. They may, if the user's function has created each of them."""
        for row in range(max(self._stacks.rows, 1)):
            container = self._stacks.attributes(row).containers.get(change.path)
            if not (isinstance(container, dict) and is_same_value(container.get(change.key, DELETED), change.value)):
                return False
        return True


def _has_storage(tensor: Tensor) -> bool:
    return not (tensor.is_sparse or tensor.is_sparse_csr or tensor.is_inference())
