"""The order in which a run reads a dataset, and DataLoaders that follow that order."""

from __future__ import annotations

import json
import random
from collections.abc import Iterable
from dataclasses import dataclass
from functools import lru_cache
from math import ceil
from typing import Any

import numpy as np
import torch
from torch.utils.data import BatchSampler, DataLoader, DistributedSampler, RandomSampler, SequentialSampler

from topokit.errors import InputError
from topokit.matrix import IntArray
from topokit_trainer.common.default_device import replacing_default_device
from topokit_trainer.common.seeding import CPU


def indices_at(places: Iterable[int], samples: int, *, shuffle: bool) -> list[int]:
    """Return the dataset's indices at some places of the run's order, in which one epoch follows another.

    Examples
    --------
    >>> indices_at(range(2, 5), 4, shuffle=False), sorted(indices_at(range(4, 8), 4, shuffle=True))
    ([2, 3, 0], [0, 1, 2, 3])
    """
    if not shuffle:
        return [place % samples for place in places]
    return [int(_order(place // samples, samples)[place % samples]) for place in places]


@lru_cache(maxsize=2)
def _order(epoch: int, samples: int) -> IntArray:
    return np.random.RandomState(epoch).permutation(samples)  # this generator is the same in all versions of NumPy


@dataclass(frozen=True)
class RandomStates:
    """The states of the global random number generators."""

    of_torch: torch.Tensor
    of_numpy: Any
    of_python: Any

    @staticmethod
    def seeded() -> RandomStates:
        """Return the states that follow from a seed of 0."""
        of_torch = torch.Generator().manual_seed(0).get_state()
        return RandomStates(of_torch, np.random.RandomState(0).get_state(), random.Random(0).getstate())

    @staticmethod
    def current() -> RandomStates:
        """Return the present states."""
        return RandomStates(torch.get_rng_state(), np.random.get_state(), random.getstate())  # noqa: NPY002

    def restore(self) -> None:
        """Set the generators to these states."""
        torch.set_rng_state(self.of_torch)
        np.random.set_state(self.of_numpy)  # noqa: NPY002
        random.setstate(self.of_python)

    def dumps(self) -> str:
        """Return the states as text, for checkpoints and for other machines."""
        name, keys, *rest = self.of_numpy
        return json.dumps([self.of_torch.numpy().tobytes().hex(), [name, list(map(int, keys)), *rest], self.of_python])

    @staticmethod
    def loads(text: str) -> RandomStates:
        """Return the states of which `dumps` has made `text`."""
        of_torch, of_numpy, (version, numbers, gauss) = json.loads(text)
        state = torch.frombuffer(bytearray.fromhex(of_torch), dtype=torch.uint8)
        return RandomStates(state, tuple(of_numpy), (version, tuple(numbers), gauss))


class IndexedLoader:
    """A user's DataLoader of a map-style dataset, whose settings are used to load batches that the run chooses.

    Parameters
    ----------
    advice : str
        What else the user can do if the DataLoader is refused.
    """

    def __init__(self, loader: DataLoader[Any], advice: str) -> None:
        if type(loader).__module__.partition(".")[0] == "accelerate":
            raise InputError(
                "the mixer divides the data itself, so it cannot use a DataLoader that Accelerate has prepared; leave "
                "the DataLoader out of accelerator.prepare(), and move each batch to accelerator.device"
            )
        if type(loader).__iter__ is not DataLoader.__iter__:
            raise InputError(
                f"shares of the data are loaded with a plain DataLoader, which would ignore the __iter__ of "
                f"{type(loader).__name__}; move that code into the dataset or collate_fn. {advice}"
            )
        if loader.batch_sampler is None:
            raise InputError(f"a DataLoader with batch_size=None cannot be shared; set a batch size. {advice}")
        self.original = loader
        self._advice = advice
        self.samples = len(loader.dataset)  # type: ignore[arg-type]
        if not self.samples:
            raise InputError("the training dataset is empty")
        self.batch_size = loader.batch_size or _usual_size(loader.batch_sampler, self.samples)

    def require_plain_sampler(self) -> None:
        """Raise InputError for a custom sampler. Call this if the run's own order replaces that of the DataLoader."""
        loader = self.original
        sampler = loader.sampler
        is_whole = type(sampler) is RandomSampler and len(sampler) == len(sampler.data_source)
        is_plain = is_whole or type(sampler) in (SequentialSampler, DistributedSampler)
        if is_plain and loader.batch_size is not None and type(loader.batch_sampler) is BatchSampler:
            return
        custom = sampler if loader.batch_size is not None else loader.batch_sampler
        raise InputError(
            f"the run decides who gets which samples, so it cannot use the sampler {type(custom).__name__}; create "
            f"the DataLoader with batch_size= and shuffle= only, and do not let a Trainer group samples by length. "
            f"{self._advice}"
        )

    def of(self, batches: Iterable[list[int]], *, persistent: bool = False, seed: int | None = None) -> DataLoader[Any]:
        """Return a DataLoader for batches of indices. If `persistent`, its workers serve all of its iterators.

        The workers' seeds follow from `seed`, or else from PyTorch's.
        """
        loader = self.original
        return _CpuLoader(
            loader.dataset,
            batch_sampler=batches,
            num_workers=loader.num_workers,
            collate_fn=loader.collate_fn,
            pin_memory=loader.pin_memory,
            timeout=loader.timeout,
            worker_init_fn=loader.worker_init_fn,
            multiprocessing_context=loader.multiprocessing_context,
            prefetch_factor=loader.prefetch_factor,
            persistent_workers=persistent and loader.num_workers > 0,
            # With a separate generator, workers get site-specific seeds, and dropout in a resumed run is unaffected.
            generator=torch.Generator().manual_seed(torch.initial_seed() if seed is None else seed),
        )


class _CpuLoader(DataLoader[Any]):
    """A DataLoader that seeds and forks its workers on the CPU, whatever the default device is."""

    def __iter__(self) -> Any:
        with replacing_default_device(CPU):
            return super().__iter__()


def device_of_draws(loader: DataLoader[Any]) -> torch.device:
    """Return the default device under which a DataLoader and its sampler can draw.

    Parameters
    ----------
    loader : DataLoader
        To shuffle with a GPU as the default device, a script gives it a generator on that GPU.

    Returns
    -------
    torch.device
        That of its generator, or else the CPU.

    Examples
    --------
    >>> device_of_draws(DataLoader(range(4), shuffle=True))
    device(type='cpu')
    """
    for owner in (loader, loader.sampler, getattr(loader.batch_sampler, "sampler", None)):
        generator = getattr(owner, "generator", None)
        if isinstance(generator, torch.Generator):
            return generator.device
    return CPU


def reads_in_order(loader: DataLoader[Any]) -> bool:
    """Return whether a DataLoader is known not to shuffle."""
    sampler = loader.sampler
    in_order = type(sampler) is SequentialSampler or (type(sampler) is DistributedSampler and not sampler.shuffle)
    return in_order and loader.batch_size is not None


def _usual_size(batch_sampler: Any, samples: int) -> int:
    """Return the batch size of a batch sampler, or else the mean size of its batches."""
    size = getattr(batch_sampler, "batch_size", None)
    if isinstance(size, int):
        return size
    return ceil(samples / max(len(batch_sampler), 1)) if hasattr(batch_sampler, "__len__") else 1
