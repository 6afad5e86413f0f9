"""Compute the parts of an identity only once in a command: its runs share the data, and its workers get the code."""

from __future__ import annotations

from collections.abc import Hashable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import TYPE_CHECKING, Any, NamedTuple

if TYPE_CHECKING:
    from topokit_trainer.common.checksums import Checksums


class CallersCode(NamedTuple):
    """The fields ``code`` and ``data_code`` of the identity that a run would record in the caller's process."""

    code: Checksums
    data_code: Checksums


_READINGS: ContextVar[dict[Hashable, Any] | None] = ContextVar("readings", default=None)
_CODE_OF_CALLER: ContextVar[CallersCode | None] = ContextVar("code_of_caller", default=None)


@contextmanager
def reading_data_once(readings: dict[Hashable, Any] | None = None) -> Iterator[None]:
    """Compute the checksums of each dataset only once within the block. A script may edit its data after it.

    A worker passes the same `readings` for all its runs.
    """
    token = _READINGS.set(shared_readings() if readings is None else readings)
    try:
        yield
    finally:
        _READINGS.reset(token)


def shared_readings() -> dict[Hashable, Any]:
    """Return the cache of the enclosing `reading_data_once`. Outside one, return a new, empty one."""
    readings = _READINGS.get()
    return {} if readings is None else readings


@contextmanager
def using_code_of_caller(checksums: CallersCode | None) -> Iterator[None]:
    """Let a run record the caller's hashes of the code, once its worker has found that it has the same objects.

    Only the caller knows the files from before an edit, and the variables from before its checks ran the code.
    """
    token = _CODE_OF_CALLER.set(checksums)
    try:
        yield
    finally:
        _CODE_OF_CALLER.reset(token)


@contextmanager
def outside_of_command() -> Iterator[None]:
    """Hide the command's hashes from a block, whose runs have other code and data than the command's."""
    readings = _READINGS.set(None)
    try:
        with using_code_of_caller(None):
            yield
    finally:
        _READINGS.reset(readings)


def code_of_caller() -> CallersCode | None:
    """Return the hashes of the enclosing `using_code_of_caller`, if any."""
    return _CODE_OF_CALLER.get()
