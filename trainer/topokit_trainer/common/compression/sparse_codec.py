"""The messages of sparse outer steps: top-k in tiles, values in a few bits, and positions by Elias-Fano coding.

The quantizer works on the selected values v of one tensor, with mean m and standard deviation s. With L = 2^bits bins,

    bin = round((v - m) / (6 s / L) + L / 2),  clamped to 0 ... L - 1,

and each bin is decoded as its level: the mean of the values in that bin. Two values lie 0.71 s from their mean, so with
2 bits they would share a bin, and opposite signs would cancel in every round. For two values, s is therefore half their
distance, which sends both exactly. For each stack, a message holds

    L levels per tensor, in the stack's dtype | the positions, ascending | the bins, one bit plane after another

The size of a message depends only on the tensors' shapes. Zeros are not sent, so a message can have unused slots, which
get positions past the last column. Only the top-k selection runs on the model's device. The few selected entries are
encoded on the CPU.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import pairwise
from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor

from topokit.errors import TopokitError
from topokit.matrix import FloatArray, IntArray
from topokit_trainer.common.batches import batches_of, group_by, stack_column_ranges, unstack_column_ranges_
from topokit_trainer.common.compression.bits import (
    bits_for_positions,
    bytes_of,
    pack_integers,
    pack_positions,
    unpack_integers,
    unpack_positions,
    view_bytes_as,
)
from topokit_trainer.common.compression.codec import Piece
from topokit_trainer.common.compression.compressor import on_cpu
from topokit_trainer.common.compression.tiles import tiling_of

BIN_RANGE_IN_DEVIATIONS = 6  # the total width of all bins, in standard deviations


class SparseEntries(NamedTuple):
    """The decoded nonzero entries of one stack of parameters, from one message. The tensors are on the CPU."""

    stack: int
    columns: Tensor
    values: Tensor


class SparseCodec:
    """Encodes the largest entries of the given tensors in one message of `size` bytes per node. See `quantize`."""

    def __init__(self, pieces: Sequence[Piece], density: float, bits: int) -> None:
        by_stack = group_by((piece for piece in pieces if piece.shape.numel()), lambda piece: piece.stack)
        self._stack_codecs: dict[int, _StackCodec] = {}
        for tensors in by_stack:
            self._stack_codecs[tensors[0].stack] = _StackCodec(tensors, density, bits)
        self.size = sum(code.size for code in self._stack_codecs.values())

    @torch.no_grad()
    def encode(self, stacks: Sequence[Tensor]) -> Tensor:
        """Return one message per row, as bytes of shape (rows, size) on the CPU. All values must be finite."""
        if not self._stack_codecs:
            return torch.empty((len(stacks[0]), 0), dtype=torch.uint8)
        return torch.cat([code.encode(stacks[stack]) for stack, code in self._stack_codecs.items()], dim=1)

    def decode(self, message: Tensor) -> Iterator[SparseEntries]:
        """Yield the entries of one message, stack by stack."""
        start = 0
        for stack, code in self._stack_codecs.items():
            yield SparseEntries(stack, *code.decode(message[start : start + code.size]))
            start += code.size


class _StackCodec:
    """Encodes and decodes the part of a message that belongs to one stack. `tensors` must be sorted by column."""

    def __init__(self, tensors: Sequence[Piece], density: float, bits: int) -> None:
        self._tensors = tensors
        self._density = density
        self._bits = bits
        self._dtype = tensors[0].dtype
        self._ends = np.array([tensor.columns.stop for tensor in tensors])
        self._width = tensors[-1].columns.stop
        self._slots = sum(tiling_of(tuple(tensor.shape), density).capacity for tensor in tensors)
        self._positions = self._width + self._slots  # positions past the last column mark unused slots
        level_bytes = (len(tensors) << bits) * self._dtype.itemsize
        position_bytes = -(-bits_for_positions(self._slots, self._positions) // 8)
        bin_bytes = bits * -(-self._slots // 8)
        self._section_bytes = [level_bytes, position_bytes, bin_bytes]
        self.size = sum(self._section_bytes)

    def encode(self, stack: Tensor) -> Tensor:
        selected = torch.zeros(stack.shape, dtype=torch.bool, device=stack.device)
        for group in group_by(self._tensors, lambda tensor: tensor.shape):
            tiling = tiling_of(tuple(group[0].shape), self._density)
            for tensors in batches_of(group, group[0].shape.numel(), stack):
                ranges = [tensor.columns for tensor in tensors]
                masks = stack_column_ranges(selected, ranges)
                tiling.select_(stack_column_ranges(stack, ranges), masks)
                unstack_column_ranges_(selected, ranges, masks)
        return torch.stack([self._pack_entries(*entries) for entries in _selected_entries(stack, selected)])

    def _pack_entries(self, columns: IntArray, values: FloatArray) -> Tensor:
        bins, levels = quantize(values, self._tensor_indices_of(columns), len(self._tensors), self._bits)
        unused = self._slots - len(columns)
        positions = np.concatenate([columns, self._width + np.arange(unused)])
        parts = [
            bytes_of(torch.from_numpy(levels).to(self._dtype)),
            pack_positions(torch.from_numpy(positions)[None], self._positions),
            pack_integers(torch.from_numpy(np.pad(bins, (0, unused)))[None], self._bits),
        ]
        return torch.cat([part.flatten() for part in parts])

    def decode(self, message: Tensor) -> tuple[Tensor, Tensor]:
        level_bytes, position_bytes, bin_bytes = message.split_with_sizes(self._section_bytes)
        levels = view_bytes_as(level_bytes, self._dtype).nan_to_num_(0.0, 0.0, 0.0).numpy()
        positions = unpack_positions(position_bytes[None], self._slots, self._positions)[0].numpy()
        bins = unpack_integers(bin_bytes.view(1, self._bits, -1), self._slots)[0].numpy()
        used = int(np.searchsorted(positions, self._width))
        columns = positions[:used]
        if (columns[1:] <= columns[:-1]).any() or (columns[-1:] >= self._width).any():
            raise TopokitError("a sparse message is damaged: its positions are not in ascending order")
        values = levels[(self._tensor_indices_of(columns) << self._bits) + bins[:used]]
        if not values.all():  # a level is zero if the values in its bin cancel out
            columns = columns[values != 0]
            values = values[values != 0]
        return torch.from_numpy(columns), torch.from_numpy(values)

    def _tensor_indices_of(self, columns: IntArray) -> IntArray:
        """Return, for each column in `columns` (ascending), the index of the tensor that contains the column."""
        counts = np.diff(np.searchsorted(columns, self._ends), prepend=0)
        return np.repeat(np.arange(len(counts)), counts)


def _selected_entries(stack: Tensor, selected: Tensor) -> Iterator[tuple[IntArray, FloatArray]]:
    """Yield the columns and the values that each row selects. A GPU is waited for twice, however many rows it has."""
    if on_cpu(stack):
        for row, mask in zip(stack.numpy(), selected.numpy(), strict=True):
            columns = np.flatnonzero(mask)  # several times faster than PyTorch
            yield columns, row[columns].astype(np.float64)
        return
    places = selected.nonzero().T
    rows, columns, values = torch.cat([places.double(), stack[places[0], places[1]].double()[None]]).cpu().numpy()
    for first, last in pairwise(np.searchsorted(rows, np.arange(len(stack) + 1))):
        yield columns[first:last].astype(np.int64), values[first:last]


def quantize(values: FloatArray, tensor_of: IntArray, tensors: int, bits: int) -> tuple[IntArray, FloatArray]:
    """Return the bin of each value, and the ``2**bits`` levels of each tensor, one tensor after another.

    Examples
    --------
    >>> bins, levels = quantize(np.array([-4.0, -3.0, 3.0, 5.0]), np.zeros(4, dtype=int), tensors=1, bits=2)
    >>> bins.tolist(), levels.tolist()
    ([1, 2, 2, 3], [0.0, -4.0, 0.0, 5.0])
    """
    count = 1 << bits
    sizes = np.bincount(tensor_of, minlength=tensors)
    divisors = np.maximum(sizes - 1, 2)  # the deviation of two values is then half their distance
    with np.errstate(over="ignore", invalid="ignore"):  # diverging float64 weights can overflow here
        centered = values - _group_means(values, tensor_of, tensors)[tensor_of]
        deviations = np.sqrt(np.bincount(tensor_of, centered**2, tensors) / divisors)
        widths = np.where(deviations > 0, BIN_RANGE_IN_DEVIATIONS * deviations / count, 1.0)
        bins = np.rint(centered / widths[tensor_of] + count // 2).astype(np.int64).clip(0, count - 1)
        return bins, _group_means(values, tensor_of * count + bins, tensors * count)


def _group_means(values: FloatArray, group_of: IntArray, groups: int) -> FloatArray:
    """Return the mean of the values in each group, or 0 for an empty group."""
    sums = np.bincount(group_of, values, groups)
    means: FloatArray = sums / np.maximum(np.bincount(group_of, minlength=groups), 1)
    return means
