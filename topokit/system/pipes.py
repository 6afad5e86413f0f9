"""Let a command finish writing its files after its output pipe was closed, for example by ``head``."""

from __future__ import annotations

import os
import sys
from collections.abc import Iterator
from contextlib import contextmanager, redirect_stderr, redirect_stdout, suppress
from typing import IO, Any


class BrokenPipeSafeStream:
    """A stream that discards its output once its pipe is closed, instead of raising `BrokenPipeError`."""

    def __init__(self, stream: IO[Any]) -> None:
        self._stream = stream
        self.reader_left = False

    def __getattr__(self, name: str) -> Any:
        return getattr(self._stream, name)

    def write(self, text: str) -> int:
        """Write to the stream."""
        with self._ignoring_broken_pipe():
            self._stream.write(text)
        return len(text)

    def flush(self) -> None:
        """Flush the stream."""
        with self._ignoring_broken_pipe():
            self._stream.flush()

    @contextmanager
    def _ignoring_broken_pipe(self) -> Iterator[None]:
        try:
            yield
        except BrokenPipeError:
            self.reader_left = True
            discard_output(self._stream)


@contextmanager
def printing_to_stderr() -> Iterator[None]:
    """Send the block's standard output to standard error, including that of compiled solvers and child processes."""
    _flush_stdout()
    original = os.dup(1)
    try:
        os.dup2(2, 1)
        with redirect_stdout(sys.stderr):
            yield
    finally:
        _flush_stdout()
        os.dup2(original, 1)
        os.close(original)


def _flush_stdout() -> None:
    import ctypes

    sys.stdout.flush()
    if os.name == "posix":  # C's printf has a buffer of its own
        ctypes.CDLL(None).fflush(None)


@contextmanager
def ignoring_closed_pipes() -> Iterator[BrokenPipeSafeStream]:
    """Wrap standard output and standard error during the block, and yield the former.

    The streams themselves are replaced, because libraries and the user's own code print too.
    """
    stdout: Any = BrokenPipeSafeStream(sys.stdout)
    stderr: Any = BrokenPipeSafeStream(sys.stderr)
    with redirect_stdout(stdout), redirect_stderr(stderr):
        yield stdout


def discard_output(stream: IO[Any]) -> None:
    """Point a stream at the null device. Otherwise the interpreter would flush it at exit, and print an error."""
    with suppress(OSError, ValueError), open(os.devnull, "wb") as null:
        os.dup2(null.fileno(), stream.fileno())
