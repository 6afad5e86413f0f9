"""Keep a private file private if a run removes it at its start, and writes it again at its end.

Meanwhile, an empty hidden file holds its mode. That also survives an interruption.
"""

from __future__ import annotations

import shutil
import stat
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from topokit.text.files import mode_of, open_atomic_write, rename_atomically


def remove_keeping_mode(path: Path) -> None:
    """Remove a file, if it exists. `replacing` gives the next file of that name the same mode."""
    if path.is_file():
        _hold_mode(path, mode_of(path))
    path.unlink(missing_ok=True)


@contextmanager
def replacing(path: Path) -> Iterator[Path]:
    """Yield the path to which the block must write atomically, so that `path` gets the mode that it had before."""
    holder = _holder_of(path)
    if not holder.exists():
        yield path
        return
    yield holder
    rename_atomically(holder, path)


def copy_with_mode(source: Path, target: Path) -> None:
    """Copy a file atomically. A new copy has the mode of `source`."""
    if not target.exists() and not _holder_of(target).exists():
        _hold_mode(target, mode_of(source))
    with replacing(target) as path, open_atomic_write(path) as copy, source.open("rb") as original:
        shutil.copyfileobj(original, copy)


def close_folder_like(folder: Path, entries: Iterable[Path]) -> bool:
    """Close a folder to those who cannot read all of its `entries`, whose successors will have other names.

    Return whether the folder is now closed to someone whom a new folder would admit.
    """
    mode = before = mode_of(folder)
    for entry in entries:
        for path in (entry, *entry.rglob("*")):
            readers = mode_of(path)
            if not readers & stat.S_IRGRP:
                mode &= ~stat.S_IRWXG
            if not readers & stat.S_IROTH:
                mode &= ~stat.S_IRWXO
    if mode != before:
        folder.chmod(mode)
    holder = _holder_of(folder)
    holder.mkdir(exist_ok=True)
    usual = mode_of(holder)
    holder.rmdir()
    return bool(usual & ~mode & (stat.S_IRWXG | stat.S_IRWXO))


def _hold_mode(path: Path, mode: int) -> None:
    holder = _holder_of(path)
    holder.unlink(missing_ok=True)
    holder.touch()
    if mode_of(holder) == mode:  # any new file gets this mode
        holder.unlink()
        return
    with suppress(OSError):  # some file systems have no modes
        holder.chmod(mode)


def _holder_of(path: Path) -> Path:
    return path.with_name(f".replaced-{path.name}")  # writers choose the format by the suffix
