"""Describe where a model's tensors are in the flat parameter stacks, and split the stacks into fragments and blocks.

Splits depend only on the sizes of the unsharded tensors. Ranks with different shards therefore have the same number of
fragments and blocks, and assign each weight matrix to the same fragment and block.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from itertools import accumulate, pairwise
from math import ceil
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from topokit.errors import InputError
from topokit.matrix import IntArray
from topokit.network.tree_cost import reduce_pieces_for_trees
from topokit_trainer.common.compression.codec import Piece
from topokit_trainer.common.compression.four_bits.tile_layout import MatrixShape, matrices_within
from topokit_trainer.common.parameters.rows import ParameterRows

BLOCK_VALUES = 1 << 20  # the number of values in a block, which is the unit of streaming: 4 MB in float32
BLOCK_ALIGNMENT = 1024  # blocks begin at multiples of this, so that they line up with the compressors' default groups
# Without the model, a 3-D parameter counts as a convolution if its last dimension is at most this.
MAX_CONV_KERNEL_SIZE = 15
CONV1D_TYPES = (nn.Conv1d, nn.ConvTranspose1d)


@dataclass(frozen=True, eq=False)
class ParameterEntry:
    """The location of one parameter, or of this rank's shard of it, in the stacks.

    Attributes
    ----------
    local : Tensor
        A tensor with the shape and strides of the stored values.
    matrices : int
        The number of matrices in the parameter: 0 for vectors and embeddings, 1 for a matrix or a convolution, and more
        for stacked experts.
    size : int
        The mean number of elements per rank.
    """

    parameter: Any
    stack: int
    columns: slice
    local: Tensor
    matrices: int
    size: int

    def relative_to(self, start: int) -> ParameterEntry:
        """Return this entry with columns that count from the column `start`."""
        return replace(self, columns=slice(self.columns.start - start, self.columns.stop - start))

    def slices(self) -> Iterator[ParameterEntry]:
        """Yield this entry, split into ranges of rows if it is larger than a block. Matrices are never split."""
        count = ceil(self.size / BLOCK_VALUES)
        if self.matrices or count <= 1:
            yield self
            return
        rows, *row_shape = self.local.shape
        width = self.local.shape[1:].numel()
        for first, last in pairwise(rows * k // count for k in range(count + 1)):
            columns = slice(self.columns.start + first * width, self.columns.start + last * width)
            local = torch.empty((last - first, *row_shape), device="meta")
            yield replace(self, columns=columns, local=local, size=self.size // count)


class MatrixClassifier:
    """Classifies a model's parameters as matrices or not. Without the model, embeddings count as matrices."""

    def __init__(self, model: nn.Module | None) -> None:
        self._has_model = model is not None
        self._embeddings: set[Tensor] = set()
        self._convolutions: set[Tensor] = set()
        if model is not None:
            self._embeddings = embeddings_of(model)
            for module in model.modules():
                if isinstance(module, CONV1D_TYPES):
                    self._convolutions.update(module.parameters())

    def entry(self, parameter: Any, stack: int, columns: slice, local: Tensor) -> ParameterEntry:
        """Return the `ParameterEntry` that describes a parameter's location in the stacks."""
        ranks = 1
        if hasattr(parameter, "placements"):
            ranks = parameter.device_mesh.size()
        matrices = self._count_matrices(parameter)
        size = ceil(parameter.numel() / ranks)
        return ParameterEntry(parameter, stack, columns, local, matrices, size)

    def _count_matrices(self, parameter: Any) -> int:
        shape = parameter.shape
        if parameter in self._embeddings or len(shape) < 2 or min(shape[0], shape[1:].numel()) <= 1:
            return 0
        if len(shape) != 3 or min(shape) == 1:
            return 1
        if self._has_model:
            is_convolution = parameter in self._convolutions
        else:
            is_convolution = shape[2] <= MAX_CONV_KERNEL_SIZE
        if is_convolution:
            return 1
        return int(shape[0])  # stacked experts


