"""Give forked children the signal handlers that the program had before topokit replaced them.

Otherwise `multiprocessing` could not terminate such a child, and the child's signal would stop its parent's run.
"""

from __future__ import annotations

import os
import signal
import threading
from collections.abc import Callable

# Each function restores the handlers that one caller has replaced. A forked child calls them, the latest first.
restorers: list[Callable[[], None]] = []
_forking_thread = threading.local()


def _block_signals() -> None:
    """Delay signals until the child has its handlers, because a parent may terminate its child right after the fork."""
    if restorers:
        _forking_thread.mask = signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGINT, signal.SIGTERM, signal.SIGHUP])


def _unblock_signals() -> None:
    if hasattr(_forking_thread, "mask"):
        mask = _forking_thread.mask
        del _forking_thread.mask
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)


def _restore_handlers() -> None:
    while restorers:
        restorers.pop()()
    _unblock_signals()


if hasattr(os, "register_at_fork"):  # Windows does not fork
    os.register_at_fork(before=_block_signals, after_in_parent=_unblock_signals, after_in_child=_restore_handlers)
