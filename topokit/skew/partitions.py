"""Read a file that splits a dataset across nodes: it has each node's label counts, or the indices of its samples."""

from __future__ import annotations

import io
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np

from topokit.errors import InputError, count, prefixing_errors, warn_user
from topokit.matrix import FloatArray, IntArray
from topokit.node_names import NodeNames
from topokit.skew.counts import MIN_INDEX_LIST_LENGTH, LabelCounts, read_label_counts
from topokit.text.cells import read_table
from topokit.text.files import decode_text, read_bytes, read_json, read_number

# The first bytes of these files.
NPY_MAGIC = b"\x93NUMPY"
ZIP_MAGIC = b"PK"
PICKLE_MAGIC = b"\x80"
SAVE_INDICES_ADVICE = "save it with json.dump as {node: [indices]}, or with np.savez as one array per node"
MAX_EXTRA_COLUMNS = 8  # a table of counts has at most this many columns beside its classes, such as numbers and totals


@dataclass(frozen=True, eq=False)
class SampleLists:
    """One list of numbers per node, in the order of a file, and the nodes' names if it has any."""

    lists: Sequence[FloatArray]
    names: Sequence[str] | None = None

    def of_nodes(self, names: NodeNames, samples: int) -> tuple[list[IntArray], str]:
        """Check that the lists split a dataset of `samples` samples.

        Return them in the order of a schedule's nodes, and the note of `NodeNames.match`.
        """
        if len(self.lists) != names.nodes and not (self.names and names.removed):
            raise InputError(f"found sample indices for {count(len(self.lists), 'node')}, but there are {names.nodes}")
        node_names = list(map(str, self.names or range(len(self.lists))))
        for name, indices in zip(node_names, self.lists, strict=True):
            _require_valid_indices(name, indices, samples)
        shares = [indices.astype(np.int64) for indices in self.lists]
        _require_disjoint(node_names, shares)
        rows, note = names.match(self.names, "sample indices")
        if names.is_given or names.has_names:  # a built-in topology fits any rows
            warn_user(note)
        return [shares[row] for row in rows], note


def read_partition(path: str, classes: Callable[[], int]) -> LabelCounts | SampleLists:
    """Read label counts as `as_label_counts` does, or else lists of sample indices.

    Both can be plain rows of numbers. Such rows are indices if they are too long to be counts, or if no number repeats
    and they cannot be read as counts. `classes` returns the dataset's number of classes, and is only called if needed.
    """
    data = read_bytes(path)
    with prefixing_errors(path):
        sample_lists = _parse_sample_lists(data)
    if sample_lists is None:
        return read_label_counts(path)
    if data.startswith(ZIP_MAGIC):
        return sample_lists
    lengths = [len(numbers) for numbers in sample_lists.lists]
    is_long = max(lengths) >= MIN_INDEX_LIST_LENGTH
    is_ragged = len(set(lengths)) > 1
    is_distinct = len(np.unique(np.concatenate(sample_lists.lists))) == sum(lengths)
    if is_long and is_ragged and is_distinct:
        return sample_lists
    try:
        counts = read_label_counts(path)
    except InputError:
        if is_distinct and (is_long or is_ragged):
            return sample_lists
        if not _is_too_long_for_counts(max(lengths), classes):
            raise
        return sample_lists
    if _is_too_long_for_counts(max(lengths), classes):
        return sample_lists
    return counts


def partition_of_json(data: bytes, classes: Callable[[], int]) -> tuple[LabelCounts | SampleLists, bool]:
    """Read a split that has no extra columns. Also return whether it was read as counts, but could be indices."""
    sample_lists = _parse_sample_lists(data)
    may_be_indices = False
    if sample_lists is not None:
        lengths = {len(numbers) for numbers in sample_lists.lists}
        numbers = np.concatenate(sample_lists.lists)
        may_be_indices = len(np.unique(numbers)) == len(numbers) and not (numbers % 1).any()
        is_certain = may_be_indices and (
            max(lengths) >= MIN_INDEX_LIST_LENGTH or numbers.max(initial=-1) < len(numbers)
        )
        if is_certain or len(lengths) > 1 or max(lengths) > classes():
            return sample_lists, False
    return read_label_counts(read_json(decode_text(data))), may_be_indices


