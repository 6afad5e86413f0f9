"""Read text files in common encodings and formats, and write files atomically."""

from __future__ import annotations

import json
import os
import re
import stat
import time
import unicodedata
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from fractions import Fraction
from math import isfinite
from pathlib import Path
from secrets import token_hex
from typing import Any, BinaryIO

from topokit.errors import InputError

# Matches "0,5", but not "1,000".
DECIMAL_COMMA_PATTERN = re.compile(r"[-+]?(?![1-9][0-9]{0,2},[0-9]{3}$)[0-9]*,[0-9]+(?:[eE][-+]?[0-9]+)?")
FRACTION_PATTERN = re.compile(r"[-+]?[0-9]+/[0-9]+")
# Cells without a value, in lower case.
MISSING_VALUE_WORDS = {"n/a", "na", "#n/a", "<na>", "nan", "null", "none", "-", "--", "?"}
MOVE_RETRIES = 20 if os.name == "nt" else 0  # Windows refuses to rename a file while a reader has it or its target open


def read_bytes(path: str | Path) -> bytes:
    """Read a whole file."""
    try:
        return Path(path).read_bytes()
    except OSError as error:
        if os.path.isdir(path):  # Windows would say that permission is denied
            raise InputError(f"cannot read {path}: it is a folder, not a file") from None
        raise InputError(f"cannot read {path}: {_describe_os_error(error)}") from None
    except ValueError as error:
        raise InputError(f"cannot read {str(path)!r}: {error}") from None


def decode_text(data: bytes) -> str:
    r"""Decode UTF-8, UTF-16 with a byte order mark, or Windows-1252 text.

    Line endings are converted to line feeds, and the text is normalised to NFC, so that equal names compare equal.

    Examples
    --------
    >>> decode_text("Zürich\r\n".encode("utf-16")), decode_text(b"Zu\xcc\x88rich"), decode_text(b"Z\xfcrich")
    ('Zürich\n', 'Zürich', 'Zürich')
    """
    encodings: tuple[str, ...]
    if data[:2] in (b"\xff\xfe", b"\xfe\xff"):  # a byte order mark
        encodings = ("utf-16",)
    elif b"\0" in data:  # binary data
        encodings = ()
    else:
        encodings = ("utf-8-sig", "cp1252")
    for encoding in encodings:
        with suppress(UnicodeDecodeError):
            text = data.decode(encoding).replace("\r\n", "\n").replace("\r", "\n")
            return unicodedata.normalize("NFC", text)
    raise InputError("the file is not text; if it is a spreadsheet, save it as CSV")


