"""Wait for ranks that have more work than others, for as long as they make progress.

Busy ranks join an all-reduce several times within the process group's time-out, and finished ranks repeat it until no
rank is busy, as with ``torch.distributed.algorithms.Join``. A dead or hung rank fails it, like any other collective.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from time import monotonic

import torch

from topokit_trainer.common.ranks.world import World

REPORTS_PER_TIMEOUT = 10
DEFAULT_REPORT_SECONDS = 5.0  # for a world that does not know its time-out


@contextmanager
def uneven_work(world: World) -> Iterator[Callable[[], None]]:
    """Wrap a block without collectives, and yield a function to call after each piece of work. All ranks must enter."""
    if world.backend is None:
        yield lambda: None
        return
    interval = DEFAULT_REPORT_SECONDS
    if world.liveness is not None:
        interval = world.liveness.timeout / REPORTS_PER_TIMEOUT
    reported_at = monotonic()

    def report_progress() -> None:
        nonlocal reported_at
        if monotonic() - reported_at >= interval:
            _is_any_rank_busy(world, is_busy=True)
            reported_at = monotonic()

    yield report_progress
    while _is_any_rank_busy(world, is_busy=False):
        pass


def _is_any_rank_busy(world: World, is_busy: bool) -> bool:
    return bool(world.sum(torch.full((1,), float(is_busy), device=world.device)))