@dataclass(frozen=True)
class Layout:
    """The parameters in a list of stacks, ordered by stack and column."""

    entries: Sequence[ParameterEntry]

    @classmethod
    def of_rows(cls, rows: ParameterRows, model: nn.Module | None) -> Layout:
        """Return the layout of the flattened parameters of a user's model."""
        classifier = MatrixClassifier(model)
        return cls([classifier.entry(slot.parameter, slot.stack, slot.columns, slot.place) for slot in rows.slots])

    @property
    def size(self) -> int:
        """The mean number of elements per rank."""
        return sum(entry.size for entry in self.entries)

    def pieces(self, dtypes: Sequence[torch.dtype]) -> list[Piece]:
        """Return one `Piece` per parameter, for building a codec. `dtypes` has the dtype of each stack."""
        return [Piece(e.stack, e.columns, e.local.shape, dtypes[e.stack]) for e in self.entries]

    def fragments(self, widths: Sequence[int], count: int, by_tensor: bool) -> list[Fragment]:
        """Split stacks of the given widths into `count` fragments of similar size. `by_tensor` keeps tensors whole."""
        if count == 1:
            return [Fragment([slice(0, width) for width in widths], self, self.size)]
        if by_tensor:
            cuts = self._fragment_boundaries(count)
            return [_fragment_from_entries(self.entries[first:last], len(widths)) for first, last in pairwise(cuts)]
        starts = list(accumulate(widths, initial=0))
        fragments = []
        for first, last in pairwise(starts[-1] * k // count for k in range(count + 1)):
            columns = []
            for start, width in zip(starts, widths, strict=False):
                columns.append(_clamped_slice(first - start, last - start, width))
            fragments.append(Fragment(columns, self.within(columns), ceil(self.size / count)))
        return fragments

    def within(self, columns: Sequence[slice]) -> Layout:
        """Return the parameters that overlap a range of each stack, with columns relative to its start."""
        stacks, starts, stops = self._locations
        firsts = np.array([part.start for part in columns])[stacks]
        lasts = np.array([part.stop for part in columns])[stacks]
        overlaps = np.maximum(starts, firsts) < np.minimum(stops, lasts)
        return Layout([self.entries[k].relative_to(int(firsts[k])) for k in np.flatnonzero(overlaps).tolist()])

    @cached_property
    def _locations(self) -> IntArray:
        """Three rows with the entries' stacks, first columns and ends. Each block of a large model searches them."""
        locations = [(entry.stack, entry.columns.start, entry.columns.stop) for entry in self.entries]
        return np.array(locations, dtype=np.int64).reshape(-1, 3).T

    def _fragment_boundaries(self, count: int) -> list[int]:
        """Return the index of the first tensor of each fragment, followed by the total number of tensors."""
        tensors = len(self.entries)
        if count > tensors:
            raise InputError(
                "fragments of isotropic or low-rank outer steps consist of whole tensors, and the model has only "
                f"{tensors}; use at most {tensors} fragments, not {count}"
            )
        elements_before = np.cumsum([0, *(entry.parameter.numel() for entry in self.entries)])
        cuts = [0]
        for k in range(1, count):
            nearest = int(np.abs(elements_before - elements_before[-1] * k / count).argmin())
            # Leave at least one tensor for this fragment, and one for each later fragment.
            earliest = cuts[-1] + 1
            latest = tensors - count + k
            cuts.append(min(max(nearest, earliest), latest))
        return [*cuts, tensors]


@dataclass(frozen=True)
class Fragment:
    """A part of a model that is exchanged separately, or one block within such a part.

    Attributes
    ----------
    columns : list of slice
        The range of columns in each stack.
    layout : Layout
        The tensors within those columns. If the split ignored tensor boundaries, they may reach beyond the columns.
    size : int
        The mean number of elements per rank.
    """

    columns: list[slice]
    layout: Layout
    size: int

    @cached_property
    def matrices(self) -> tuple[tuple[MatrixShape, ...], ...]:
        """The matrices that fill the columns of each stack, for the 4-bit codec."""
        by_stack = []
        for stack, columns in enumerate(self.columns):
            tensors = [(entry.columns.start, entry.local) for entry in self.layout.entries if entry.stack == stack]
            by_stack.append(tuple(matrices_within(tensors, columns.stop - columns.start)))
        return tuple(by_stack)

    def views_of(self, stacks: Sequence[Tensor]) -> list[Tensor]:
        """Return this fragment's view of each stack. The list of stacks may be empty."""
        return [stack[:, columns] for stack, columns in zip(stacks, self.columns, strict=False)]

    def blocks(self, by_tensor: bool, trees: int = 1) -> list[Fragment]:
        """Split the fragment into blocks of about `BLOCK_VALUES` elements, with columns relative to its start.

        Parameters
        ----------
        by_tensor : bool
            Whether to keep each matrix within one block.
        trees : int
            The number of trees among which each block is divided. With more trees, a large model gets larger blocks.
        """
        widths = [columns.stop - columns.start for columns in self.columns]
        default_count = ceil(self.size / BLOCK_VALUES)
        count = reduce_pieces_for_trees(default_count, trees)
        if count <= 1:
            return [replace(self, columns=[slice(0, width) for width in widths])]
        if by_tensor:
            groups = _group_into_blocks(self.layout.entries, BLOCK_VALUES * default_count // count)
            return [_fragment_from_entries(group, len(widths)) for group in groups]
        lengths = [ceil(width / count / BLOCK_ALIGNMENT) * BLOCK_ALIGNMENT for width in widths]
        blocks = []
        for k in range(count):
            columns = [_clamped_slice(k * n, (k + 1) * n, width) for n, width in zip(lengths, widths, strict=True)]
            blocks.append(Fragment(columns, self.layout.within(columns), ceil(self.size / count)))
        return blocks


def _clamped_slice(first: int, last: int, width: int) -> slice:
    return slice(min(max(first, 0), width), min(max(last, 0), width))


def _group_into_blocks(entries: Sequence[ParameterEntry], block: int) -> Iterator[list[ParameterEntry]]:
    """Group consecutive tensors into lists of about `block` elements. A matrix larger than that is not split."""
    group: list[ParameterEntry] = []
    size = 0
    for entry in entries:
        for part in entry.slices():
            if size >= block // 2 and size + part.size > block:
                yield group
                group = []
                size = 0
            group.append(part)
            size += part.size
    yield group


def _fragment_from_entries(entries: Sequence[ParameterEntry], stacks: int) -> Fragment:
    columns = []
    shifted = []
    for stack in range(stacks):
        own = [entry for entry in entries if entry.stack == stack]
        if not own:
            columns.append(slice(0, 0))
            continue
        start = own[0].columns.start
        columns.append(slice(start, own[-1].columns.stop))
        shifted += [entry.relative_to(start) for entry in own]
    layout = Layout(shifted)
    return Fragment(columns, layout, layout.size)


def embeddings_of(model: nn.Module) -> set[Tensor]:
    """Return a model's embedding tables, which include output layers that are tied to them.

    Neither Muon nor isotropic outer steps treat them as matrices.
    """
    return {module.weight for module in model.modules() if isinstance(module, nn.Embedding | nn.EmbeddingBag)}
