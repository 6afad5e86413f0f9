"""Give the datasets their workers, and name the settings of the user's DataLoaders that do not apply."""

from __future__ import annotations

from collections.abc import Sized
from contextlib import suppress
from dataclasses import replace
from typing import Any, cast
from weakref import WeakValueDictionary

from torch.utils.data import DataLoader, SequentialSampler, Subset, TensorDataset

from topokit.errors import join_with_and
from topokit_trainer.common.messages import warn
from topokit_trainer.common.ranks.world import World
from topokit_trainer.common.seeding import keyed_seed
from topokit_trainer.runner.config import TrainConfig
from topokit_trainer.runner.local.data import Data
from topokit_trainer.runner.local.samples import Samples, is_unmodified_dataset

# The datasets of runs without workers, by their ids.
_DATASETS_READ_WITHOUT_WORKERS: WeakValueDictionary[int, Any] = WeakValueDictionary()


def with_workers(data: Data, config: TrainConfig, world: World) -> Data:
    """Return the datasets as `Samples`, with ``--loader-workers`` or else with the workers of their DataLoaders."""
    parts = [replace(Samples.of(part), device=world.device) for part in (data.train, data.test)]
    counts = [config.loader_workers or getattr(part.loader, "num_workers", 0) for part in parts]
    # Both may be parts of one dataset, which this process must leave untouched if any worker reads it.
    min_workers = 1 if any(counts) else 0
    seed = keyed_seed(config.seed, "workers", world.rank)
    return Data(*(part.with_workers(max(count, min_workers), seed) for part, count in zip(parts, counts, strict=True)))


def with_batch_size_of_loader(config: TrainConfig, data: Data) -> TrainConfig:
    """Return the settings with the batch size of the training DataLoader, unless they have their own."""
    size = Samples.of(data.train).batch_size
    if not config.omits_batch_size or size in (None, 1):  # 1 is the default of a loader that only sets `collate_fn`
        return config
    return replace(config, batch_size=size)


def notes_on_data_loading(data: Data, config: TrainConfig) -> list[str]:
    """Say where the samples are not read as in a plain loop."""
    train = Samples.of(data.train)
    test = Samples.of(data.test)
    notes = train.notes()
    if train.batch_size not in (None, 1, config.batch_size):
        notes.append(f"each node uses --batch-size {config.batch_size}, not the DataLoader's {train.batch_size}")
    for name, samples in (("training", train), ("test", test)):
        if samples.loader is not None:
            unused = _unused_loader_settings(samples, samples.loader, is_training=samples is train)
            if unused:
                notes.append(f"not used from the {name} DataLoader: {join_with_and(unused)}")
        if _was_read_without_workers(samples):
            warn(
                f"an earlier run has read the {name} data without workers; if it keeps a file open, create it anew, "
                "or the workers will share that file and read wrong samples"
            )
    return notes


def _unused_loader_settings(samples: Samples, loader: DataLoader[Any], is_training: bool) -> list[str]:
    workers = samples.workers.count if samples.workers else 0
    sampler = loader.sampler
    is_partial = len(cast(Sized, sampler)) != len(samples)
    settings = {
        "num_workers": loader.num_workers not in (0, workers),
        "worker_init_fn": loader.worker_init_fn is not None and not workers,
        "shuffle=False": is_training and isinstance(sampler, SequentialSampler),
        "drop_last": loader.drop_last and not is_training,
        "sampler": is_partial or getattr(sampler, "replacement", False),
        f"{type(loader).__name__}.__iter__": type(loader).__iter__ is not DataLoader.__iter__,
    }
    return [name for name, is_unused in settings.items() if is_unused]


def _was_read_without_workers(samples: Samples) -> bool:
    """Return whether workers get a dataset that an earlier run has read in this process. Remember this run's."""
    dataset = samples.dataset
    while isinstance(dataset, Subset):
        dataset = dataset.dataset
    if samples.workers:
        return id(dataset) in _DATASETS_READ_WITHOUT_WORKERS and not is_unmodified_dataset(dataset, TensorDataset)
    with suppress(TypeError):  # a list has no weak references, and opens no file
        _DATASETS_READ_WITHOUT_WORKERS[id(dataset)] = dataset
    return False
