"""Load the trainer's files with ``weights_only=True``, and tell in advance whether a state could be loaded."""

from __future__ import annotations

import copy
import io
import re
import zipfile
import zlib
from pathlib import Path
from pickle import UnpicklingError
from typing import Any

import numpy as np
import torch
from torch import Tensor

from topokit.errors import InputError

NUMPY_TYPE_CODES = np.typecodes["AllInteger"] + np.typecodes["AllFloat"] + "?SUMm"  # none can hold Python objects
# What the pickles of NumPy's numbers and arrays refer to. The two functions that rebuild them have no public name.
NUMPY_GLOBALS: set[Any] = {
    np.float64(0).__reduce__()[0],
    np.empty(0).__reduce__()[0],
    np.ndarray,
    np.dtype,
    bytes,  # the content of an empty array
    *(type(np.dtype(code)) for code in NUMPY_TYPE_CODES),
}
TYPES_ADVICE = (
    "keep only tensors, NumPy arrays, numbers, strings, lists and dictionaries in it, or allow other types with "
    "torch.serialization.add_safe_globals"
)
DOS_FOLDER_FLAG = 0x10
CRC_CHUNK_BYTES = 2**20
REFUSED_TYPE_PATTERN = re.compile(r"(?:GLOBAL |but got <class ')([\w.]+)")  # in the errors of torch.load


class RefusedTypeError(InputError):
    """A file is intact, but holds a type that ``torch.load`` does not allow."""


def load_saved_state(path: Path, *, mmap: bool = False) -> dict[str, Any]:
    """Load a file of ``torch.save`` to the CPU. It may hold NumPy's numbers and arrays.

    Raise `RefusedTypeError` for other objects, and the errors of `check_crc` or ``torch.load`` for a damaged file.
    """
    check_crc(path)
    try:
        state: dict[str, Any] = _load(path, mmap)
    except UnpicklingError as error:
        refused = REFUSED_TYPE_PATTERN.search(str(error))
        if refused is None:
            raise
        raise RefusedTypeError(
            f"{path} cannot be read, because it holds a {refused[1]}; if you trust this file, allow that type with "
            "torch.serialization.add_safe_globals"
        ) from error
    return state


def check_crc(path: str | Path) -> None:
    """Raise `BadZipFile` if a file of ``torch.save`` does not match its checksums, which ``torch.load`` ignores."""
    try:
        with zipfile.ZipFile(path) as archive:
            for entry in archive.infolist():
                if entry.external_attr & DOS_FOLDER_FLAG:  # PyTorch would skip the entry, and leave its tensor unset
                    raise zipfile.BadZipFile(f"{entry.filename} is marked as a folder")
                if not entry.CRC:  # the script has called torch.serialization.set_crc32_options(False)
                    continue
                with archive.open(entry) as content:
                    while content.read(CRC_CHUNK_BYTES):
                        pass
    except (zlib.error, RuntimeError, EOFError, ValueError) as error:  # a damaged header may claim any compression
        raise zipfile.BadZipFile(str(error)) from error


def why_not_loadable(state: Any) -> str | None:
    """Return what would keep `state` from being saved and loaded again, if anything.

    Examples
    --------
    >>> why_not_loadable({"rate": np.cos(1), "momentum": torch.ones(3)})
    >>> why_not_loadable({"steps": range(3)})
    'holds a range, which torch.load refuses'
    """
    file = io.BytesIO()
    try:
        torch.save(_without_tensors(state), file)
    except Exception as error:  # an object may refuse to be pickled with any error
        return f"cannot be saved ({error})"
    file.seek(0)
    try:
        _load(file, mmap=False)
    except UnpicklingError as error:
        refused = REFUSED_TYPE_PATTERN.search(str(error))
        if refused is None:
            return "holds a value that torch.load refuses"
        return f"holds a {refused[1]}, which torch.load refuses"
    return None


def _load(file: Path | io.BytesIO, mmap: bool) -> Any:
    # At its end, the block removes its types, even those that the script had allowed before.
    missing = NUMPY_GLOBALS.difference(torch.serialization.get_safe_globals())
    with torch.serialization.safe_globals(list(missing)):
        return torch.load(file, map_location="cpu", weights_only=True, mmap=mmap)


def _without_tensors(value: Any) -> Any:
    """Replace the ordinary tensors by None, because they always load, and may be large."""
    if type(value) is Tensor:
        return None
    if type(value) in (list, tuple):
        return [_without_tensors(entry) for entry in value]
    if isinstance(value, dict):
        stripped = copy.copy(value)  # a subclass may be what is refused
        for key, entry in value.items():
            stripped[key] = _without_tensors(entry)
        return stripped
    return value
