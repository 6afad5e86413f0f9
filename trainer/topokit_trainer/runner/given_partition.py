"""A split of the data that a script passes as lists, arrays, dictionaries or a DataFrame.

Settings are short texts. So the split becomes JSON, or CSV if it is a frame, and its setting is a file name with the
hash of that content. A run saves the file in its folder.
"""

from __future__ import annotations

import csv
import hashlib
import io
import json
import re
from collections.abc import Iterable, Mapping
from pathlib import Path, PurePath
from typing import TYPE_CHECKING, Any

from topokit.errors import InputError
from topokit.text.files import read_bytes, write_bytes
from topokit.text.frames import is_frame

if TYPE_CHECKING:
    from topokit.skew import LabelCounts

PARTITION_FILE_PATTERN = re.compile(r"partition-[0-9a-f]{16}\.(json|csv)")
ACCEPTED_FORMS_TEXT = "each node's sample indices or label counts, as lists, arrays or a dictionary"


class GivenPartition(str):
    """The file name of a split, which carries the file's content."""

    content: bytes


def as_partition(value: Any) -> str:
    """Return the setting for a name, a path or a split."""
    if isinstance(value, str):  # it may be a `GivenPartition`, which must keep its content
        return value
    if isinstance(value, PurePath):
        return str(value)
    if is_frame(value):
        from topokit.skew.counts import counts_as_csv  # not at the top, so that --help needs no NumPy

        return _partition_named_by_hash(counts_as_csv(value), "csv")
    plain = _to_json_value(value)
    if not isinstance(plain, list | dict) or not plain:
        raise InputError(f"partition must be a name, a file, or {ACCEPTED_FORMS_TEXT}; got {plain}")
    return _partition_named_by_hash(json.dumps(plain).encode(), "json")


def partition_of_counts(label_counts: LabelCounts) -> GivenPartition:
    """Return the setting for label counts that were already read."""
    text = io.StringIO()
    writer = csv.writer(text, quoting=csv.QUOTE_NONNUMERIC, lineterminator="\n")
    writer.writerow(["node", *(label_counts.classes or range(label_counts.counts.shape[1]))])
    names = label_counts.names or range(label_counts.nodes)
    writer.writerows([name, *row] for name, row in zip(names, label_counts.counts.tolist(), strict=True))
    return _partition_named_by_hash(text.getvalue().encode(), "csv")


def _partition_named_by_hash(content: bytes, extension: str) -> GivenPartition:
    name = GivenPartition(f"partition-{hashlib.sha256(content).hexdigest()[:16]}.{extension}")
    name.content = content
    return name


def save_partition(partition: str, folder: Path) -> None:
    """Write the file of a split that a script has passed."""
    if isinstance(partition, GivenPartition):
        write_bytes(folder / partition, partition.content)


def load_partition(partition: str, folder: Path) -> str:
    """Return the setting of a stored run. A split that `save_partition` wrote to `folder` carries its content again."""
    if not PARTITION_FILE_PATTERN.fullmatch(partition) or not (folder / partition).is_file():
        return partition
    name = GivenPartition(partition)
    name.content = read_bytes(folder / partition)
    return name


def is_given_partition(partition: str) -> bool:
    """Return whether a setting names such a split, also after it was read back as plain text."""
    return bool(PARTITION_FILE_PATTERN.fullmatch(PurePath(partition).name))


def _to_json_value(value: Any, depth: int = 0) -> Any:
    """Convert to the types of JSON."""
    if hasattr(value, "tolist"):
        value = value.tolist()
    if isinstance(value, int | float | str):
        return value
    if depth > 1 or not isinstance(value, Iterable):
        raise InputError(
            f"partition must be a name, a file, or {ACCEPTED_FORMS_TEXT}; found {type(value).__name__} in it"
        )
    if isinstance(value, Mapping):
        return {str(key): _to_json_value(entry, depth + 1) for key, entry in value.items()}
    if isinstance(value, set):
        value = sorted(value)
    return [_to_json_value(entry, depth + 1) for entry in value]
