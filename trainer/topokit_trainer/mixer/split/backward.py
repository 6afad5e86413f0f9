"""Call functions before and after each backward pass.

Hooks on the parameters cannot do this. With reentrant activation checkpointing they run inside nested backward passes,
and they cannot tell which of those is the last. So ``torch.autograd.backward``, which ``Tensor.backward`` calls, is
wrapped. The wrapper does nothing on threads that have no callback.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import wraps
from threading import Lock, local
from typing import Any

import torch


class _ThreadState(local):
    """The callbacks of one thread. A key such as `get_ident` would pass those of an ended thread to a new one."""

    def __init__(self) -> None:
        self.callbacks: list[tuple[Callable[[], None], Callable[[], None]]] = []
        self.in_backward = False


_thread = _ThreadState()
_wrapping = Lock()


@contextmanager
def after_backward(callback: Callable[[], None], *, before: Callable[[], None] = lambda: None) -> Iterator[None]:
    """Call `callback` after each outermost backward pass of this thread inside the block, and `before` before it.

    Examples
    --------
    >>> with after_backward(lambda: print("ended")):
    ...     torch.ones(1, requires_grad=True).sum().backward()
    ended
    """
    with _wrapping:
        if not hasattr(torch.autograd.backward, "calls_topokit"):
            torch.autograd.backward = _wrapped(torch.autograd.backward)
    callbacks = _thread.callbacks
    callbacks.append((before, callback))
    try:
        yield
    finally:
        callbacks.remove((before, callback))


def _wrapped(backward: Callable[..., None]) -> Any:
    @wraps(backward)
    def with_callbacks(*arguments: Any, **keywords: Any) -> None:
        if _thread.in_backward or not _thread.callbacks:
            backward(*arguments, **keywords)
            return
        callbacks = tuple(_thread.callbacks)
        for before, _ in callbacks:
            torch.compiler.disable(before)()  # the script may have compiled its whole step
        _thread.in_backward = True
        try:
            backward(*arguments, **keywords)
        finally:
            _thread.in_backward = False
        for before, after in callbacks:
            if (before, after) in _thread.callbacks:  # an earlier callback may have ended its block
                torch.compiler.disable(after)()

    vars(with_callbacks)["calls_topokit"] = True
    return with_callbacks
