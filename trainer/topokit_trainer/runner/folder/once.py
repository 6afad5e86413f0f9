"""Let the runs of one command share what they have read from their data."""

from __future__ import annotations

from collections.abc import Hashable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any

_READINGS: ContextVar[dict[Hashable, Any] | None] = ContextVar("readings", default=None)


@contextmanager
def reading_data_once() -> Iterator[None]:
    """Compute the checksums of each dataset only once within the block. A script may edit its data after it."""
    token = _READINGS.set(shared_readings())
    try:
        yield
    finally:
        _READINGS.reset(token)


def shared_readings() -> dict[Hashable, Any]:
    """Return the cache of the enclosing `reading_data_once`. Outside one, return a new, empty one."""
    readings = _READINGS.get()
    return {} if readings is None else readings
