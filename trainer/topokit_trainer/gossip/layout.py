"""Where the tensors of a model lie in its stacks, which of them are matrices, and fragments of whole tensors."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from itertools import accumulate, pairwise
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor, nn

from topokit.errors import InputError
from topokit_trainer.gossip.parameters import ParameterRows
from topokit_trainer.local.muon import embeddings_of
from topokit_trainer.local.stacks import NodeStacks


@dataclass(frozen=True, eq=False)
class Entry:
    """A parameter, and the columns that hold it or its shard, with the shape and the strides of `local`."""

    parameter: Any
    stack: int
    columns: slice
    local: Tensor
    is_embedding: bool

    @property
    def is_matrix(self) -> bool:
        """Whether it is a matrix other than an embedding; a convolution is one with a row for each output channel."""
        shape = self.parameter.shape
        return not self.is_embedding and len(shape) > 1 and min(shape[0], shape[1:].numel()) > 1

    def transform_(self, stacks: Sequence[Tensor], function: Callable[[Tensor], Tensor]) -> None:
        """Apply a function of whole tensors, shape (rows, *parameter's shape), to its columns."""
        flat, like = stacks[self.stack][:, self.columns], self.parameter
        rows = flat.as_strided((len(flat), *self.local.shape), (flat.stride(0), *self.local.stride()))
        if not hasattr(like, "placements"):
            rows.copy_(function(rows))
            return
        from torch.distributed.tensor import DTensor  # takes a second to load

        mesh = like.device_mesh
        shard = DTensor.from_local(rows[0], mesh, like.placements, shape=like.shape, stride=like.stride())
        whole = function(shard.full_tensor().unsqueeze(0))[0].contiguous()
        rows[0] = DTensor.from_local(whole, mesh).redistribute(mesh, like.placements).to_local()


@dataclass(frozen=True)
class Layout:
    """The parameters in some stacks, in the order of stacks and columns."""

    entries: Sequence[Entry]

    @classmethod
    def of_rows(cls, rows: ParameterRows, model: nn.Module | None) -> Layout:
        """Return that of a mixer; without the model, embeddings count as matrices."""
        embeddings = set() if model is None else embeddings_of(model)
        return cls([Entry(s.parameter, s.stack, s.columns, s.place, s.parameter in embeddings) for s in rows.slots])

    @classmethod
    def of_stacks(cls, stacks: NodeStacks) -> Layout:
        """Return that of the trainer."""
        embeddings, entries = embeddings_of(stacks.template), []
        for slot in stacks.slots:
            parameter, local = stacks.template.get_parameter(slot.name), torch.empty(slot.shape, device="meta")
            entries.append(Entry(parameter, slot.stack, slot.columns, local, parameter in embeddings))
        return cls(entries)

    def fragments(self, count: int) -> list[Fragment]:
        """Cut the model between tensors into fragments of similar size.

        The sizes are those of whole tensors, so that ranks with different shards cut alike.
        """
        tensors = len(self.entries)
        if count > tensors:
            raise InputError(
                f"fragments of isotropic outer steps are whole tensors, and the model has {tensors}; take at most "
                f"{tensors} fragments, not {count}"
            )
        before, cuts = np.cumsum([0, *(entry.parameter.numel() for entry in self.entries)]), [0]
        for k in range(1, count):
            nearest = int(np.abs(before - before[-1] * k / count).argmin())
            cuts.append(min(max(nearest, cuts[-1] + 1), tensors - count + k))
        return [self._fragment(self.entries[first:last]) for first, last in pairwise([*cuts, tensors])]

    def _fragment(self, entries: Sequence[Entry]) -> Fragment:
        columns, shifted = [], []
        for stack in range(self.entries[-1].stack + 1):
            own = [entry for entry in entries if entry.stack == stack]
            start, stop = (own[0].columns.start, own[-1].columns.stop) if own else (0, 0)
            columns.append(slice(start, stop))
            shifted += [replace(e, columns=slice(e.columns.start - start, e.columns.stop - start)) for e in own]
        return Fragment(columns, Layout(shifted))


class Fragment(NamedTuple):
    """A part of a model: its columns in each stack, and the layout within them."""

    columns: list[slice]
    layout: Layout

    def of(self, stacks: Sequence[Tensor]) -> list[Tensor]:
        """Return its views of stacks, of which there may be none."""
        return [stack[:, columns] for stack, columns in zip(stacks, self.columns, strict=False)]


def equal_fragments(stacks: Sequence[Tensor], count: int, layout: Layout) -> list[Fragment]:
    """Cut a model into equal fragments, also within tensors; the layout holds only for a single one."""
    edges, found = [0, *accumulate(stack.shape[1] for stack in stacks)], []
    for first, last in pairwise(edges[-1] * k // count for k in range(count + 1)):
        columns = [slice(max(first - start, 0), max(last - start, 0)) for start in edges[:-1]]
        found.append(Fragment(columns, layout))
    return found
