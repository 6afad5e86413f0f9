"""Checksums of the data and of the initial model, to check that all ranks and every resumed run have the same.

What a dataset holds in memory counts whole: its tensors, arrays, tables and long texts, and its lists and dictionaries
with an entry for each sample. Files are too slow for that, so a few samples are read as well.
"""

from __future__ import annotations

import math
import os
from collections import UserDict
from collections.abc import Collection, Iterator, Mapping, Sequence, Sized
from contextlib import suppress
from dataclasses import fields, is_dataclass
from itertools import chain
from numbers import Number
from pathlib import PurePath
from typing import Any, cast

import numpy as np
import torch
from scipy import sparse
from torch import Tensor, nn

from topokit.text.frames import is_frame
from topokit_trainer.common.batches import group_by
from topokit_trainer.common.checksums import Checksum, Checksums, checksum_of, checksum_of_readings
from topokit_trainer.common.seeding import seeded_global_rngs
from topokit_trainer.runner.local.calls import Batch, clone_tensors, run_forward, tensors_in
from topokit_trainer.runner.local.copies import ModelCopier
from topokit_trainer.runner.local.data import Data
from topokit_trainer.runner.local.samples import Samples

CHECKED_SAMPLES = 32  # of each dataset
READINGS = 3  # of each of them; an augmentation with its own generator may well repeat itself once
MAX_SEARCHED_ITEMS = 100  # a longer container holds neither columns nor datasets
MAX_PATH_LENGTH = 4096  # a longer text is data; a shorter one may name a folder, which may move
SAMPLES_PER_GROUP = 256  # the entries of a list that are joined into one array
SHARD_OFFSETS = "_offsets"  # of a Hugging Face table; they depend on the number of processes that wrote it
QUANTIZED_TOLERANCE = 0.02  # another processor rounds a few weights to the next code


def data_checksums(data: Data) -> dict[str, Checksums]:
    """Return the checksums of the training set and the test set."""
    known: dict[int, Checksum] = {}  # two subsets often share their dataset
    return {
        "training data": _checksums_of_samples(Samples.of(data.train), known),
        "test data": _checksums_of_samples(Samples.of(data.test), known),
    }


def _checksums_of_samples(samples: Samples, known: dict[int, Checksum]) -> Checksums:
    in_memory = {}
    for name, column in _columns(samples.dataset, "dataset", len(samples), set()):
        if id(column) not in known:
            known[id(column)] = checksum_of(_arrays_of_column(column))
        in_memory[name] = known[id(column)]
    return {"its size": Checksum(str(len(samples))), **_checksums_of_readings(samples), **in_memory}


def _checksums_of_readings(samples: Samples) -> Checksums:
    """Read a few samples. Leave out their inputs or targets if a generator of the dataset's own changes them."""
    indices = samples.spot_check_indices(CHECKED_SAMPLES)
    if samples.tensors is None:
        readings = np.array([samples.read_singly(indices, _sums_of_batch) for _ in range(READINGS)])
    else:  # plain tensors need no collation, and are the same in every reading
        readings = np.array([[_sums_of_batch(samples[index]) for index in indices]])
    inputs, targets, epsilons = readings.transpose(2, 0, 1)
    checksums = {}
    for name, sums in (("its inputs", inputs), ("its targets", targets)):
        if (sums == sums[0]).all():
            checksums[name] = checksum_of_readings(sums[0], float(epsilons.max()))
    return checksums


def _sums_of_batch(batch: Batch) -> list[float]:
    """Return a sum of the inputs, one of the targets, and the precision of their coarsest dtype."""
    epsilons = [torch.finfo(x.dtype).eps for part in batch for x in tensors_in(part) if x.is_floating_point()]
    return [*map(_weighted_sum, batch), max(epsilons, default=0.0)]


def _weighted_sum(value: Any) -> float:
    total = 0.0
    for tensor in tensors_in(value):
        values = tensor.detach().cpu().to_dense().real.flatten().double().nan_to_num(0, 0, 0)
        total += float(values @ torch.arange(len(values), dtype=torch.float64).cos())  # so that the order counts
    return total


