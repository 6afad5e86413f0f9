"""Keep a record of this process's waits for other ranks. The start and the end of any wait count as progress."""

from __future__ import annotations

import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from threading import Thread, current_thread
from typing import NamedTuple

MAX_LISTED_RANKS = 8  # the maximum number of ranks that a message lists


def format_ranks(ranks: Sequence[int]) -> str:
    """Format ranks for a message. A long list is cut off."""
    if len(ranks) == 1:
        return f"rank {ranks[0]}"
    text = f"ranks {', '.join(map(str, ranks[:MAX_LISTED_RANKS]))}"
    if len(ranks) > MAX_LISTED_RANKS:
        text += " ..."
    return text


class Wait(NamedTuple):
    """A thread inside `waiting`, with the arguments."""

    thread: Thread
    ranks: Sequence[int]
    call: str


class WaitLog:
    """The present waits, and the `time.monotonic` of the last progress."""

    def __init__(self) -> None:
        self.waits: dict[object, Wait] = {}
        self.progress = time.monotonic()


wait_log = WaitLog()


def note_progress() -> None:
    """Record that the current wait is getting closer to its end."""
    wait_log.progress = time.monotonic()


@contextmanager
def waiting(ranks: Sequence[int] = (), call: str = "") -> Iterator[None]:
    """Wrap a wait for other ranks. By default, a report finds the `ranks` in the store, and the `call` on the stack."""
    key = object()
    note_progress()
    wait_log.waits[key] = Wait(current_thread(), ranks, call)
    try:
        yield
    finally:
        del wait_log.waits[key]
        note_progress()
