"""Quantizers: stochastic rounding (QSGD), rounding to the nearest level, and signs."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from math import sqrt
from types import ModuleType
from typing import TypeAlias

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from topokit_trainer.common.batches import to_device
from topokit_trainer.common.compression.bits import (
    bytes_of,
    integer_dtype_for_bits,
    integers_from_planes_,
    pack_integers,
    pack_signs,
    pad_into_groups,
    signs_from_bits,
    unpack_bits,
    view_bytes_as,
)
from topokit_trainer.common.compression.compressor import Compressor, on_cpu
from topokit_trainer.common.mixing.consensus import CACHED_VALUES
from topokit_trainer.common.mixing.operators import cpu_kernels

MAX_FLOAT32_NORM_VALUES = 1 << 14  # the norms of groups with more values than this are computed in float64
KERNEL_THRESHOLD_COLUMNS = 1 << 11  # compiled kernels are worth loading for rows longer than this
SUM_CHUNK_COLUMNS = 1 << 14  # PyTorch sums this many values in one thread
# The constants of SplitMix64, as signed integers: its increment, and the shift and factor of each mixing step.
SPLITMIX_INCREMENT = 0x9E3779B97F4A7C15 - (1 << 64)
SPLITMIX_STEPS = ((30, 0xBF58476D1CE4E5B9 - (1 << 64)), (27, 0x94D049BB133111EB - (1 << 64)))

Float32Array: TypeAlias = NDArray[np.float32]


def uniform_numbers(draw: int, count: int) -> Tensor:
    """Return `count` random multiples of 2^-24 in [0, 1) from the seed `draw`. They are identical on all machines."""
    # NumPy's SFC64 is several times faster than PyTorch's generator.
    halves = np.random.SFC64(draw).random_raw(-(-count // 2)).view(np.uint32)[:count]
    return torch.from_numpy((halves >> 8).astype(np.float32) * np.float32(2.0**-24))


def splitmix_uniform_numbers(draws: Sequence[int], count: int, device: torch.device) -> Tensor:
    """Return a row of `count` random multiples of 2^-24 in [0, 1) for each seed, by SplitMix64.

    Each number is a hash of its seed and position, so a GPU computes all rows at once. PyTorch's generators would need
    one kernel for each seed.

    G. L. Steele, D. Lea, C. H. Flood, Fast splittable pseudorandom number generators, OOPSLA 2014.
    """
    seeds = to_device(torch.tensor(draws, dtype=torch.int64, device="cpu"), device)
    states = seeds.unsqueeze(1).add(torch.arange(1, count + 1, device=device), alpha=SPLITMIX_INCREMENT)
    for shift, factor in SPLITMIX_STEPS:
        states ^= (states >> shift).bitwise_and_((1 << (64 - shift)) - 1)  # the mask removes copies of the sign bit
        states *= factor
    return states.bitwise_right_shift_(40).bitwise_and_((1 << 24) - 1).float().mul_(2.0**-24)


class QsgdQuantizer(Compressor):
    """QSGD quantization in groups, scaled by 1 / tau so that it is a contraction.

    ``C(x)_i = (||x|| / (s tau)) sign(x_i) floor(s |x_i| / ||x|| + u_i)``, where ||x|| is the norm of the group that
    contains entry i, and u_i is uniform in [0, 1).

    The unscaled quantizer Q is unbiased, and E ||Q(x)||^2 <= tau ||x||^2 with ``tau = 1 + min(b / s^2, sqrt(b) / s)``.
    Hence ``E ||x - Q(x) / tau||^2 <= (1 - 1 / tau) ||x||^2``.

    D. Alistarh, D. Grubic, J. Li, R. Tomioka, M. Vojnovic, QSGD: Communication-efficient SGD via gradient quantization
    and encoding, NeurIPS 2017.

    Parameters
    ----------
    levels : int
        The number s of nonzero levels.
    group_size : int
        The number b of values per group. The last group may be smaller.
    """

    random = True

    def __init__(self, shape: Sequence[int], dtype: torch.dtype, levels: int, group_size: int = 1024) -> None:
        super().__init__(shape, dtype)
        self.levels = levels
        self.group_size = min(group_size, self.columns)
        self.tau = 1 + min(self.group_size / levels**2, sqrt(self.group_size) / levels)
        self.contraction = 1 / self.tau
        self._level_bits = levels.bit_length()  # = ceil(log2(s + 1))
        self._header_bytes = -(-self.columns // self.group_size) * self._compute_dtype.itemsize
        self._plane_bytes = -(-self.columns // 8)
        self.size = self._header_bytes + (1 + self._level_bits) * self._plane_bytes

    def encode(self, x: Tensor, draws: Sequence[int]) -> Tensor:
        """Return, for each row, the norms of its groups, followed by the quantization levels and the signs."""
        if not draws:
            return x.new_empty((0, self.size), dtype=torch.uint8)
        if kernels := self._kernels_for(x):
            return self._encode_with_kernel(kernels, x, draws, [None] * len(draws))
        norms, codes = self._norms_and_codes(x, self._rounding_offsets(draws, x.device))
        planes = pack_integers(codes.flatten(1)[:, : 8 * self._plane_bytes], self._level_bits + 1)
        return torch.cat([norms.flatten().view(torch.uint8).view(len(x), -1), planes.flatten(1)], dim=1)

    def encode_with_error(self, x: Tensor, draws: Sequence[int], error: Tensor) -> Tensor:
        """Compress rows and write their errors, in one pass if the compiled CPU kernel supports the tensors."""
        if error.stride(1) == 1 and (kernels := self._kernels_for(x)):
            return self._encode_with_kernel(kernels, x, draws, error.numpy())
        return super().encode_with_error(x, draws, error)

    def _encode_with_kernel(
        self, kernels: ModuleType, x: Tensor, draws: Sequence[int], errors: Iterable[Float32Array | None]
    ) -> Tensor:
        packed = np.empty((len(draws), self.size), dtype=np.uint8)
        for numbers, data, draw, error in zip(x.numpy(), packed, draws, errors, strict=True):
            uniform, norms = self._offsets_and_norms(numbers, draw, kernels)
            data[: self._header_bytes] = norms.view(np.uint8)
            planes = self._bit_planes_of(data)
            kernels.pack_levels(numbers, uniform, norms, self.levels, planes, self.group_size, error, self._level_step)
        return torch.from_numpy(packed)

    @property
    def _level_step(self) -> float:
        """The decoded value of one level, as a fraction of its group's norm."""
        return 1 / (self.levels * self.tau)

    def _norms_and_codes(self, x: Tensor, offsets: Tensor | float) -> tuple[Tensor, Tensor]:
        """Return the norm of each group, and the level of each value with its sign as the highest bit, in groups."""
        groups = pad_into_groups(x.to(self._compute_dtype), self.group_size)
        sizes = groups.abs()
        norms = self._group_norms(sizes)
        sizes /= norms + (norms == 0)  # a group of zeros stays zero
        levels = (
            sizes.mul_(self.levels)
            .add_(offsets)
            .clamp_(max=self.levels)
            .to(integer_dtype_for_bits(self._level_bits + 1))
        )
        return norms, levels.add_((groups < 0).view(torch.uint8), alpha=1 << self._level_bits)

    def _offsets_and_norms(
        self, numbers: Float32Array, draw: int, kernels: ModuleType
    ) -> tuple[Float32Array | None, Float32Array]:
        """Return the random rounding offsets and the group norms of one row, as the compiled kernel needs them."""
        norms = self._group_norms(pad_into_groups(torch.from_numpy(numbers)[None], self.group_size))
        return uniform_numbers(draw, self.columns).numpy(), norms[0, :, 0].numpy()

    def _bit_planes_of(self, data: NDArray[np.uint8]) -> NDArray[np.uint8]:
        return data[self._header_bytes :].reshape(self._level_bits + 1, self._plane_bytes)

    def _rounding_offsets(self, draws: Sequence[int], device: torch.device) -> Tensor | float:
        """Return what is added to the levels before they are rounded down, in groups."""
        if device.type == "cpu":
            return pad_into_groups(
                torch.stack([uniform_numbers(draw, self.columns) for draw in draws]), self.group_size
            )
        return pad_into_groups(splitmix_uniform_numbers(draws, self.columns, device), self.group_size)

    def _group_norms(self, x: Tensor) -> Tensor:
        """Return the norm of each group of absolute values."""
        norms: Tensor = torch.linalg.vector_norm(x, dim=2, keepdim=True)
        if x.dtype == torch.float32:
            # Fall back to float64 if the squares could overflow or underflow, or are too many to sum accurately.
            fits = (norms > 1e-15) & (norms < 1e15) & (self.group_size <= MAX_FLOAT32_NORM_VALUES)
            if not on_cpu(x) or not fits.all():  # reading `fits` would wait for a GPU
                wide = torch.linalg.vector_norm(x, dim=2, keepdim=True, dtype=torch.float64).float()
                norms = torch.where(fits, norms, wide)
        return norms

    def decode(self, packed: Tensor, draws: Sequence[int]) -> Tensor:
        """Multiply each level by the step size of its group."""
        norms = view_bytes_as(packed[:, : self._header_bytes], self._compute_dtype)
        units = norms.unsqueeze(2).expand(-1, -1, self.group_size) * self._level_step
        bits = unpack_bits(
            packed[:, self._header_bytes :].unflatten(1, (self._level_bits + 1, self._plane_bytes)), self.columns
        )
        values = units.flatten(1)[:, : self.columns].mul_(integers_from_planes_(bits[:, : self._level_bits]))
        return values.mul_(signs_from_bits(bits[:, self._level_bits])).to(self.dtype)

    def add_(self, target: Tensor, rows: Tensor | None, packed: Tensor, draws: Sequence[int]) -> None:
        """Decompress and add to `target`, using the compiled CPU kernel if it supports the tensor."""
        if kernels := self._kernels_for(target):
            self._decode_with_kernel(kernels, target, rows, packed, overwrite=False)
        else:
            super().add_(target, rows, packed, draws)

    def decode_into(self, target: Tensor, packed: Tensor, draws: Sequence[int]) -> None:
        """Decompress into `target`, in one pass if the compiled CPU kernel supports the tensor."""
        if kernels := self._kernels_for(target):
            self._decode_with_kernel(kernels, target, None, packed, overwrite=True)
        else:
            super().decode_into(target, packed, draws)

    def _decode_with_kernel(
        self, kernels: ModuleType, target: Tensor, rows: Tensor | None, packed: Tensor, overwrite: bool
    ) -> None:
        targets = target.numpy()
        messages = packed.numpy()
        target_rows = range(len(messages)) if rows is None else rows.tolist()
        for row, data in zip(target_rows, messages, strict=True):
            norms = data[: self._header_bytes].copy().view(np.float32)  # copying aligns the bytes
            kernels.add_levels(
                targets[row], self._bit_planes_of(data), norms, self._level_step, self.group_size, overwrite=overwrite
            )

    def _kernels_for(self, x: Tensor) -> ModuleType | None:
        """Return the compiled CPU kernels if they support `x`, and its rows are long enough to benefit from them.

        The kernels store a level and its sign in one byte, so levels can have at most 7 bits.
        """
        if not on_cpu(x) or self.columns <= KERNEL_THRESHOLD_COLUMNS:
            return None
        is_supported = self.dtype == torch.float32 and x.stride(1) == 1 and self._level_bits <= 7
        if not is_supported or not cpu_kernels():
            return None
        import topokit_trainer.common.compression.kernels as kernels

        return kernels


