"""Read a file that splits a dataset across nodes: it has each node's label counts, or the indices of its samples."""

from __future__ import annotations

import io
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np

from topokit.errors import InputError, count, located, warn_of
from topokit.matrix import FloatArray, IntArray
from topokit.node_names import NodeNames, spelled
from topokit.skew.counts import FEWEST_INDICES, LabelCounts, read_label_counts
from topokit.text.columns import counts_up
from topokit.text.files import as_text, read_bytes, read_json, read_number, read_table

# The first bytes of these files.
NPY = b"\x93NUMPY"
ZIP = b"PK"
PICKLE = b"\x80"
FORMATS = "save it with json.dump as {node: [indices]}, or with np.savez as one array per node"
EXTRAS = 8  # a table of counts has at most this many columns beside its classes, such as numbers and totals


@dataclass(frozen=True, eq=False)
class SampleLists:
    """One list of numbers per node, in the order of a file, and the nodes' names if it has any."""

    lists: Sequence[FloatArray]
    names: Sequence[str] | None = None

    def unsorted(self, names: NodeNames) -> SampleLists:
        """Return lists that match as in topokit 0.10, in which ids such as 101, 17 and 9 kept the file's order."""
        ids = list(map(spelled, self.names or ()))
        numeric_order = sorted(ids, key=lambda name: (len(name), name))
        if counts_up(numeric_order) or not names.match(ids, "sample indices").note:
            return self
        return SampleLists(self.lists, [f"id {name}" for name in ids])

    def of_nodes(self, names: NodeNames, samples: int) -> tuple[list[IntArray], str]:
        """Check that the lists split a dataset of `samples` samples.

        Return them in the order of a schedule's nodes, and the note of `NodeNames.match`.
        """
        if len(self.lists) != names.nodes and not (self.names and names.removed):
            raise InputError(f"found sample indices for {count(len(self.lists), 'node')}, but there are {names.nodes}")
        called = list(map(str, self.names or range(len(self.lists))))
        for name, indices in zip(called, self.lists, strict=True):
            _require_indices(name, indices, samples)
        shares = [indices.astype(np.int64) for indices in self.lists]
        _require_disjoint(called, shares)
        rows, note = names.match(self.names, "sample indices")
        warn_of(note)
        return [shares[row] for row in rows], note


def read_partition(path: str, classes: Callable[[], int]) -> LabelCounts | SampleLists:
    """Read label counts as `as_label_counts` does, or else lists of sample indices.

    Both can be plain rows of numbers. Such rows are indices if they are too long to be counts, or if no number repeats
    and they cannot be read as counts. `classes` returns the dataset's number of classes, and is only called if needed.
    """
    data = read_bytes(path)
    with located(path):
        found = _lists(data)
    if found is None:
        return read_label_counts(path)
    if data.startswith(ZIP):
        return found
    lengths = [len(numbers) for numbers in found.lists]
    is_long = max(lengths) >= FEWEST_INDICES
    is_ragged = len(set(lengths)) > 1
    is_distinct = len(np.unique(np.concatenate(found.lists))) == sum(lengths)
    if is_long and is_ragged and is_distinct:
        return found
    try:
        counts = read_label_counts(path)
    except InputError:
        if is_distinct and (is_long or is_ragged):
            return found
        if not _is_too_long(max(lengths), classes):
            raise
        return found
    if _is_too_long(max(lengths), classes):
        return found
    return counts


def partition_of_json(data: bytes, classes: Callable[[], int]) -> tuple[LabelCounts | SampleLists, bool]:
    """Read a split that has no extra columns. Also return whether it was read as counts, but could be indices."""
    found = _lists(data)
    may_be_indices = False
    if found is not None:
        lengths = {len(numbers) for numbers in found.lists}
        numbers = np.concatenate(found.lists)
        may_be_indices = len(np.unique(numbers)) == len(numbers) and not (numbers % 1).any()
        is_certain = may_be_indices and (max(lengths) >= FEWEST_INDICES or numbers.max(initial=-1) < len(numbers))
        if is_certain or len(lengths) > 1 or max(lengths) > classes():
            return found, False
    return read_label_counts(read_json(as_text(data))), may_be_indices


def _is_too_long(length: int, classes: Callable[[], int]) -> bool:
    return length >= FEWEST_INDICES and length > classes() + EXTRAS


def _lists(data: bytes) -> SampleLists | None:
    """Return the lists of numbers in a file, or None if it holds anything else."""
    if data.startswith(PICKLE):
        raise InputError(f"the file is a pickle, which could run any code when it is read; {FORMATS}")
    if data.startswith((NPY, ZIP)):
        return _of_arrays(data)
    text = as_text(data)
    if not text.lstrip().startswith(("{", "[")):
        return _of_lines(text)
    try:
        content = read_json(text)
    except InputError as error:
        raise InputError(f"{error}; write the file with json.dump") from None
    if isinstance(content, dict):
        return _of_rows(list(content.values()), list(content))
    return _of_rows(content, None)


def _of_arrays(data: bytes) -> SampleLists | None:
    try:
        loaded = np.load(io.BytesIO(data), allow_pickle=False)
        if isinstance(loaded, np.ndarray):
            return _of_rows(list(loaded), None)
        found = _of_rows([loaded[name] for name in loaded.files], loaded.files)
    except Exception as error:  # NumPy raises many different exceptions on damaged files
        raise InputError(f"the file does not hold arrays of numbers ({error}); {FORMATS}") from None
    if found is None:
        raise InputError(f"the archive does not hold one list of sample indices per node; {FORMATS}")
    is_unnamed = loaded.files == [f"arr_{k}" for k in range(len(loaded.files))]  # the names that np.savez makes up
    if is_unnamed:
        return SampleLists(found.lists)
    return found


def _of_lines(text: str) -> SampleLists | None:
    """Read one line per node. Either all lines or none begin with a name, which may end in a colon."""
    separator = "," if "," in text else " "
    rows = [cells for _, cells in read_table(text.replace(":", separator)).rows]
    if ":" in text or all(read_number(cells[0]) is None for cells in rows):
        return _of_rows([cells[1:] for cells in rows], [cells[0] for cells in rows])
    return _of_rows(rows, None)


def _of_rows(rows: Sequence[Any], names: Sequence[str] | None) -> SampleLists | None:
    try:
        lists = [np.asarray(row, dtype=np.float64) for row in rows]
    except (TypeError, ValueError, OverflowError):
        return None
    if not lists or any(numbers.ndim != 1 for numbers in lists):
        return None
    return SampleLists(lists, names)


def _require_indices(node: str, indices: FloatArray, samples: int) -> None:
    if not indices.size:
        raise InputError(f"node {node} has no samples; every node needs training data")
    is_valid = (indices >= 0) & (indices < samples) & (indices == indices.round())
    if not is_valid.all():
        raise InputError(
            f"node {node} has the sample index {indices[~is_valid][0]:.15g}, but the training set has the indices 0 to "
            f"{samples - 1}"
        )


def _require_disjoint(nodes: Sequence[str], shares: Sequence[IntArray]) -> None:
    times = np.bincount(np.concatenate(shares))
    if times.max() > 1:
        sample = int(np.argmax(times > 1))
        owners = [node for node, share in zip(nodes, shares, strict=True) for _ in np.flatnonzero(share == sample)]
        raise InputError(
            f"sample {sample} is listed for node {owners[0]} and again for node {owners[1]}; expected each index at "
            "most once, or else label counts with one column per class of the dataset"
        )