def read_json(text: str, *, finite: bool = True) -> Any:
    """Parse JSON. Reject duplicate keys and, if `finite` is True, NaN and infinity (which networkx writes)."""

    def reject_duplicate_keys(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
        members = dict(pairs)
        if len(members) < len(pairs):
            key = Counter(key for key, _ in pairs).most_common(1)[0][0]
            raise InputError(f"the key {key[:60]!r} is given twice in one object; each key may appear only once")
        return members

    def reject_non_finite(token: str) -> None:
        raise InputError(f"{token} is not a number that JSON allows; expected finite numbers")

    if not text.strip():
        raise InputError("the file is empty")
    try:
        return json.loads(
            text, object_pairs_hook=reject_duplicate_keys, parse_constant=reject_non_finite if finite else None
        )
    except InputError:
        raise
    except json.JSONDecodeError as error:
        raise InputError(f"line {error.lineno}, column {error.colno}: the file is not JSON: {error.msg}") from None
    except (RecursionError, ValueError) as error:  # nested too deeply, or a number of thousands of digits
        raise InputError(f"the file is JSON that cannot be read: {error}") from None


def parse_json(content: str | bytes) -> Any:
    """Like `json.loads`, but raise `ValueError` for deep nesting too. For topokit's own files; see `read_json`."""
    with refusing_deep_nesting():
        return json.loads(content)


@contextmanager
def refusing_deep_nesting() -> Iterator[None]:
    """Raise `InputError` if the block reads a file that is nested too deeply for a recursive parser."""
    try:
        yield
    except RecursionError:
        raise InputError("the file is nested too deeply to be read") from None


def read_number(text: str) -> Fraction | float | None:
    """Read a finite number, which may be a fraction or have a decimal comma. Return None for any other text."""
    with suppress(ValueError, ZeroDivisionError, OverflowError):
        number: Fraction | float
        if FRACTION_PATTERN.fullmatch(text):
            number = Fraction(text)
        else:
            if DECIMAL_COMMA_PATTERN.fullmatch(text):
                text = text.replace(",", ".")
            number = float(text.replace("\N{MINUS SIGN}", "-"))
        if isfinite(number):
            return number
    return None


def write_bytes(path: str | Path, data: bytes) -> None:
    """Write a file atomically; see `open_atomic_write`."""
    with open_atomic_write(path) as file:
        file.write(data)


def write_text(path: str | Path, text: str) -> None:
    """Write a text file atomically, in UTF-8 and without translating newlines; see `open_atomic_write`."""
    write_bytes(path, text.encode("utf-8"))


@contextmanager
def open_atomic_write(path: str | Path) -> Iterator[BinaryIO]:
    """Open a new file that replaces `path` when the block ends without an exception.

    The bytes are written to a temporary file in the same folder, flushed to disk, and renamed. Readers therefore see
    either the old file or the new one, even after a crash or on a full disk. Devices and pipes (``/dev/stdout``) are
    written directly, and symbolic links are followed. A file that is replaced keeps its mode.
    """
    with _naming_write_errors(path):
        target = Path(os.path.realpath(path))
        if target.exists() and not (target.is_file() or target.is_dir()):
            with target.open("wb") as device:
                yield device
            return
    with atomic_write_path(path) as temporary, temporary.open("wb") as file:
        yield file


@contextmanager
def atomic_write_path(path: str | Path) -> Iterator[Path]:
    """Like `open_atomic_write`, for a library that needs a file's name. It may overwrite or replace that empty file."""
    with _naming_write_errors(path):
        target = Path(os.path.realpath(path))
        if target.is_dir():
            raise InputError(f"cannot write {path}: it is a folder; specify a file name")
        if target.exists() and not target.is_file():
            raise InputError(f"cannot write {path}: it is a device or a pipe; specify a file name")
        temporary = target.with_name(f".{target.name[:100]}.{token_hex(6)}.tmp")
        try:
            mode = _create_replacement(temporary, target)
            yield temporary
            with temporary.open("rb+") as file:
                os.fsync(file.fileno())
            if mode_of(temporary) != mode:
                temporary.chmod(mode)
            rename_atomically(temporary, target)
        finally:
            with suppress(OSError):
                temporary.unlink()


@contextmanager
def _naming_write_errors(path: str | Path) -> Iterator[None]:
    try:
        yield
    except (OSError, RuntimeError) as error:
        cause = error if isinstance(error, OSError) else error.__context__
        # On a full disk, `torch.save` raises a RuntimeError whose context is the OSError.
        if not isinstance(cause, OSError):
            raise
        raise InputError(f"cannot write {path}: {_describe_os_error(cause, folder=Path(path).parent)}") from error


def _create_replacement(temporary: Path, target: Path) -> int:
    """Create the file `temporary`. Return the mode that it must have in the end: that of `target`, if that exists."""
    if not target.exists():
        temporary.touch(exist_ok=False)
        return mode_of(temporary)
    # The file is private from the start, because whoever has opened it can still read it after its mode changes.
    temporary.touch(0o600, exist_ok=False)
    return mode_of(target)


def mode_of(file: Path) -> int:
    """Return the permission bits of a file or a folder."""
    return stat.S_IMODE(file.stat().st_mode)


def rename_atomically(source: Path, target: Path) -> None:
    """Rename a file atomically, replacing `target`."""
    for _ in range(MOVE_RETRIES):
        with suppress(PermissionError):
            return os.replace(source, target)
        time.sleep(0.1)
    os.replace(source, target)


def _describe_os_error(error: OSError, folder: Path | None = None) -> str:
    if isinstance(error, FileNotFoundError):
        if folder is None:
            return "there is no such file"
        return f"the folder {folder} does not exist"
    if isinstance(error, PermissionError):
        return "permission denied"
    if isinstance(error, IsADirectoryError):
        return "it is a folder, not a file"
    if isinstance(error, NotADirectoryError):
        return "a part of the path is a file, not a folder"
    return error.strerror or str(error)