class IntegerQuantizer(QsgdQuantizer):
    """Quantizes to signed integers of `bits` bits, by rounding to the nearest multiple of max |x| / s per group.

    Here s = 2^(bits - 1) - 1, and a group has b values. The largest value of a group is exact. The error of any other
    value is at most half a level, and at most the value's own magnitude. Hence ``omega = 1 / (1 + (b - 1) / (4 s^2))``.
    """

    random = False

    def __init__(self, shape: Sequence[int], dtype: torch.dtype, bits: int, group_size: int = 64) -> None:
        super().__init__(shape, dtype, 2 ** (bits - 1) - 1, group_size)
        self.tau = 1.0
        self.contraction = 1 / (1 + (self.group_size - 1) / (4 * self.levels**2))

    def _rounding_offsets(self, draws: Sequence[int], device: torch.device) -> Tensor | float:
        return 0.5

    def _offsets_and_norms(
        self, numbers: Float32Array, draw: int, kernels: ModuleType
    ) -> tuple[Float32Array | None, Float32Array]:
        return None, kernels.largest_values(numbers, self.group_size)

    def _group_norms(self, x: Tensor) -> Tensor:
        return x.amax(dim=2, keepdim=True)


class SignCompressor(Compressor):
    """Sends one sign bit per value and one scale per row: C(x) = (||x||_1 / d) sign(x), where sign(0) = 1.

    Then ||x - C(x)||^2 = ||x||^2 - ||x||_1^2 / d for every x, and ||x||_1^2 is at least ||x||^2.

    S. P. Karimireddy, Q. Rebjock, S. U. Stich, M. Jaggi, Error feedback fixes SignSGD and other gradient compression
    schemes, ICML 2019.
    """

    def __init__(self, shape: Sequence[int], dtype: torch.dtype) -> None:
        super().__init__(shape, dtype)
        self._header_bytes = self._compute_dtype.itemsize
        sign_bytes = -(-self.columns // 8)
        self.size = self._header_bytes + sign_bytes
        self.contraction = 1 / self.columns

    def encode(self, x: Tensor, draws: Sequence[int]) -> Tensor:
        """Return the mean absolute value, and a bit for each sign."""
        if not on_cpu(x) or self.columns <= SUM_CHUNK_COLUMNS:
            total = x.abs().sum(dim=1, keepdim=True, dtype=self._compute_dtype)
            return torch.cat([bytes_of(total / self.columns), pack_signs(x)], dim=1)
        sums = []
        signs = []
        for block in x.split(CACHED_VALUES, dim=1):
            sums += self._sums_of_chunks(block.abs())
            signs.append(pack_signs(block))
        total = torch.cat(sums, dim=1).sum(dim=1, keepdim=True)
        return torch.cat([bytes_of(total / self.columns), *signs], dim=1)

    def _sums_of_chunks(self, x: Tensor) -> list[Tensor]:
        """Sum fixed chunks, so that the result does not depend on the number of rows or threads."""
        chunks, rest = divmod(x.shape[1], SUM_CHUNK_COLUMNS)
        whole = x[:, : chunks * SUM_CHUNK_COLUMNS].unflatten(1, (chunks, SUM_CHUNK_COLUMNS))
        sums = [whole.sum(dim=2, dtype=self._compute_dtype)]
        if rest:
            sums.append(x[:, -rest:].sum(dim=1, keepdim=True, dtype=self._compute_dtype))
        return sums

    def add_(self, target: Tensor, rows: Tensor | None, packed: Tensor, draws: Sequence[int]) -> None:
        """Decompress and add to `target`. On a CPU, long rows are decoded in blocks that stay in the cache."""
        if not on_cpu(target) or self.columns <= CACHED_VALUES:
            super().add_(target, rows, packed, draws)
            return
        means = view_bytes_as(packed[:, : self._header_bytes], self._compute_dtype).to(self.dtype)
        all_bytes = torch.arange(256, dtype=torch.uint8, device="cpu").unsqueeze(1)
        signs_of_byte = signs_from_bits(unpack_bits(all_bytes, 8))
        target_rows = range(len(packed)) if rows is None else rows.tolist()
        for row, mean, message in zip(target_rows, means, packed[:, self._header_bytes :].numpy(), strict=True):
            values_of_byte = (signs_of_byte * mean).view(torch.uint8).numpy()  # as bytes, since NumPy has no bfloat16
            for first in range(0, self.columns, CACHED_VALUES):
                block = target[row, first : first + CACHED_VALUES]
                values = values_of_byte.take(message[first // 8 : (first + CACHED_VALUES) // 8], axis=0)
                block.add_(torch.from_numpy(values.ravel()).view(self.dtype)[: len(block)])

    def decode(self, packed: Tensor, draws: Sequence[int]) -> Tensor:
        """Return the row's mean absolute value multiplied by the sign of each entry."""
        mean = view_bytes_as(packed[:, : self._header_bytes], self._compute_dtype).to(self.dtype)
        return signs_from_bits(unpack_bits(packed[:, self._header_bytes :], self.columns)).to(self.dtype).mul_(mean)
