"""Keep gloo's messages working under PyTorch's profilers and under ``TORCH_DISTRIBUTED_DEBUG=DETAIL``."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from datetime import timedelta
from typing import Any
from weakref import WeakKeyDictionary

import torch
import torch.distributed as dist

from topokit_trainer.common import torch_private

_twins: WeakKeyDictionary[Any, dist.ProcessGroup] = WeakKeyDictionary()


@contextmanager
def unprofiled(backend: str | None) -> Iterator[None]:
    """Hide the operations that a block starts from profilers, if they are gloo's.

    When such an operation ends, it writes to the profiler that saw its start, even if that has freed its memory.
    """
    try:
        torch_private.record_functions(enabled=backend != "gloo")
        yield
    finally:
        torch_private.record_functions(enabled=True)


def separate_messages(group: dist.ProcessGroup | None, device: torch.device) -> None:
    """Create a second group for messages, if PyTorch checks this gloo group. All its ranks call this together.

    The check counts messages as collectives, and so fails once a rank has sent more of them than another.
    """
    own: Any = group or dist.group.WORLD
    if own not in _twins and torch_private.checks_collectives(own, device):
        ranks = dist.get_process_group_ranks(own)
        seconds = torch_private.timeout_of(own, device)
        timeout = None if seconds is None else timedelta(seconds=seconds)
        _twins[own] = dist.new_group(ranks, timeout, "gloo", use_local_synchronization=True)


def message_group(group: dist.ProcessGroup | None = None) -> Any:
    """Return the process group that carries the messages of `group`, by default those of the default group."""
    own = group or dist.group.WORLD
    return _twins.get(own, own)
