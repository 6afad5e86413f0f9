"""Keep a second run out of the folder of a run that is in progress.

Rank 0 holds the operating system's lock on a file in the folder, or with ``--processes`` the launcher does, so that
ranks may be restarted. The lock ends with its process; if the run goes on, the lowest living rank takes the lock.
A file that a killed run has left behind means nothing.

The package filelock is not used here. Depending on its version, forked children keep its lock, a file system without
locks looks like a folder in use, or it falls back to a file that outlives a killed run.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from threading import get_ident
from typing import BinaryIO

from torch.distributed import Store  # type: ignore[attr-defined]

from topokit.errors import InputError
from topokit_trainer.common.messages import NoteLogger
from topokit_trainer.common.ranks.world import ALL_RANKS_ERROR_MARK, World, using_store
from topokit_trainer.runner.stored_run import FolderInUseError

LOCK_FILE = ".topokit.lock"
LOCKED_FOLDER_VARIABLE = "TOPOKIT_LOCKED_FOLDER"  # tells a rank which folder its launcher has locked
REFUSAL_KEY = "folder in use"  # in the store: rank 0's error, or nothing

_held: set[tuple[Path, int, int]] = set()  # each locked folder, with the process and the thread that hold it
_open_files: set[BinaryIO] = set()  # the files that this process has locked


@contextmanager
def locking_folder_for_ranks(out: Path | None, world: World) -> Iterator[None]:
    """Let rank 0 lock the folder, and raise its error on all ranks. All ranks must enter the block."""
    own_folder = out if world.process == 0 else None
    with ExitStack() as lock:
        if world.backend is not None or world.store is None:
            with world.raising_on_all_ranks():
                lock.enter_context(locking_folder(own_folder))
        else:  # ranks on a real clock have no process group
            refusal = ""
            try:
                lock.enter_context(locking_folder(own_folder))
            except InputError as error:
                # If rank 0 has been restarted, another rank of its own run holds the lock.
                if not (isinstance(error, FolderInUseError) and _has_begun(world.store)):
                    refusal = str(error)
            _raise_refusal_of_rank_0(refusal, world)
        yield


def _has_begun(store: Store) -> bool:
    """Return whether rank 0 of this run has locked the folder before."""
    with using_store("joining the run"):
        return store.check([REFUSAL_KEY]) and not store.get(REFUSAL_KEY)


def _raise_refusal_of_rank_0(refusal: str, world: World) -> None:
    assert world.store is not None
    with using_store("waiting for rank 0"):
        if world.process == 0:
            world.store.set(REFUSAL_KEY, refusal)
        refusal = world.store.get(REFUSAL_KEY).decode()
    if refusal:
        error = InputError(refusal)
        setattr(error, ALL_RANKS_ERROR_MARK, True)
        raise error


@contextmanager
def locking_folder(out: Path | None) -> Iterator[None]:
    """Lock a run's folder, unless this thread or its launcher already has. Raise `FolderInUseError` if another has.

    A missing folder is created, and removed again if it stays empty.
    """
    if out is None:
        yield
        return
    folder = out.resolve()
    holder = folder, os.getpid(), get_ident()
    if holder in _held or os.environ.get(LOCKED_FOLDER_VARIABLE) == str(folder):
        yield
        return
    with ExitStack() as cleanup:
        cleanup.callback(_remove_empty_folders, _create_folder(out))
        if file := _acquire(out, folder / LOCK_FILE):
            cleanup.callback(_release, file)
        _held.add(holder)
        cleanup.callback(_held.remove, holder)
        yield


def _acquire(out: Path, path: Path) -> BinaryIO | None:
    """Return the locked file, or None if the file system has no locks."""
    with ExitStack() as on_failure:
        try:
            file = on_failure.enter_context(open(path, "ab", buffering=0))
            is_locked = _try_to_lock(file)
        except (OSError, ImportError) as error:
            with suppress(OSError):
                path.unlink()
            reason = getattr(error, "strerror", None) or "the system has no locks"
            NoteLogger()(f"note: cannot lock {out} ({reason}); make sure that no other run writes to it")
            return None
        if not is_locked:
            raise FolderInUseError(
                f"another run is writing to {out}; give each run its own --out, or wait until that run has ended"
            )
        if not path.exists():  # the previous holder has removed the file, after this process opened it
            return _acquire(out, path)
        on_failure.pop_all()
    _open_files.add(file)
    return file


def _try_to_lock(file: BinaryIO) -> bool:
    """Lock a file until it is closed. Return False if it is locked already."""
    try:
        if sys.platform == "win32":
            import msvcrt

            msvcrt.locking(file.fileno(), msvcrt.LK_NBLCK, 1)
        else:
            import fcntl

            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except (BlockingIOError, PermissionError):  # Windows and some network file systems raise the second
        return False
    return True


def _release(file: BinaryIO) -> None:
    if file.closed:  # this is a forked child, and the file is its parent's
        return
    _open_files.remove(file)
    # Remove the file while it is still locked, so that it cannot be the next run's. Windows instead refuses to remove
    # a file that any process has open.
    if sys.platform == "win32":
        file.close()
    with suppress(OSError):
        os.unlink(file.name)
    file.close()


def _close_files_in_child() -> None:
    """Keep a forked child from sharing its parent's locks, which would then outlive a killed parent."""
    while _open_files:
        _open_files.pop().close()


if hasattr(os, "register_at_fork"):  # Windows does not fork
    os.register_at_fork(after_in_child=_close_files_in_child)


def _create_folder(out: Path) -> list[Path]:
    """Create a folder, and return it and its parents as far as they were missing."""
    try:
        missing = [folder for folder in (out, *out.parents) if not folder.exists()]
        out.mkdir(parents=True, exist_ok=True)
    except OSError as error:
        raise InputError(f"cannot create the folder --out {out}: {error.strerror}") from error
    return missing


def _remove_empty_folders(folders: list[Path]) -> None:
    with suppress(OSError):  # a folder holds files
        for folder in folders:
            folder.rmdir()
