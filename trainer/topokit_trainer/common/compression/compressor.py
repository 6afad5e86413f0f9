"""The interface of a compressor, which encodes rows of numbers as rows of bytes.

The sender and all receivers decode the same bytes, and must get bit-identical values. Decoding therefore uses only
elementwise operations that round once. The result of a fused multiply-add, a matrix product or a sum could depend on
the memory layout or on the number of threads.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence

import torch
from torch import Tensor


class Compressor(ABC):
    """Compresses each row of a matrix separately. A row is a tensor of shape `shape`, flattened to `columns` values.

    Attributes
    ----------
    size : int
        The number of bytes in a compressed row. It is constant, so messages need no length field.
    contraction : float
        The omega for which E ||x - C(x)||^2 <= (1 - omega) ||x||^2 holds for every x, up to rounding.
    random : bool
        Whether the compressor uses `draws`, the per-row seeds. These seeds are its only source of randomness.
    draws_places : bool
        Whether the draws decide which entries are sent.
    needs_matrices : bool
        Whether the compressor must be applied to whole parameter tensors, in their own shapes.
    strides : tuple of int or None
        The tensor's strides within a row, unless it is contiguous.
    declared_sizes : list of int or None
        For a user's function, the bytes that it has declared for each row of the last `encode`.
    """

    size: int
    contraction: float
    random: bool = False
    draws_places: bool = False
    needs_matrices: bool = False
    strides: tuple[int, ...] | None = None
    declared_sizes: list[int] | None = None

    def __init__(self, shape: Sequence[int], dtype: torch.dtype) -> None:
        self.shape = torch.Size(shape)
        self.dtype = dtype
        self.columns = self.shape.numel()
        self._compute_dtype = torch.promote_types(dtype, torch.float32)

    @abstractmethod
    def encode(self, x: Tensor, draws: Sequence[int]) -> Tensor:
        """Compress rows, which need not be contiguous, into bytes of shape (rows, size)."""

    @abstractmethod
    def decode(self, packed: Tensor, draws: Sequence[int]) -> Tensor:
        """Decompress rows, and return C(x) with shape (rows, columns)."""

    def add_(self, target: Tensor, rows: Tensor | None, packed: Tensor, draws: Sequence[int]) -> None:
        """Decompress `packed`, and add it to the given distinct `rows` of `target`; None selects all rows in order.

        `target` need not be contiguous.
        """
        values = self.decode(packed, draws)
        if rows is None:
            target.add_(values)
        else:
            target[rows] += values

    def decode_into(self, target: Tensor, packed: Tensor, draws: Sequence[int]) -> None:
        """Replace the rows of `target` by the decompressed rows."""
        self.add_(target.zero_(), None, packed, draws)

    def encode_with_error(self, x: Tensor, draws: Sequence[int], error: Tensor) -> Tensor:
        """Compress rows like `encode`, and write x - C(x) into `error`."""
        packed = self.encode(x, draws)
        self.decode_into(error, packed, draws)
        torch.sub(x, error, out=error)
        return packed


def on_cpu(x: Tensor) -> bool:
    """Return whether a tensor is on the CPU, where NumPy can read it."""
    return x.device.type == "cpu"


CompressorFactory = Callable[[Sequence[int], torch.dtype], Compressor]
