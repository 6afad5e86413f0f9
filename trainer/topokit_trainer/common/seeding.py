"""Random streams keyed by their purpose, so that a draw depends neither on the rank nor on the order of calls."""

from __future__ import annotations

import zlib
from collections.abc import Iterator
from contextlib import contextmanager

import numpy as np
import torch


def keyed_generator(seed: int, purpose: str, *key: int) -> np.random.Generator:
    """Return a generator for one purpose and key; different purposes or keys give independent streams."""
    return np.random.default_rng([seed, zlib.crc32(purpose.encode()), *key])


def keyed_seed(seed: int, purpose: str, *key: int) -> int:
    """Return a 63-bit seed for PyTorch's generators."""
    return int(keyed_generator(seed, purpose, *key).integers(2**63 - 1))


@contextmanager
def seeded(seed: int, device: torch.device) -> Iterator[None]:
    """Seed PyTorch's generators of the CPU and of a device, and restore them afterwards."""
    cuda = device.type == "cuda"
    with torch.random.fork_rng(devices=[device] if cuda else []):
        # `torch.manual_seed` formats a traceback for each kind of accelerator that is not initialized, which is slow.
        (torch.manual_seed if cuda else torch.default_generator.manual_seed)(seed)
        yield
