"""Every number for itself: as it is, or in sixteen bits."""

from __future__ import annotations

from collections.abc import Sequence

import torch
from torch import Tensor

from topokit_trainer.gossip.compression.bits import bytes_of, numbers_of
from topokit_trainer.gossip.compression.compressor import Compressor


class Identity(Compressor):
    """C(x) = x."""

    def __init__(self, shape: Sequence[int], dtype: torch.dtype) -> None:
        super().__init__(shape, dtype)
        self.size, self.contraction = self.columns * dtype.itemsize, 1.0

    def encode(self, x: Tensor, draws: Sequence[int]) -> Tensor:
        """Return the bytes of the numbers."""
        return bytes_of(x)

    def decode(self, packed: Tensor, draws: Sequence[int]) -> Tensor:
        """Return the numbers of the bytes."""
        return numbers_of(packed, self.dtype)


class Halved(Compressor):
    """Rounded to bfloat16, or to half precision times a power of two of each row.

    bfloat16 has the range of float32 and 8 significant bits: the relative error of a number is below 2^-8 (below
    2^-126 and above 3.3e38 it is not). Half precision has 11, but only down to 2^-14; the power of two puts the largest
    number of a row between 2^14 and 2^15, so that what is below 2^-28 of it errs by at most 2^-39 of it.
    """

    def __init__(self, shape: Sequence[int], dtype: torch.dtype, kind: str) -> None:
        super().__init__(shape, dtype)
        self.kind = torch.bfloat16 if kind == "bf16" else torch.float16
        # The square of the unit roundoff. The bound on a rounded number is a little less than that, by more than what
        # the smallest numbers of a row can add.
        self.contraction = 1 - 2.0**-16 if kind == "bf16" else 1 - 2.0**-22
        self.size = 2 * self.columns + (0 if kind == "bf16" else 4)
        if self.kind == dtype:
            self.contraction = 1.0

    def encode(self, x: Tensor, draws: Sequence[int]) -> Tensor:
        """Round; half precision has the exponent of its power of two in front."""
        if self.kind == torch.bfloat16:
            return bytes_of(x.to(self.kind))
        largest = x.abs().amax(dim=1, keepdim=True).to(self._wide)
        exponents = torch.frexp(torch.where(largest.isfinite(), largest, 1.0))[1] - 15
        # 2^e has to be a normal number; only rows of (nearly) subnormal ones get less than they need.
        exponents = exponents.clamp(min=-1022 if self._wide == torch.float64 else -126)
        packed = torch.empty((len(x), self.size), dtype=torch.uint8, device=x.device)
        packed[:, :4] = bytes_of(exponents.to(torch.int32))
        packed[:, 4:].view(self.kind).copy_(x.to(self._wide) * _power(-exponents, self._wide))
        return packed

    def decode(self, packed: Tensor, draws: Sequence[int]) -> Tensor:
        """Widen, and multiply by the power of two."""
        if self.kind == torch.bfloat16:
            return numbers_of(packed, self.kind).to(self.dtype)
        power = _power(numbers_of(packed[:, :4], torch.int32), self._wide)
        return numbers_of(packed[:, 4:], self.kind).to(self._wide).mul_(power).to(self.dtype)


def _power(exponents: Tensor, dtype: torch.dtype) -> Tensor:
    """Return 2 to the power of integers from -1022 to 1023, exactly: `torch.exp2` need not be."""
    return ((exponents.long() + 1023) << 52).view(torch.float64).to(dtype)
