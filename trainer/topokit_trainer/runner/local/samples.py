"""Read batches from a dataset, in this process or in the workers of a DataLoader.

Each batch is read under its own seed, so random augmentation depends neither on the rank nor on the workers, and a
resumed run repeats it.
"""

from __future__ import annotations

import gc
import signal
import sys
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.utils import data as torch_data
from torch.utils.data import DataLoader, Dataset, Subset, TensorDataset, default_collate

from topokit.errors import InputError
from topokit.matrix import IntArray
from topokit.system.garbage import collector_paused
from topokit_trainer.common.seeding import CPU, keyed_generator, seeded
from topokit_trainer.runner.local.calls import Batch, cloned
from topokit_trainer.runner.local.forms import Signature

UNIFORM_SAMPLERS = (torch_data.SequentialSampler, torch_data.RandomSampler, torch_data.DistributedSampler)


class Request(NamedTuple):
    """The samples of a batch, and the seed of their augmentation."""

    indices: Iterable[int]
    seed: int = 0


def collate(samples: list[Any]) -> Any:
    """Stack samples as a DataLoader does, except that a list of numbers counts as a tensor."""
    try:
        return default_collate([_with_tensors(sample, is_whole=True) for sample in samples])
    except (RuntimeError, TypeError, ValueError, KeyError) as error:
        raise InputError(
            "samples cannot be stacked into a batch; they must all have the same shape, and consist of tensors, "
            f"arrays, numbers or strings: {error}. Convert them, or pass DataLoaders with a collate_fn"
        ) from error


def _with_tensors(value: Any, is_whole: bool = False) -> Any:
    if isinstance(value, Mapping):
        return {key: _with_tensors(entry) for key, entry in value.items() if entry is not None}
    if type(value) not in (list, tuple):
        return value
    first = value
    while isinstance(first, list) and first:
        first = first[0]
    if isinstance(first, int | float) and not is_whole:
        return torch.as_tensor(value)
    return [_with_tensors(entry) for entry in value]


@dataclass(frozen=True, eq=False)
class Samples(Dataset[Any]):
    """A map-style dataset, together with the way in which its samples become inputs and targets."""

    dataset: Any
    collate_fn: Callable[[list[Any]], Any] = collate
    batch_size: int | None = None  # that of the user's DataLoader
    signature: Signature = field(default_factory=Signature)
    workers: int = 0
    device: torch.device = CPU

    @classmethod
    def of(cls, source: Any) -> Samples:
        """Convert a dataset or a DataLoader."""
        if not isinstance(source, DataLoader):
            return source if isinstance(source, Samples) else cls(source)
        dataset = source.dataset
        sampler = source.sampler if source.batch_size else source.batch_sampler
        if isinstance(sampler, torch_data.SubsetRandomSampler):
            dataset = Subset(dataset, [int(index) for index in sampler.indices])
        elif type(sampler) not in UNIFORM_SAMPLERS:
            found = "batch_size=None" if sampler is None else f"a {type(sampler).__name__}"
            raise InputError(
                f"a DataLoader with {found} cannot be used, because each node draws batches from its own share of the "
                "samples; pass the dataset, or a Subset that selects or repeats samples"
            )
        return cls(dataset, collate if source.collate_fn is default_collate else source.collate_fn, source.batch_size)

    def __len__(self) -> int:
        return len(self.dataset)

    def __getitem__(self, index: int) -> Any:
        return self.dataset[index]

    @property
    def tensors(self) -> tuple[Tensor, Tensor] | None:
        """All inputs and targets, if indexing them gives the same batches as reading the samples one by one."""
        is_pair = is_plain(self.dataset, TensorDataset) and len(self.dataset.tensors) == 2
        return self.dataset.tensors if is_pair and self.collate_fn is collate and self.signature.required < 2 else None

    def collated(self, indices: Iterable[int]) -> tuple[Any, int]:
        """Return a batch as a DataLoader would, and its size."""
        samples = [self.dataset[int(index)] for index in indices]
        return self.collate_fn(samples), len(samples)

    def read(self, request: Request) -> Batch:
        """Return the inputs and the targets of one batch."""
        with seeded(request.seed, self.device):
            return self.signature.split(*self.collated(request.indices))

    def read_singly(self, indices: Iterable[int], keep: Callable[[Any, Any], Any]) -> list[Any]:
        """Read each sample as a batch of its own, since shapes may differ. Return ``keep(inputs, targets)`` of each."""
        with seeded(0, self.device):
            return [keep(*self.signature.split(*self.collated([index]))) for index in indices]

    def spot_check(self, count: int) -> IntArray:
        """Return the indices of at most `count` random samples. They depend only on the size of the dataset."""
        return keyed_generator(0, "spot check").choice(len(self), min(count, len(self)), replace=False)

    def load(self, requests: Iterable[Request]) -> Iterator[Batch]:
        """Return the requested batches in order. Workers read ahead, and end when the iterator is dropped."""
        if not self.workers:
            return map(self.read, requests)
        loader = DataLoader(
            _Batches(self),
            batch_size=None,
            sampler=requests,
            collate_fn=tuple,
            num_workers=self.workers,
            pin_memory=self.device.type == "cuda",
            worker_init_fn=_prepare_worker,
            # Ranks inherit the launcher's start method, which would have to pickle the dataset and its lambdas.
            multiprocessing_context="fork" if sys.platform == "linux" else None,
            generator=torch.Generator(),  # otherwise the loader draws from the global one
        )
        with collector_paused():  # forked workers must not collect before `_prepare_worker`
            batches = iter(loader)
        return (self.signature.split(*batch) for batch in batches)


