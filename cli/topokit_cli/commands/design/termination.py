"""Let SIGTERM end a search as Ctrl-C does, with its best result so far."""

from __future__ import annotations

import signal
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from types import FrameType

import typer

from topokit_cli.exit_status import TERMINATED, InterruptedWithResultError
from topokit_cli.printing.output import out


@contextmanager
def interrupting_on_sigterm() -> Iterator[None]:
    """Turn the first SIGTERM into Ctrl-C, and then exit with the status of SIGTERM."""
    if threading.current_thread() is not threading.main_thread():  # only that one receives signals
        yield
        return
    is_terminated = False

    def interrupt(_number: int, frame: FrameType | None) -> None:
        nonlocal is_terminated
        if is_terminated:  # `timeout` signals both the command and its process group
            return
        is_terminated = True
        on_ctrl_c = signal.getsignal(signal.SIGINT)  # a solver may have its own, and a background job has none
        if not callable(on_ctrl_c):
            raise KeyboardInterrupt
        on_ctrl_c(signal.SIGINT, frame)

    previous = signal.signal(signal.SIGTERM, interrupt)
    try:
        yield
    except (InterruptedWithResultError, KeyboardInterrupt) as error:
        if not is_terminated:
            raise
        if isinstance(error, KeyboardInterrupt):
            out.error("terminated before there was a result")
        else:
            out.note("terminated; the result is the best so far")
        raise typer.Exit(TERMINATED) from None
    finally:
        signal.signal(signal.SIGTERM, previous)
