"""Name the lost rank in a run that stops at the first failure.

The remaining ranks probe each other's processes, and check in at the key-value store (a roll call).
"""

from __future__ import annotations

import json
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress

from torch.distributed import Store  # type: ignore[attr-defined]

from topokit_trainer.common.ranks.interfaces import is_loopback, listen, own_host
from topokit_trainer.common.ranks.peers import POLL, has_ended
from topokit_trainer.common.ranks.run_store import FAILED
from topokit_trainer.common.ranks.waits import name_ranks
from topokit_trainer.common.ranks.world import BrokenOffError, PeerLostError, World, reason_of

ROLL_CALL = 3.0  # seconds to wait for a lost rank's process to exit, and for the other ranks to check in


@contextmanager
def explain_failures(world: World) -> Iterator[None]:
    """Wrap a run so that its errors name their cause.

    If a rank is lost, the raised error says which one. If this rank fails, its reason is put in the store for the other
    ranks. Only the first cause is stored, so that a rank that exits because of another's failure is not blamed.
    """
    store = world.store
    assert store is not None
    with ExitStack() as stack:
        with suppress(OSError):  # the listener is optional: it only lets other ranks probe this process
            listener = stack.enter_context(listen(own_host()))
            store.set(f"listens {world.rank}", json.dumps(listener.getsockname()))
        try:
            yield
        except PeerLostError as error:
            try:
                cause = store.compare_set(FAILED, "", _roll_call(world, store, error.late)).decode()
            except RuntimeError:
                cause = "the launcher, or the rank that hosted the rendezvous store, is lost"
            raise BrokenOffError(error.sentence(cause)) from error
        except BaseException as error:
            with suppress(RuntimeError):  # the store may be gone, if rank 0 hosted it and has exited
                store.compare_set(FAILED, "", f"rank {world.rank}: {reason_of(error)}")
            raise


def _roll_call(world: World, store: Store, timed_out: bool) -> str:
    """Describe the cause of a failure: the ranks whose processes have exited, or else the ranks that do not answer."""

    def is_dead(rank: int) -> bool:
        if world.routes is not None or not store.check([f"listens {rank}"]):
            return False  # a refused connection could also come from a firewall
        address = json.loads(store.get(f"listens {rank}"))
        reachable = is_loopback(own_host()) or not is_loopback(address[0])
        return reachable and has_ended(address)

    store.set(f"here {world.rank}", "")
    until, silent = time.monotonic() + ROLL_CALL, [rank for rank in range(world.size) if rank != world.rank]
    while silent and time.monotonic() < until and not store.check([FAILED]):
        if dead := [rank for rank in silent if is_dead(rank)]:
            return f"{name_ranks(dead)} {'are' if len(dead) > 1 else 'is'} lost"
        silent = [rank for rank in silent if not store.check([f"here {rank}"])]
        time.sleep(POLL)
    if silent:
        return f"{name_ranks(silent)} {'do' if len(silent) > 1 else 'does'} not answer"
    return "a rank took longer than --timeout" if timed_out else "a connection between ranks broke"
