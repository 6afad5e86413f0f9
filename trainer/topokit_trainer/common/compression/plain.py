"""Elementwise compressors: the identity, and casts to 16 bits."""

from __future__ import annotations

from collections.abc import Sequence

import torch
from torch import Tensor

from topokit_trainer.common.compression.bits import bytes_of, view_bytes_as
from topokit_trainer.common.compression.compressor import Compressor


class Cast(Compressor):
    """Keeps values in their dtype, C(x) = x, or rounds them to bfloat16.

    From 2^-126 to 3.3e38 the relative error of bfloat16 is below its unit roundoff, 2^-8. So 1 - omega = 2^-16.
    """

    def __init__(self, shape: Sequence[int], dtype: torch.dtype, sent_dtype: torch.dtype) -> None:
        super().__init__(shape, dtype)
        self.sent_dtype = sent_dtype
        self.size = self.columns * sent_dtype.itemsize
        self.contraction = 1.0 if sent_dtype == dtype else 1 - 2.0**-16

    def encode(self, x: Tensor, draws: Sequence[int]) -> Tensor:
        """Cast the values to the dtype that is sent, and return their bytes."""
        return bytes_of(x.to(self.sent_dtype))

    def decode(self, packed: Tensor, draws: Sequence[int]) -> Tensor:
        """Reinterpret the bytes as values."""
        return view_bytes_as(packed, self.sent_dtype).to(self.dtype)

    def add_(self, target: Tensor, rows: Tensor | None, packed: Tensor, draws: Sequence[int]) -> None:
        """Add the values to `target`."""
        if rows is None:
            target.add_(self._view_or_decode(packed))
        else:
            super().add_(target, rows, packed, draws)

    def decode_into(self, target: Tensor, packed: Tensor, draws: Sequence[int]) -> None:
        """Write the values into `target`, whose own bytes `packed` may be."""
        # As in a sum that starts from zero, -0.0 becomes 0.0. PyTorch accepts aliases only if their strides are equal.
        torch.add(self._view_or_decode(packed).squeeze(0), 0.0, out=target.squeeze(0))

    def _view_or_decode(self, packed: Tensor) -> Tensor:
        """Return the values, without a copy if their bytes are aligned."""
        itemsize = self.sent_dtype.itemsize
        is_aligned = packed.data_ptr() % itemsize == 0 and packed.storage_offset() % itemsize == 0
        if is_aligned and packed.stride() == (self.size, 1):
            return packed.view(self.sent_dtype).to(self.dtype)
        return self.decode(packed, ())


class ScaledHalf(Compressor):
    """Casts to float16 after scaling each row by a power of two, which avoids overflow and most underflow.

    float16 has 11 significant bits down to 2^-14. The scaling puts a row's largest magnitude M between 2^14 and 2^15.
    Values below 2^-28 M therefore have an error of at most 2^-39 M. 1 - omega is the square of the unit roundoff. The
    errors of the larger values stay far enough below that bound to make up for the errors of the tiny values.
    """

    def __init__(self, shape: Sequence[int], dtype: torch.dtype) -> None:
        super().__init__(shape, dtype)
        self.size = 4 + 2 * self.columns
        self.contraction = 1.0 if dtype == torch.float16 else 1 - 2.0**-22

    def encode(self, x: Tensor, draws: Sequence[int]) -> Tensor:
        """Return the bytes of each row's scaling exponent, followed by its scaled float16 values."""
        largest = x.abs().amax(dim=1, keepdim=True).to(self._compute_dtype)
        exponents = torch.frexp(torch.where(largest.isfinite(), largest, 1.0))[1] - 15
        # 2^e must be a normal number. This limits the scaling only for rows of (nearly) subnormal values.
        min_exponent = -1022 if self._compute_dtype == torch.float64 else -126
        exponents = exponents.clamp(min=min_exponent)
        packed = torch.empty((len(x), self.size), dtype=torch.uint8, device=x.device)
        packed[:, :4] = bytes_of(exponents.to(torch.int32))
        packed[:, 4:].view(torch.float16).copy_(
            x.to(self._compute_dtype) * _exact_power_of_two(-exponents, self._compute_dtype)
        )
        return packed

    def decode(self, packed: Tensor, draws: Sequence[int]) -> Tensor:
        """Convert the float16 values back to the original dtype, and undo the scaling."""
        power = _exact_power_of_two(view_bytes_as(packed[:, :4], torch.int32), self._compute_dtype)
        return view_bytes_as(packed[:, 4:], torch.float16).to(self._compute_dtype).mul_(power).to(self.dtype)


def _exact_power_of_two(exponents: Tensor, dtype: torch.dtype) -> Tensor:
    """Return 2 ** exponents exactly, for integers from -1022 to 1023. `torch.exp2` is not guaranteed to be exact."""
    return ((exponents.long() + 1023) << 52).view(torch.float64).to(dtype)