def _columns(value: Any, name: str, size: int, seen: set[int]) -> Iterator[tuple[str, Any]]:
    """Yield the data in a dataset of `size` samples, or in one of its attributes, each with its path."""
    if id(value) in seen or isinstance(value, np.memmap | nn.Module):
        return
    seen.add(id(value))
    if isinstance(value, str | bytes):
        if len(value) > MAX_PATH_LENGTH:
            yield name, value
    elif _is_array_or_table(value):
        yield name, value
    elif isinstance(value, list | tuple | range):
        if _has_entry_for_each_sample(value, size):
            yield name, value
        elif len(value) <= MAX_SEARCHED_ITEMS:
            for place, entry in enumerate(value):
                yield from _columns(entry, f"{name}[{place}]", size, seen)
    elif isinstance(value, dict | UserDict):
        yield from _columns_of_mapping(value, name, size, seen)
    elif isinstance(value, Sized) and hasattr(value, "__getitem__"):  # the dataset, or one that it wraps
        for attribute, entry in getattr(value, "__dict__", {}).items():
            if attribute != SHARD_OFFSETS:
                yield from _columns(entry, f"{name}.{attribute}", len(value), seen)


def _columns_of_mapping(mapping: Mapping[Any, Any], name: str, size: int, seen: set[int]) -> Iterator[tuple[str, Any]]:
    """Yield a dictionary that is a column, or else the columns in its entries."""
    if _has_entry_for_each_sample(mapping.values(), size) and all(isinstance(key, str | Number) for key in mapping):
        yield name, mapping
    elif len(mapping) <= MAX_SEARCHED_ITEMS and all(isinstance(key, str) for key in mapping):
        for key, entry in mapping.items():
            yield from _columns(entry, f"{name}[{key!r}]", size, seen)


def _has_entry_for_each_sample(entries: Collection[Any], size: int) -> bool:
    """Return whether a container is a column. It may have the entries of other splits too. One with gaps is a cache."""
    is_long_enough = len(entries) == size or len(entries) > max(size, MAX_SEARCHED_ITEMS)
    return is_long_enough and all(entry is not None for entry in entries)


def _is_array_or_table(value: Any) -> bool:
    if isinstance(value, Tensor | np.ndarray):
        return value.ndim > 0
    is_series = type(value).__name__ == "Series"  # of pandas or polars
    return sparse.issparse(value) or is_frame(value) or is_series or _is_arrow_table_in_memory(value)


def _is_arrow_table_in_memory(value: Any) -> bool:
    return type(value).__name__ == "InMemoryTable"  # of Hugging Face's datasets


def _arrays_of_column(column: Any) -> Iterator[Any]:
    """Yield the content of one of the `_columns`, as dense tensors and arrays of numbers."""
    if isinstance(column, Tensor):
        if column.layout == torch.strided:
            yield from _without_overlap(column)
        else:
            entries = column.detach().to_sparse_coo().coalesce()
            yield from (entries.indices(), entries.values())
    elif isinstance(column, str | bytes):
        yield _array_of_texts([column]) if isinstance(column, str) else np.frombuffer(column, np.uint8)
    elif isinstance(column, list | tuple | range):
        for start in range(0, len(column), SAMPLES_PER_GROUP):
            yield from _arrays_of_entries(column[start : start + SAMPLES_PER_GROUP])
    elif sparse.issparse(column):
        matrix = cast(Any, column).tocoo()
        yield from (matrix.row, matrix.col, matrix.data)
    elif isinstance(column, dict | UserDict):
        yield from _arrays_of_column([column[key] for key in sorted(column, key=str)])
    elif _is_arrow_table_in_memory(column):
        yield from _arrays_of_column(column.to_pandas())
    elif is_frame(column):
        for heading in column.columns:
            yield from _arrays_of_column(np.asarray(column[heading]))
    elif np.asarray(column).dtype.kind in "OSUT":  # objects and texts
        yield from _arrays_of_column(np.asarray(column).tolist())
    else:
        yield from _without_overlap(np.asarray(column))