def is_plain(dataset: Any, kind: type[Any]) -> bool:
    """Return whether a dataset is of a kind, and does not override how its samples are read or counted."""
    own = type(dataset)
    return isinstance(dataset, kind) and own.__getitem__ is kind.__getitem__ and own.__len__ is kind.__len__


class _Batches(Dataset[Any]):
    """The dataset of the workers, whose items are whole batches."""

    def __init__(self, samples: Samples) -> None:
        self.samples = samples

    def __getitem__(self, request: Request) -> tuple[Any, int]:
        with seeded(request.seed):
            return self.samples.collated(request.indices)


def _prepare_worker(worker: int) -> None:
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # after Ctrl-C, the run still needs the batches of its round
    # A forked worker inherits garbage, but no threads. Destroying an object that joins its threads, such as a TCPStore,
    # would crash or hang.
    gc.freeze()
    gc.enable()


class Prefetcher:
    """Lets workers read each node's next batches. The nodes may advance at different speeds.

    ``request(node, number)`` describes a node's batch.
    """

    def __init__(self, samples: Samples, request: Callable[[int, int], Request]) -> None:
        self.samples = samples
        self.request = request
        self._expected: dict[int, int] = {}  # the number of each node's next batch
        self._ahead: dict[int, int] = {}  # how many of each node's batches are ready or being read
        self._pending: deque[tuple[int, int]] = deque()
        self._ready: dict[tuple[int, int], Batch] = {}
        self._loaded: Iterator[Batch] | None = None

    def get(self, node: int, number: int) -> Batch:
        """Return a node's batch. A first, repeated or unexpected one is read in this process."""
        if not self.samples.workers or number < self._expected.get(node, 0):
            return self.samples.read(self.request(node, number))
        if number == self._expected.get(node):
            batch = self._wait_for((node, number))
            self._ahead[node] -= 1
        else:
            if self._ahead.get(node):  # the workers are reading the wrong batches
                self.close()
            batch = self.samples.read(self.request(node, number))
            self._ahead[node] = 0
        self._expected[node] = number + 1
        return batch

    def close(self) -> None:
        """End the workers. They start again if more batches are needed."""
        self._loaded = None
        self._ahead = dict.fromkeys(self._ahead, 0)
        self._pending.clear()
        self._ready.clear()

    def _wait_for(self, wanted: tuple[int, int]) -> Batch:
        self._loaded = self._loaded or self.samples.load(self._requests())
        while wanted not in self._ready:
            batch = next(self._loaded)
            key = self._pending.popleft()
            # Unless it is pinned, a worker's tensor holds a file open, and many nodes would exhaust the limit.
            self._ready[key] = batch if key == wanted or self.samples.device.type == "cuda" else cloned(batch)
        return self._ready.pop(wanted)

    def _requests(self) -> Iterator[Request]:
        while True:
            node = min(self._ahead, key=lambda node: (self._ahead[node], self._expected[node]))
            self._pending.append((node, self._expected[node] + self._ahead[node]))
            self._ahead[node] += 1
            yield self.request(*self._pending[-1])
