"""A site's share of the batches of a user's DataLoader, for map-style and for iterable datasets."""

from __future__ import annotations

from collections.abc import Generator, Iterator, Mapping
from copy import deepcopy
from itertools import count
from typing import Any, TypeAlias

import numpy as np
import torch
from torch import Tensor
from torch.utils.data import DataLoader, IterableDataset

from topokit.errors import InputError
from topokit_trainer.common.default_device import replacing_default_device
from topokit_trainer.elastic.data.batch_queue import OWN_DATA, BatchQueue
from topokit_trainer.elastic.site.shares import samples_of
from topokit_trainer.mixer.agreement import short_hash
from topokit_trainer.mixer.fingerprints import digest
from topokit_trainer.mixer.sampling import IndexedLoader, RandomStates, device_of_draws, reads_in_order


class IndexedSource:
    """Loads this rank's batches of a map-style dataset, using a new DataLoader with the user's DataLoader settings.

    Attributes
    ----------
    data : list
        A description of the dataset and the batch size, which must be equal on all sites.
    """

    def __init__(self, loader: DataLoader[Any]) -> None:
        self._loader = IndexedLoader(loader, OWN_DATA)
        self._loader.require_plain_sampler()
        self._shuffle = not reads_in_order(loader)
        self.data: list[int | str] = [self._loader.samples, self._loader.batch_size]
        if not self._shuffle:
            self.data.append("not shuffled")

    def batches(self, queue: BatchQueue) -> Generator[Any]:
        """Yield this rank's batches indefinitely."""
        while True:
            queue.restart(self.data)
            for batch in self._loader.of(self._indices(queue)):
                if queue.is_outdated():
                    break
                queue.use(queue.ranks.size)
                yield batch

    def _indices(self, queue: BatchQueue) -> Iterator[list[int]]:
        loader = self._loader
        while True:
            yield samples_of(_draw_for_rank(queue), loader.batch_size, loader.samples, shuffle=self._shuffle)


class StreamSource:
    """Loads this rank's batches of an iterable dataset.

    Batches are numbered by their position in the stream. Every rank reads the whole stream, and yields only the batches
    that are assigned to it. The stream restarts when it ends. A skipped batch stays in memory as long as it could still
    be assigned to this site.

    Attributes
    ----------
    data : list
        A description of the stream and the batch size, which must be equal on all sites.
    """

    def __init__(self, loader: DataLoader[Any]) -> None:
        if not getattr(loader, "in_order", True):
            raise InputError("sites can share a stream only in a fixed order; pass in_order=True to the DataLoader")
        self.loader = loader
        self._rewind()
        first = self._read()
        self._skipped = {0: first}
        # Each worker reads its own part of a stream, so the number of workers determines the order of batches.
        workers = max(loader.num_workers, 1)
        stream = f"a stream with {workers} readers whose first batch has the hash {hash_of(first)}"
        self.data: list[int | str] = [stream, loader.batch_size or 1]

    def batches(self, queue: BatchQueue) -> Generator[Any]:
        """Yield this rank's batches indefinitely."""
        if any(data != self.data for data in queue.ranks.gather(self.data)):
            raise InputError(
                f"the ranks of {queue.site} read different streams; seed the shuffling, and do not split the stream "
                f"by rank. {OWN_DATA}"
            )
        queue.restart(self.data)
        while True:
            number = _draw_for_rank(queue)
            queue.use(queue.ranks.size)
            yield self._batch(number, queue)

    def _batch(self, number: int, queue: BatchQueue) -> Any:
        if number in self._skipped:
            return self._skipped.pop(number)
        may_return = queue.shares.may_return(queue.site)

        def is_open(other: int) -> bool:
            return other >= queue.shares.fresh or other in may_return

        self._skipped = {other: batch for other, batch in self._skipped.items() if is_open(other)}
        if number < self._position:  # this site lost its steps and rejoined, and was assigned an old batch again
            self._rewind()
        while self._position < number:
            other = self._position
            batch = self._read()
            if is_open(other):
                self._skipped[other] = deepcopy(batch)  # copy, since each worker tensor holds a file descriptor
        return self._read()

    def _rewind(self) -> None:
        self._stream = self._passes()
        self._position = 0
        self._random_states = RandomStates.seeded()

    def _read(self) -> Any:
        """Read the next batch with the stream's own random state, because the global state differs between sites."""
        outside = RandomStates.current()
        self._random_states.restore()
        try:
            self._position += 1
            with replacing_default_device(device_of_draws(self.loader)):  # the states are those of the CPU
                return next(self._stream)
        finally:
            self._random_states = RandomStates.current()
            outside.restore()

    def _passes(self) -> Iterator[Any]:
        for epoch in count():
            if hasattr(self.loader.dataset, "set_epoch"):
                self.loader.dataset.set_epoch(epoch)
            is_empty = True
            for batch in self.loader:
                is_empty = False
                yield batch
            if is_empty:
                raise InputError(
                    f"the training stream has no batch in pass {epoch + 1}; its __iter__ must start from the beginning"
                )


Source: TypeAlias = IndexedSource | StreamSource


def source_of(loader: Any) -> Source:
    """Wrap a user's DataLoader in a `Source`. Raise InputError if sites cannot share the DataLoader."""
    if not isinstance(loader, DataLoader):
        raise InputError(f"sites can share the batches of one DataLoader, not of a {type(loader).__name__}. {OWN_DATA}")
    if isinstance(loader.dataset, IterableDataset):
        return StreamSource(loader)
    return IndexedSource(loader)


def _draw_for_rank(queue: BatchQueue) -> int:
    """Reserve one batch for each rank of the site, and return the number of this rank's batch."""
    numbers = [queue.draw() for _ in range(queue.ranks.size)]
    return numbers[queue.ranks.rank]


def hash_of(batch: Any) -> str:
    """Return a short hash of a batch. Of objects other than dense tensors and built-in types, only the type counts."""
    return short_hash(repr(_contents(batch)))[:8]


def _contents(value: Any) -> Any:
    """Return the contents of a batch in a form whose ``repr`` is complete, and the same in every process."""
    if isinstance(value, Tensor) and value.layout == torch.strided and not value.is_nested:
        return digest(value)
    if isinstance(value, np.ndarray):
        return _contents(value.tolist())
    if isinstance(value, Mapping):
        return [_contents(value[key]) for key in sorted(value, key=str)]
    if isinstance(value, list | tuple):
        return [_contents(item) for item in value]
    return value if isinstance(value, str | bytes | int | float) else type(value).__name__
