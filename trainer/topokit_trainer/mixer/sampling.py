"""The order in which a run reads a dataset, and DataLoaders that follow that order."""

from __future__ import annotations

from collections.abc import Iterable
from functools import lru_cache
from typing import Any

import numpy as np
import torch
from torch.utils.data import BatchSampler, DataLoader, DistributedSampler, RandomSampler, SequentialSampler

from topokit.errors import InputError
from topokit.matrix import IntArray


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
        self._loader = loader
        self.shuffle = _shuffles(loader, advice)
        self.samples = len(loader.dataset)  # type: ignore[arg-type]
        if not self.samples:
            raise InputError("the training dataset is empty")
        assert loader.batch_size is not None
        self.batch_size = loader.batch_size

    def of(self, batches: Iterable[list[int]], *, persistent: bool = False) -> DataLoader[Any]:
        """Return a DataLoader for batches of indices. If `persistent`, its workers serve all of its iterators."""
        loader = self._loader
        return DataLoader(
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
            generator=torch.Generator().manual_seed(torch.initial_seed()),
        )


def _shuffles(loader: DataLoader[Any], advice: str) -> bool:
    """Return whether a DataLoader shuffles. Raise InputError for a custom sampler, which would be ignored."""
    sampler = loader.sampler
    if loader.batch_size is not None and type(loader.batch_sampler) is BatchSampler:
        if type(sampler) is SequentialSampler:
            return False
        if type(sampler) is DistributedSampler:
            return sampler.shuffle
        if type(sampler) is RandomSampler and len(sampler) == len(sampler.data_source):
            return True
    if loader.batch_sampler is None:
        raise InputError(f"a DataLoader with batch_size=None cannot be shared; set a batch size. {advice}")
    custom = sampler if loader.batch_size is not None else loader.batch_sampler
    raise InputError(
        f"the run decides who gets which samples, so it cannot use the sampler {type(custom).__name__}; create "
        f"the DataLoader with batch_size= and shuffle= only, and do not let a Trainer group samples by length. "
        f"{advice}"
    )
