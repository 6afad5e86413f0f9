"""Defer signals, so that a process can finish its current work first."""

from __future__ import annotations

import signal
from collections.abc import Iterator
from contextlib import contextmanager
from threading import Event, current_thread, main_thread


@contextmanager
def catch_stop_signals(*numbers: int) -> Iterator[Event]:
    """Catch the given signals, and yield an event that is set when one arrives.

    A second signal raises `KeyboardInterrupt`. Outside the main thread, no handlers are installed.
    """
    stop = Event()

    def handle(*_: object) -> None:
        if stop.is_set():
            raise KeyboardInterrupt
        stop.set()

    before = {}
    if current_thread() is main_thread():
        before = {number: signal.signal(number, handle) for number in numbers}
    try:
        yield stop
    finally:
        for number, handler in before.items():
            signal.signal(number, handler)
