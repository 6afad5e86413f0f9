"""Keep gloo's messages working under PyTorch's profilers and under ``TORCH_DISTRIBUTED_DEBUG=DETAIL``."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from datetime import timedelta
from typing import Any
from uuid import uuid4
from weakref import WeakKeyDictionary

import torch
import torch.distributed as dist
from torch.distributed import PrefixStore  # type: ignore[attr-defined]
from torch.distributed.constants import default_pg_timeout

from topokit_trainer.common import torch_private
from topokit_trainer.common.ranks.loopback import groups_on_loopback

_message_groups: WeakKeyDictionary[Any, dist.ProcessGroup] = WeakKeyDictionary()


@contextmanager
def hidden_from_profiler(backend: str | None) -> Iterator[None]:
    """Hide the operations that a block starts from profilers, if they are gloo's.

    When such an operation ends, it writes to the profiler that saw its start, even if that has freed its memory.
    """
    try:
        torch_private.set_profiler_recording(enabled=backend != "gloo")
        yield
    finally:
        torch_private.set_profiler_recording(enabled=True)


def create_message_group_if_needed(group: dist.ProcessGroup | None, device: torch.device) -> None:
    """Create a second group for messages, if PyTorch checks this gloo group. All its ranks call this together.

    The check counts messages as collectives, and so fails once a rank has sent more of them than another.
    """
    own: Any = group or dist.group.WORLD
    if own not in _message_groups and torch_private.has_collective_debug_checks(own, device):
        seconds = torch_private.timeout_of(own, device)
        timeout = default_pg_timeout if seconds is None else timedelta(seconds=seconds)
        _message_groups[own] = _duplicate_gloo_group(own, timeout)


def _duplicate_gloo_group(group: dist.ProcessGroup, timeout: timedelta) -> dist.ProcessGroup:
    """Return a new gloo group with the same ranks.

    ``new_group`` needs either all ranks of the job, or ranks that belong to equally many groups. It would also change
    that number for the program's own calls.
    """
    ranks = dist.get_process_group_ranks(group)
    name = [uuid4().hex]
    dist.broadcast_object_list(name, ranks[0], group, torch.device("cpu"))
    store = PrefixStore(f"topokit messages {name[0]}", torch_private.default_store())
    twin = dist.ProcessGroup(store, group.rank(), len(ranks))
    with groups_on_loopback():
        torch_private.register_gloo(twin, dist.ProcessGroupGloo(store, group.rank(), len(ranks), timeout))
    torch_private.register_ranks(twin, ranks)
    return twin


def message_group(group: dist.ProcessGroup | None = None) -> Any:
    """Return the process group that carries the messages of `group`, by default those of the default group."""
    own = group or dist.group.WORLD
    return _message_groups.get(own, own)
