"""Sparsifiers, which send a fraction of the entries: top-k and rand-k."""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Sequence
from fractions import Fraction
from math import ceil, sqrt

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from topokit_trainer.common.batches import to_device
from topokit_trainer.common.compression.bits import (
    bits_for_positions,
    pack_positions,
    positions_of_ones,
    unpack_positions,
)
from topokit_trainer.common.compression.compressor import Compressor, CompressorFactory, on_cpu
from topokit_trainer.common.compression.quantize import SignCompressor
from topokit_trainer.common.seeding import keyed_generator

INT_DTYPE_OF_ITEMSIZE = {2: torch.int16, 4: torch.int32, 8: torch.int64}
BLOCK_VALUES = 1 << 16  # short rows are searched together, in blocks that fit into the cache
THRESHOLD_SAMPLE_SIZE = 1 << 16  # the number of entries that are sampled to estimate the top-k threshold


class Sparsifier(Compressor):
    """Sends k of d entries, where k is `fraction` times d, rounded up.

    A second compressor encodes the selected values T, using the same seeds. If its contraction is omega, then
    ``E ||x - C(x)||^2 = ||x||^2 - ||T||^2 + E ||T - C(T)||^2 <= ||x||^2 - omega ||T||^2``. ||T||^2 is at least (k / d)
    ||x||^2 for top-k, and equals that in expectation for rand-k.
    """

    def __init__(self, shape: Sequence[int], dtype: torch.dtype, fraction: float, values: CompressorFactory) -> None:
        super().__init__(shape, dtype)
        # Use the decimal fraction: in floating point, 0.07 * 100 is slightly more than 7.
        self.k = max(1, ceil(Fraction(str(fraction)) * self.columns))
        self.values = values((self.k,), dtype)
        self.contraction = self.k / self.columns * self.values.contraction

    def decode(self, packed: Tensor, draws: Sequence[int]) -> Tensor:
        """Scatter the values into rows of zeros."""
        places, values = self._decode_entries(packed, draws)
        return values.new_zeros((len(packed), self.columns)).scatter_(1, places, values)

    def add_(self, target: Tensor, rows: Tensor | None, packed: Tensor, draws: Sequence[int]) -> None:
        """Add the values at their positions, without touching the other entries."""
        places, values = self._decode_entries(packed, draws)
        if on_cpu(target) and self.k > (1 << 10):  # long rows are added one by one
            target_rows = range(len(packed)) if rows is None else rows.tolist()
            for number, row in enumerate(target_rows):
                target[row].index_add_(0, places[number], values[number])
            return
        if rows is None and on_cpu(target):  # this is faster than indexing
            target.scatter_add_(1, places, values.to(target.dtype))
            return
        if rows is None:
            rows = torch.arange(len(target), device=target.device)
        target[rows.unsqueeze(1), places] += values

    @abstractmethod
    def _decode_entries(self, packed: Tensor, draws: Sequence[int]) -> tuple[Tensor, Tensor]:
        """Return the positions and the values of the entries that were sent, both of shape (rows, k)."""


