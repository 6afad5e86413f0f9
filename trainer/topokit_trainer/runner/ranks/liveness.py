"""Name the lost rank in a run that stops at the first failure.

The remaining ranks look at their connections to each other, and check in at the key-value store (a roll call).
"""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from dataclasses import replace

import torch
from torch.distributed import Store  # type: ignore[attr-defined]

from topokit_trainer.common.ranks.liveness import Liveness
from topokit_trainer.common.ranks.peers import POLL_SECONDS
from topokit_trainer.common.ranks.run_store import FAILURE_KEY, gather
from topokit_trainer.common.ranks.waits import format_ranks
from topokit_trainer.common.ranks.world import (
    CollectiveFailedError,
    PeerLostError,
    World,
    backend_error_reason,
    using_store,
)

ROLL_CALL_SECONDS = 3.0  # seconds to wait for a lost rank's process to exit, and for the other ranks to check in
NO_ANSWER = "not answer"


@contextmanager
def watch_ranks(world: World, timeout: float) -> Iterator[World]:
    """Yield the world with its `Liveness`, inside `explain_failures`. `timeout` is that of the process group."""
    store = world.store
    assert store is not None
    with closing(Liveness(world.rank, timeout)) as liveness:
        world = replace(world, liveness=liveness)
        with explain_failures(world):
            # NCCL needs all ranks in its first collective, before any point-to-point message. Reading the result waits
            # for late ranks here, because the store may have a shorter time-out.
            world.sum(torch.zeros(1, device=world.device)).cpu()
            with using_store("exchanging addresses"):
                addresses = gather(store, "listens", world.rank, world.size, liveness.address)
            liveness.connect(addresses, store)
            yield world


@contextmanager
def explain_failures(world: World) -> Iterator[None]:
    """Wrap a run so that its errors name their cause.

    If a rank is lost, the raised error says which one. If this rank fails, its reason is put in the store for the other
    ranks. Only the first cause is stored, so that a rank that exits because of another's failure is not blamed.
    """
    store = world.store
    assert store is not None
    try:
        yield
    except PeerLostError as error:
        try:
            cause = store.compare_set(FAILURE_KEY, "", _find_failure_cause(world, store, error.late)).decode()
        except RuntimeError:
            cause = "the launcher, or the rank that hosted the rendezvous store, is lost"
            if world.liveness is not None and (lost := world.liveness.lost_after_error()):
                cause = _describe_lost_ranks(lost)
        message = error.sentence(cause)
        if error.late and cause.endswith(NO_ANSWER):
            message += "; if a rank is only slow, raise --timeout"
        raise CollectiveFailedError(message) from error
    except BaseException as error:
        with suppress(RuntimeError):  # the store may be gone, if rank 0 hosted it and has exited
            store.compare_set(FAILURE_KEY, "", f"rank {world.rank}: {backend_error_reason(error)}")
        raise


def _find_failure_cause(world: World, store: Store, timed_out: bool) -> str:
    """Describe the cause of a failure: the ranks whose processes have exited, or else the ranks that do not answer."""
    store.set(f"here {world.rank}", "")
    until = time.monotonic() + ROLL_CALL_SECONDS
    silent = [rank for rank in range(world.size) if rank != world.rank]
    while silent and time.monotonic() < until and not store.check([FAILURE_KEY]):
        if world.liveness is not None:
            ended = world.liveness.lost() or world.liveness.left()  # a rank may have left because another was lost
            if dead := [rank for rank in silent if rank in ended]:
                return _describe_lost_ranks(dead)
        silent = [rank for rank in silent if not store.check([f"here {rank}"])]
        time.sleep(POLL_SECONDS)
    if silent:
        verb = "do" if len(silent) > 1 else "does"
        return f"{format_ranks(silent)} {verb} {NO_ANSWER}"
    if timed_out:
        return "a rank took longer than --timeout"
    return "a connection between ranks broke"


def _describe_lost_ranks(ranks: list[int]) -> str:
    verb = "are" if len(ranks) > 1 else "is"
    return f"{format_ranks(ranks)} {verb} lost"
