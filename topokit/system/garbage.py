"""Pause or postpone Python's garbage collector, and return freed memory to the operating system."""

from __future__ import annotations

import ctypes
import gc
import sys
from collections.abc import Iterator
from contextlib import contextmanager

# A full collection waits for this many collections of the middle generation, instead of 10. That is about as many as
# the imports of PyTorch and numba cause.
FIRST_FULL_COLLECTION_THRESHOLD = 100
MAX_FROZEN_BY_PYTHON = 1000  # some versions count their immortal objects as frozen
_frozen_modules = 0  # the number of modules at the last `freeze_imports`


@contextmanager
def garbage_collector_paused() -> Iterator[None]:
    """Turn off automatic garbage collection inside a ``with`` block.

    Examples
    --------
    >>> with garbage_collector_paused():
    ...     gc.isenabled()
    False
    """
    was_enabled = gc.isenabled()
    gc.disable()
    try:
        yield
    finally:
        if was_enabled:
            gc.enable()


def freeze_imports() -> None:
    """Hide all objects from the collector for good, in a process that topokit has started.

    From then on, `collecting_new_garbage` repeats this after each block that has imported a module.
    """
    global _frozen_modules
    _frozen_modules = len(sys.modules)
    gc.freeze()


@contextmanager
def collecting_new_garbage() -> Iterator[None]:
    """Free the reference cycles that a ``with`` block leaves behind, and with them their memory.

    Older objects are frozen meanwhile, because searching those of PyTorch takes longer than a short run.

    Examples
    --------
    >>> import weakref
    >>> with collecting_new_garbage():
    ...     def cycle(): ...
    ...     cycle.itself = cycle
    ...     reference = weakref.ref(cycle)
    ...     del cycle
    >>> reference() is None
    True
    """
    # What the program has frozen must stay so. Counting visits each frozen object.
    may_freeze = not _frozen_modules and gc.get_freeze_count() <= MAX_FROZEN_BY_PYTHON
    if may_freeze:
        gc.freeze()
    try:
        yield
        gc.collect()
        if 0 < _frozen_modules < len(sys.modules):
            freeze_imports()
    finally:
        if may_freeze:
            gc.unfreeze()
    release_freed_memory()


def postpone_first_full_collection() -> None:
    """Search all objects for cycles only after a process has had time for its imports, and as usual from then on.

    Imports create many objects and little garbage. Young objects are still collected as usual.
    """
    young, middle, full = gc.get_threshold()

    def restore_threshold(phase: str, details: dict[str, int]) -> None:
        if phase == "stop" and details["generation"] == 2:
            gc.set_threshold(young, middle, full)
            gc.callbacks.remove(restore_threshold)

    gc.set_threshold(young, middle, FIRST_FULL_COLLECTION_THRESHOLD)
    gc.callbacks.append(restore_threshold)


def release_freed_memory() -> None:
    """Return to the operating system the freed memory that glibc keeps. With another C library, do nothing.

    glibc keeps freed blocks of up to 32 MB for later use, but takes new memory for each larger block.
    """
    if sys.platform == "linux":
        libc = ctypes.CDLL(None)
        if hasattr(libc, "malloc_trim"):
            libc.malloc_trim(0)
