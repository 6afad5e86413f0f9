"""Keep a second run out of the folder of a run that is in progress.

Rank 0 holds the operating system's lock on a file in the folder, or with ``--processes`` the launcher does, so that
ranks may be restarted. The lock ends with its process; if the run goes on, the lowest living rank takes the lock.
A file that a killed run has left behind means nothing.

Hosts do not see each other's locks on NFS with the mount option ``local_lock``, or on Lustre with ``localflock``.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from threading import get_ident

from filelock import BaseFileLock, FileLock, Timeout

from topokit.errors import InputError
from topokit_trainer.common.logger import NoteLogger
from topokit_trainer.common.notes import Note
from topokit_trainer.runner.folder.stored_run import FolderInUseError, refuse_foreign_files

LOCK_FILE = ".topokit.lock"
LOCKED_FOLDER_VARIABLE = "TOPOKIT_LOCKED_FOLDER"  # tells a rank which folder its launcher has locked

_held: set[tuple[Path, int, int]] = set()  # each locked folder, with the process and the thread that hold it


@contextmanager
def locking_folder(out: Path | None) -> Iterator[None]:
    """Lock a run's folder, unless this thread or its launcher already has. Raise `FolderInUseError` if another has.

    A missing folder is created, and removed again if it stays empty. Raise `InputError` if the user's files are in the
    way of a run.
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
        if lock := _acquire(out, folder / LOCK_FILE):
            cleanup.callback(_release, lock)
        refuse_foreign_files(out)
        _held.add(holder)
        cleanup.callback(_held.remove, holder)
        yield


def is_locked(folder: Path) -> bool:
    """Return whether a run is writing to a folder. This creates no file."""
    if not (folder / LOCK_FILE).exists():
        return False
    try:
        with FileLock(folder / LOCK_FILE, blocking=False, fallback_to_soft=False):
            return False
    except Timeout:
        return True
    except OSError:  # the file system has no locks, or is read-only
        return False


def _acquire(out: Path, path: Path) -> BaseFileLock | None:
    """Return the acquired lock, or None if the file system has no locks."""
    # The fallback would be a file that outlives a killed run.
    lock = FileLock(path, blocking=False, thread_local=False, fallback_to_soft=False)
    try:
        lock.acquire()
    except Timeout:
        raise FolderInUseError(
            f"another run is writing to {out}; give each run its own --out, or wait until that run has ended"
        ) from None
    except OSError as error:  # the file stays, because a run on a host with locks may hold it
        NoteLogger()(Note(f"cannot lock {out} ({error.strerror}); make sure that no other run writes to it"))
        return None
    return lock


def _release(lock: BaseFileLock) -> None:
    if not lock.is_locked:  # this is a forked child, and the lock is its parent's
        return
    # Remove the file while it is still locked, so that it cannot be the next run's.
    with suppress(OSError):
        if not os.path.getsize(lock.lock_file):  # otherwise another program has written it
            os.unlink(lock.lock_file)
    lock.release()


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
