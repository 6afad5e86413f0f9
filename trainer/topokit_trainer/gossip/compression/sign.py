"""Signs, times the mean absolute value."""

from __future__ import annotations

from collections.abc import Sequence

import torch
from torch import Tensor

from topokit_trainer.gossip.compression.bits import bytes_of, numbers_of, pack_signs, unpack_signs
from topokit_trainer.gossip.compression.compressor import Compressor, on_cpu


class Sign(Compressor):
    """C(x) = (||x||_1 / d) sign(x), where sign(0) = 1.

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
        # However many rows and threads there are, a row is added up in the same parts, each by one thread.
        parts = x.abs().split((1 << 14) if on_cpu(x) else self.columns, dim=1)
        total = torch.stack([part.sum(dim=1, dtype=self._wide) for part in parts], dim=1).sum(dim=1, keepdim=True)
        return torch.cat([bytes_of(total / self.columns), pack_signs(x)], dim=1)

    def decode(self, packed: Tensor, draws: Sequence[int]) -> Tensor:
        """Return the mean, with its signs."""
        mean = numbers_of(packed[:, : self._head], self._wide).to(self.dtype)
        return unpack_signs(packed[:, self._head :], self.columns).to(self.dtype).mul_(mean)