def _without_overlap(array: Any) -> Iterator[Any]:
    """Yield a tensor or an array. For sliding windows, which may be far too large to copy, yield their series."""
    if isinstance(array, Tensor):
        strides = array.stride()
    else:
        strides = tuple(stride // array.itemsize for stride in array.strides)
    span = 1 + sum((length - 1) * abs(stride) for length, stride in zip(array.shape, strides, strict=True))
    if 0 in array.shape or span >= math.prod(array.shape):
        yield array
        return
    yield np.array([array.shape, strides])
    if isinstance(array, Tensor):
        yield array.as_strided((span,), (1,))
    else:
        forwards = np.flip(array, tuple(axis for axis, stride in enumerate(strides) if stride < 0))
        yield np.lib.stride_tricks.as_strided(forwards, (span,), (array.itemsize,))


def _arrays_of_entries(entries: Sequence[Any]) -> Iterator[Any]:
    """Yield the numbers and texts in some entries of a list. Objects of other types are left out."""
    kinds = set(map(type, entries))
    if len(kinds) > 1:
        yield _array_of_texts([type(entry).__name__ for entry in entries])
        for same_type in group_by(entries, type):
            yield from _arrays_of_entries(same_type)
    elif kinds:
        yield from _arrays_of_one_type(entries)


def _arrays_of_one_type(entries: Sequence[Any]) -> Iterator[Any]:
    first = entries[0]
    if isinstance(first, Number | np.bool_):
        numbers = np.array(entries)
        yield _array_of_texts(list(map(str, entries))) if numbers.dtype.hasobject else numbers
    elif isinstance(first, bytes):
        yield np.frombuffer(b"\0".join(entries), np.uint8)
    elif isinstance(first, str | PurePath):
        texts = list(map(str, entries))
        start = len(os.path.commonprefix(texts))  # noqa: RUF071 (any text; files may move to another folder)
        yield _array_of_texts([text[start:] for text in texts])
    elif isinstance(first, Tensor) and all(entry.layout == torch.strided for entry in entries):
        yield torch.cat([entry.detach().cpu().reshape(-1) for entry in entries])
    elif _is_array_or_table(first) and not isinstance(first, np.memmap):
        for entry in entries:
            yield from _arrays_of_column(entry)
    else:
        for part in _parts_of_entries(entries):
            yield from _arrays_of_entries(part)


def _parts_of_entries(entries: Sequence[Any]) -> Iterator[Sequence[Any]]:
    """Split containers of one type into lists, each of which has one field of all of them if they have fields."""
    first = entries[0]
    if isinstance(first, dict | UserDict):
        for key in dict.fromkeys(chain.from_iterable(entries)):
            yield [entry[key] for entry in entries if key in entry]
    elif is_dataclass(first):
        for field in fields(first):
            yield [getattr(entry, field.name, None) for entry in entries]
    elif isinstance(first, tuple) and len(set(map(len, entries))) == 1:
        yield from zip(*entries, strict=True)
    elif isinstance(first, list | tuple):
        yield list(map(len, entries))
        yield list(chain.from_iterable(entries))


def _array_of_texts(texts: list[str]) -> Any:
    return np.frombuffer("\0".join(texts).encode(errors="replace"), np.uint8)


def model_checksums(model: nn.Module) -> Checksums:
    """Return a checksum of each parameter and buffer, whether it is trained, frozen or non-persistent."""
    checksums = {}
    for name, tensor in [*model.named_parameters(), *model.named_buffers()]:
        with suppress(RuntimeError, TypeError, ValueError):  # a subclass may hide its values, and a lazy one has none
            checksums[name] = _checksum_of_tensor(tensor)
    return checksums


def _checksum_of_tensor(tensor: Tensor) -> Checksum:
    values = tensor.detach()
    if hasattr(values, "__tensor_flatten__"):  # a quantized subclass, as in torchao
        return checksum_of([values.dequantize()], QUANTIZED_TOLERANCE)
    if values.layout != torch.strided:
        entries = values.to_sparse_coo().coalesce()
        return checksum_of([entries.indices(), entries.values()])
    if isinstance(tensor, nn.Parameter) and values.dtype in (torch.int8, torch.uint8):
        return checksum_of([values], QUANTIZED_TOLERANCE)
    return checksum_of([values])


def unused_buffers(
    copier: ModelCopier, inputs: Any, device: torch.device, autocast: bool, names: Collection[str]
) -> set[str]:
    """Return the buffers among `names`, if the model's outputs depend on none of them, and otherwise nothing.

    Such a buffer may come from ``torch.empty``, and have other values at each start.
    """
    buffers = {name for name, _ in copier.template.named_buffers() if name in names}
    if not buffers:
        return set()
    try:
        expected = _outputs_with_spoilt_buffers(copier, inputs, device, autocast, ())
        found = _outputs_with_spoilt_buffers(copier, inputs, device, autocast, buffers)
        torch.testing.assert_close(found, expected)
    except Exception:  # the model may also fail on the spoilt values, with any error
        return set()
    return buffers if expected else set()


@torch.no_grad()
def _outputs_with_spoilt_buffers(
    copier: ModelCopier, inputs: Any, device: torch.device, autocast: bool, names: Collection[str]
) -> list[Tensor]:
    """Return the outputs of a copy of the model in evaluation and in training, with NaN or other values in `names`."""
    model = copier.independent_copy()
    for name in names:
        buffer = model.get_buffer(name)
        if buffer.is_floating_point() or buffer.is_complex():
            buffer.fill_(torch.nan)
        else:
            buffer.copy_(buffer == 0)  # a valid index, because an invalid one would end a GPU's process
    outputs = []
    for is_training in (False, True):
        model.train(is_training)
        with seeded_global_rngs(0, device):
            outputs += tensors_in(run_forward(model, clone_tensors(inputs), device, autocast))
    return outputs
