"""Quantizers: stochastic rounding (QSGD), rounding to the nearest level, and signs."""

from __future__ import annotations

from collections.abc import Sequence
from math import sqrt
from types import ModuleType
from typing import TypeAlias

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from topokit_trainer.common.compression.bits import (
    bytes_of,
    numbers_of,
    pack_integers,
    pack_signs,
    unpack_integers,
    unpack_signs,
)
from topokit_trainer.common.compression.compressor import Compressor, on_cpu
from topokit_trainer.common.mixing.operators import cpu_kernels

MANY = 1 << 14  # the norms of buckets with more values than this are computed in float64
LONG = 1 << 11  # compiled kernels are worth loading for rows longer than this

Floats: TypeAlias = NDArray[np.float32]


def uniform_numbers(draw: int, count: int, device: torch.device | str = "cpu") -> Tensor:
    """Return `count` uniform random numbers in [0, 1) from the seed `draw`.

    On a CPU they are multiples of 2^-24, and identical on all machines.
    """
    if torch.device(device).type != "cpu":
        return torch.rand(count, generator=torch.Generator(device).manual_seed(draw), device=device)
    # NumPy's SFC64 is several times faster than PyTorch's generator.
    halves = np.random.SFC64(draw).random_raw(-(-count // 2)).view(np.uint32)[:count]
    return torch.from_numpy((halves >> 8).astype(np.float32) * np.float32(2.0**-24))


class Quantize(Compressor):
    """QSGD quantization in buckets, scaled by 1 / tau so that it is a contraction.

    ``C(x)_i = (||x|| / (s tau)) sign(x_i) floor(s |x_i| / ||x|| + u_i)``, where ||x|| is the norm of the bucket that
    contains entry i, and u_i is uniform in [0, 1).

    The unscaled quantizer Q is unbiased, and E ||Q(x)||^2 <= tau ||x||^2 with ``tau = 1 + min(b / s^2, sqrt(b) / s)``.
    Hence ``E ||x - Q(x) / tau||^2 <= (1 - 1 / tau) ||x||^2``.

    D. Alistarh, D. Grubic, J. Li, R. Tomioka, M. Vojnovic, QSGD: Communication-efficient SGD via gradient quantization
    and encoding, NeurIPS 2017.

    Parameters
    ----------
    levels : int
        The number s of nonzero levels.
    bucket : int
        The number b of values per bucket. The last bucket may be smaller.
    """

    random = True

    def __init__(self, shape: Sequence[int], dtype: torch.dtype, levels: int, bucket: int = 1024) -> None:
        super().__init__(shape, dtype)
        self.levels, self.bucket = levels, min(bucket, self.columns)
        self.tau = 1 + min(self.bucket / levels**2, sqrt(self.bucket) / levels)
        self.contraction = 1 / self.tau
        self._bits = levels.bit_length()  # = ceil(log2(s + 1))
        self._head = -(-self.columns // self.bucket) * self._wide.itemsize
        self._kind = torch.uint8 if self._bits < 8 else torch.int64
        self._plane = -(-self.columns // 8)
        self.size = self._head + (1 + self._bits) * self._plane

    def encode(self, x: Tensor, draws: Sequence[int]) -> Tensor:
        """Return, for each row, the norms of its buckets, followed by the quantization levels and the signs."""
        packed = torch.empty((len(x), self.size), dtype=torch.uint8, device=x.device)
        if not draws:
            return packed
        if self._fits(x) and (kernels := cpu_kernels()):
            for numbers, data, draw in zip(x.numpy(), packed.numpy(), draws, strict=True):
                uniform, largest = self._rounding_of(numbers, draw, kernels)
                data[: self._head] = largest.view(np.uint8)
                kernels.pack_levels(numbers, uniform, largest, self.levels, self._planes(data), self.bucket)
            return packed
        part = x.to(self._wide)
        u = self._offsets(draws, x.device)
        norms = self._norms(self._in_buckets(part))
        packed[:, : self._head] = bytes_of(norms.squeeze(2))
        planes = packed[:, self._head :].unflatten(1, (self._bits + 1, self._plane))
        sizes = self._in_buckets(part.abs()) / torch.where(norms == 0, 1.0, norms)
        levels = sizes.mul_(self.levels).add_(self._in_buckets(u)).clamp_(max=self.levels)
        planes[:, : self._bits] = pack_integers(levels.to(self._kind).flatten(1)[:, : self.columns], self._bits)
        planes[:, self._bits] = pack_signs(part)
        return packed

    def _rounding_of(self, numbers: Floats, draw: int, kernels: ModuleType) -> tuple[Floats | None, Floats]:
        """Return the random rounding offsets and the bucket norms of one row, as the compiled kernel needs them."""
        norms = self._norms(self._in_buckets(torch.from_numpy(numbers)[None]))
        return uniform_numbers(draw, self.columns).numpy(), norms[0, :, 0].numpy()

    def _planes(self, data: NDArray[np.uint8]) -> NDArray[np.uint8]:
        return data[self._head :].reshape(self._bits + 1, self._plane)

    def _offsets(self, draws: Sequence[int], device: torch.device) -> Tensor:
        return torch.stack([uniform_numbers(draw, self.columns, device) for draw in draws])

    def _norms(self, x: Tensor) -> Tensor:
        norms: Tensor = torch.linalg.vector_norm(x, dim=2, keepdim=True)
        if x.dtype == torch.float32:
            # Fall back to float64 if the squares could overflow or underflow, or are too many to sum accurately.
            fits = (norms > 1e-15) & (norms < 1e15) & (self.bucket <= MANY)
            if not fits.all():
                wide = torch.linalg.vector_norm(x, dim=2, keepdim=True, dtype=torch.float64).float()
                norms = torch.where(fits, norms, wide)
        return norms

    def decode(self, packed: Tensor, draws: Sequence[int]) -> Tensor:
        """Multiply each level by the step size of its bucket."""
        units, planes = self._parts(packed)
        levels = unpack_integers(planes[:, : self._bits], self.columns).to(self._wide)
        levels *= unpack_signs(planes[:, self._bits], self.columns)
        return (self._in_buckets(levels) * units).flatten(1)[:, : self.columns].to(self.dtype)

    def add_(self, target: Tensor, rows: Tensor | None, packed: Tensor, draws: Sequence[int]) -> None:
        """Decompress and add to `target`, using the compiled CPU kernel if it supports the tensor."""
        kernels = cpu_kernels() if self._fits(target) else None
        if kernels is None:
            super().add_(target, rows, packed, draws)
            return
        targets = target.numpy()
        per_level = np.float32(1 / (self.levels * self.tau))
        for data, row in zip(packed.numpy(), range(len(targets)) if rows is None else rows.tolist(), strict=False):
            units = data[: self._head].copy().view(np.float32) * per_level  # copying aligns the bytes for float32
            kernels.add_levels(targets[row], self._planes(data), units, self.bucket)

    def _fits(self, x: Tensor) -> bool:
        """Return whether the compiled CPU kernels support `x`, and its rows are long enough to benefit from them.

        The kernels store a level and its sign in one byte, so levels can have at most 7 bits.
        """
        long = on_cpu(x) and self.columns > LONG
        return long and self.dtype == torch.float32 and x.stride(1) == 1 and self._bits <= 7

    def _parts(self, packed: Tensor) -> tuple[Tensor, Tensor]:
        """Return the step size of each bucket, and the bits of levels and signs."""
        units = numbers_of(packed[:, : self._head], self._wide).unsqueeze(2) * (1 / (self.levels * self.tau))
        return units, packed[:, self._head :].unflatten(1, (1 + self._bits, self._plane))

    def _in_buckets(self, x: Tensor) -> Tensor:
        """Reshape `x` to (rows, buckets, bucket size), padding the last bucket of each row with zeros."""
        filled: Tensor = torch.nn.functional.pad(x, (0, -x.shape[1] % self.bucket))
        return filled.reshape(len(x), filled.shape[1] // self.bucket, self.bucket)


class Integers(Quantize):
    """Quantizes to signed integers of `bits` bits, by rounding to the nearest multiple of max |x| / s per bucket.

    Here s = 2^(bits - 1) - 1, and a bucket has b values. The largest value of a bucket is exact. The error of any other
    value is at most half a level, and at most the value's own magnitude. Hence ``omega = 1 / (1 + (b - 1) / (4 s^2))``.
    """

    random = False

    def __init__(self, shape: Sequence[int], dtype: torch.dtype, bits: int, bucket: int = 64) -> None:
        super().__init__(shape, dtype, 2 ** (bits - 1) - 1, bucket)
        self.tau, self.contraction = 1.0, 1 / (1 + (self.bucket - 1) / (4 * self.levels**2))

    def _offsets(self, draws: Sequence[int], device: torch.device) -> Tensor:
        return torch.full((len(draws), self.columns), 0.5, dtype=torch.float32, device=device)

    def _rounding_of(self, numbers: Floats, draw: int, kernels: ModuleType) -> tuple[Floats | None, Floats]:
        return None, kernels.largest_values(numbers, self.bucket)

    def _norms(self, x: Tensor) -> Tensor:
        return x.abs().amax(dim=2, keepdim=True)


class Sign(Compressor):
    """Sends one sign bit per value and one scale per row: C(x) = (||x||_1 / d) sign(x), where sign(0) = 1.

    Then ||x - C(x)||^2 = ||x||^2 - ||x||_1^2 / d for every x, and ||x||_1^2 is at least ||x||^2.

    S. P. Karimireddy, Q. Rebjock, S. U. Stich, M. Jaggi, Error feedback fixes SignSGD and other gradient compression
    schemes, ICML 2019.
    """

    def __init__(self, shape: Sequence[int], dtype: torch.dtype) -> None:
        super().__init__(shape, dtype)
        self._head = self._wide.itemsize
        self.size, self.contraction = self._head + -(-self.columns // 8), 1 / self.columns

    def encode(self, x: Tensor, draws: Sequence[int]) -> Tensor:
        """Return the mean absolute value, and a bit for each sign."""
        # Sum fixed chunks, each in one thread, so that the result does not depend on the number of rows or threads.
        parts = x.abs().split((1 << 14) if on_cpu(x) else self.columns, dim=1)
        total = torch.stack([part.sum(dim=1, dtype=self._wide) for part in parts], dim=1).sum(dim=1, keepdim=True)
        return torch.cat([bytes_of(total / self.columns), pack_signs(x)], dim=1)

    def decode(self, packed: Tensor, draws: Sequence[int]) -> Tensor:
        """Return the row's mean absolute value multiplied by the sign of each entry."""
        mean = numbers_of(packed[:, : self._head], self._wide).to(self.dtype)
        return unpack_signs(packed[:, self._head :], self.columns).to(self.dtype).mul_(mean)