class TopK(Sparsifier):
    """Sends the k entries of largest absolute value. Ties go to the lowest indices.

    If only the signs of the selected values T are sent (SignTopK), omega is min(1 / k, k / d), which exceeds the
    general bound (k / d) (1 / k).

    Proof: scale x so that the smallest magnitude in T is 1. (If it is 0, then T contains all nonzero entries, and the
    bound of the sign compressor applies.) Let s = ||T||_1 - k. Each dropped entry is at most 1 in magnitude, and the
    squares of the amounts by which the entries of T exceed 1 sum to at most s^2. So ``||x||^2 <= d + 2 s + s^2``, and
    ``min(1 / k, k / d) k ||x||^2 <= k^2 + 2 s + s^2 <= (k + s)^2 = ||T||_1^2``.
    """

    def __init__(self, shape: Sequence[int], dtype: torch.dtype, fraction: float, values: CompressorFactory) -> None:
        super().__init__(shape, dtype, fraction, values)
        self.random = self.values.random
        if isinstance(self.values, SignCompressor):
            self.contraction = min(1 / self.k, self.k / self.columns)
        self._position_bytes = -(-bits_for_positions(self.k, self.columns) // 8)
        self.size = self._position_bytes + self.values.size

    def encode(self, x: Tensor, draws: Sequence[int]) -> Tensor:
        """Return the positions, followed by the values."""
        places = top_k_positions(x, self.k)
        position_bytes = pack_positions(places, self.columns)
        value_bytes = self.values.encode(x.gather(1, places), draws)
        return torch.cat([position_bytes, value_bytes], dim=1)

    def _decode_entries(self, packed: Tensor, draws: Sequence[int]) -> tuple[Tensor, Tensor]:
        places = unpack_positions(packed[:, : self._position_bytes], self.k, self.columns)
        return places, self.values.decode(packed[:, self._position_bytes :], draws)


class RandK(Sparsifier):
    """Sends k entries, drawn uniformly at random. Receivers draw the same positions, so only the values are sent."""

    random = True
    draws_places = True

    def __init__(self, shape: Sequence[int], dtype: torch.dtype, fraction: float, values: CompressorFactory) -> None:
        super().__init__(shape, dtype, fraction, values)
        self.size = self.values.size
        self._positions_of_seed: dict[int, NDArray[np.int64]] = {}

    def encode(self, x: Tensor, draws: Sequence[int]) -> Tensor:
        """Return the values at the drawn positions."""
        self._positions_of_seed = {draw: draw_positions(draw, self.k, self.columns) for draw in set(draws)}
        drawn = [self._positions_of_seed[draw] for draw in draws]
        selected = x.gather(1, self._positions_tensor(drawn, x.device))
        return self.values.encode(selected, draws)

    def _decode_entries(self, packed: Tensor, draws: Sequence[int]) -> tuple[Tensor, Tensor]:
        # Reuse the positions from `encode`: the sender decodes its own message next, with the same seeds.
        known = self._positions_of_seed
        self._positions_of_seed = {}
        drawn = []
        for draw in draws:
            if draw in known:
                drawn.append(known[draw])
            else:
                drawn.append(draw_positions(draw, self.k, self.columns))
        return self._positions_tensor(drawn, packed.device), self.values.decode(packed, draws)

    def _positions_tensor(self, drawn: list[NDArray[np.int64]], device: torch.device) -> Tensor:
        positions = np.array(drawn, dtype=np.int64).reshape(len(drawn), self.k)
        return to_device(torch.from_numpy(positions), device)


def draw_positions(draw: int, k: int, d: int) -> NDArray[np.int64]:
    """Sample k of d positions without replacement from the seed `draw`, and return them in ascending order.

    Positions are drawn in batches until k distinct ones are found. By symmetry, all subsets are equally likely. If k is
    more than d / 2, the positions to omit are drawn instead.
    """
    generator = keyed_generator(draw, "places")
    is_drawn = np.zeros(d, dtype=np.bool_)
    missing = count = min(k, d - k)
    while missing:
        is_drawn[generator.integers(d, size=missing)] = True
        missing = count - int(np.count_nonzero(is_drawn))
    if count == k:
        return np.flatnonzero(is_drawn)
    return np.flatnonzero(~is_drawn)


def top_k_positions(x: Tensor, k: int) -> Tensor:
    """Return the ascending positions of the k largest absolute values in each row; ties go to the lowest indices.

    Values are compared as integers with the sign bit cleared. This preserves the order of magnitudes, and ranks NaN
    above all numbers.
    """
    bits = x.view(INT_DTYPE_OF_ITEMSIZE[x.dtype.itemsize])
    if on_cpu(x):
        places = np.empty((len(x), k), dtype=np.int64)
        rows = bits.numpy()
        rows_per_block = BLOCK_VALUES // x.shape[1]
        if rows_per_block > 1:  # for a short row, the calls would take longer than the search
            for first in range(0, len(rows), rows_per_block):
                block = slice(first, first + rows_per_block)
                places[block] = _top_k_of_rows(rows[block], k)
        else:
            for row, row_positions in zip(rows, places, strict=True):
                row_positions[:] = _top_k_of_row(row, k)
        return torch.from_numpy(places)
    return _top_k_with_torch(bits, k)


def _top_k_with_torch(bits: Tensor, k: int) -> Tensor:
    magnitudes = bits & torch.iinfo(bits.dtype).max
    threshold = magnitudes.topk(k, dim=1, sorted=False).values.amin(dim=1, keepdim=True)
    above = magnitudes > threshold
    equal = magnitudes == threshold
    missing = k - above.sum(dim=1, keepdim=True)
    chosen = above | (equal & (equal.cumsum(dim=1) <= missing))
    return positions_of_ones(chosen, k)


def _top_k_of_row(bits: NDArray[np.signedinteger], k: int) -> NDArray[np.int64]:
    candidates = _top_k_candidates(bits, k)
    if candidates is not None:
        return candidates[_top_k_of_row(bits[candidates], k)]
    return _top_k_of_rows(bits[np.newaxis], k).ravel()


def _top_k_of_rows(bits: NDArray[np.signedinteger], k: int) -> NDArray[np.int64]:
    rows, columns = bits.shape
    magnitudes = bits & np.iinfo(bits.dtype).max
    thresholds = np.partition(magnitudes, -k, axis=1)[:, -k]
    chosen = magnitudes >= thresholds[:, np.newaxis]
    if np.count_nonzero(chosen) > rows * k:  # there are ties
        surpluses = np.count_nonzero(chosen, axis=1) - k
        for row in np.flatnonzero(surpluses):
            ties = np.flatnonzero(magnitudes[row] == thresholds[row])
            chosen[row, ties[-surpluses[row] :]] = False
    places = np.flatnonzero(chosen).reshape(rows, k)
    places -= columns * np.arange(rows)[:, np.newaxis]
    return places


def _top_k_candidates(bits: NDArray[np.signedinteger], k: int) -> NDArray[np.int64] | None:
    """Narrow down the search for the k largest entries, with a threshold that is estimated from a sample.

    Return the positions of at least k candidates, or None if sampling does not help.
    """
    d = bits.size
    magnitude_mask = np.iinfo(bits.dtype).max
    if d <= (1 << 18) or 4 * k > d:  # sampling would not save time
        return None
    expected = THRESHOLD_SAMPLE_SIZE * k / d
    rank = ceil(expected + 4 * sqrt(expected) + 4)
    threshold = np.partition(bits[_sample_positions(d)] & magnitude_mask, -rank)[-rank]
    chosen = (bits & magnitude_mask) >= threshold
    if k <= np.count_nonzero(chosen) < d // 2:
        return np.flatnonzero(chosen)
    return None


def _sample_positions(d: int) -> NDArray[np.int64]:
    return np.random.default_rng(d).integers(d, size=THRESHOLD_SAMPLE_SIZE)