def _is_too_long_for_counts(length: int, classes: Callable[[], int]) -> bool:
    return length >= MIN_INDEX_LIST_LENGTH and length > classes() + MAX_EXTRA_COLUMNS


def _parse_sample_lists(data: bytes) -> SampleLists | None:
    """Return the lists of numbers in a file, or None if it holds anything else."""
    if data.startswith(PICKLE_MAGIC):
        raise InputError(f"the file is a pickle, which could run any code when it is read; {SAVE_INDICES_ADVICE}")
    if data.startswith((NPY_MAGIC, ZIP_MAGIC)):
        return _sample_lists_from_numpy(data)
    text = decode_text(data)
    if not text.lstrip().startswith(("{", "[")):
        return _sample_lists_from_text(text)
    try:
        content = read_json(text)
    except InputError as error:
        raise InputError(f"{error}; write the file with json.dump") from None
    if isinstance(content, dict):
        return _sample_lists_from_rows(list(content.values()), list(content))
    return _sample_lists_from_rows(content, None)


def _sample_lists_from_numpy(data: bytes) -> SampleLists | None:
    try:
        loaded = np.load(io.BytesIO(data), allow_pickle=False)
        if isinstance(loaded, np.ndarray):
            return _sample_lists_from_rows(list(loaded), None)
        sample_lists = _sample_lists_from_rows([loaded[name] for name in loaded.files], loaded.files)
    except Exception as error:  # NumPy raises many different exceptions on damaged files
        raise InputError(f"the file does not hold arrays of numbers ({error}); {SAVE_INDICES_ADVICE}") from None
    if sample_lists is None:
        raise InputError(f"the archive does not hold one list of sample indices per node; {SAVE_INDICES_ADVICE}")
    is_unnamed = loaded.files == [f"arr_{k}" for k in range(len(loaded.files))]  # the names that np.savez makes up
    if is_unnamed:
        return SampleLists(sample_lists.lists)
    return sample_lists


def _sample_lists_from_text(text: str) -> SampleLists | None:
    """Read one line per node. Either all lines or none begin with a name, which may end in a colon."""
    separator = "," if "," in text else " "
    rows = [cells for _, cells in read_table(text.replace(":", separator)).rows]
    if ":" in text or all(read_number(cells[0]) is None for cells in rows):
        return _sample_lists_from_rows([cells[1:] for cells in rows], [cells[0] for cells in rows])
    return _sample_lists_from_rows(rows, None)


def _sample_lists_from_rows(rows: Sequence[Any], names: Sequence[str] | None) -> SampleLists | None:
    try:
        lists = [np.asarray(row, dtype=np.float64) for row in rows]
    except (TypeError, ValueError, OverflowError):
        return None
    if not lists or any(numbers.ndim != 1 for numbers in lists):
        return None
    return SampleLists(lists, names)


def _require_valid_indices(node: str, indices: FloatArray, samples: int) -> None:
    if not indices.size:
        raise InputError(f"node {node} has no samples; every node needs training data")
    is_valid = (indices >= 0) & (indices < samples) & (indices == indices.round())
    if not is_valid.all():
        raise InputError(
            f"node {node} has the sample index {indices[~is_valid][0]:.15g}, but the training set has the indices 0 to "
            f"{samples - 1}"
        )


def _require_disjoint(nodes: Sequence[str], shares: Sequence[IntArray]) -> None:
    occurrences = np.bincount(np.concatenate(shares))
    if occurrences.max() > 1:
        sample = int(np.argmax(occurrences > 1))
        owners = [node for node, share in zip(nodes, shares, strict=True) for _ in np.flatnonzero(share == sample)]
        raise InputError(
            f"sample {sample} is listed for node {owners[0]} and again for node {owners[1]}; expected each index at "
            "most once, or else label counts with one column per class of the dataset"
        )
