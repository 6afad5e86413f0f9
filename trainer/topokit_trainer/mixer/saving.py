"""Write the averaged model to a file, so that no rank continues before the file is whole."""

from __future__ import annotations

from concurrent.futures import Future, ThreadPoolExecutor, wait
from dataclasses import replace
from pathlib import Path
from typing import NamedTuple

from topokit.errors import TopokitError
from topokit_trainer.common.parameters.state_dicts import write_state_dict
from topokit_trainer.common.ranks.world import PeerLostError, Traffic, World
from topokit_trainer.mixer.replica import Replica

WRITE_POLL_SECONDS = 0.5


class SaveRequest(NamedTuple):
    """The arguments of `Mixer.save_average` that determine the file."""

    path: str | Path
    frozen: bool


def save_model(replica: Replica, request: SaveRequest, all_ranks: World) -> None:
    """Let rank 0 write the model. All ranks call this, and return once the file is whole, or all raise an error."""
    _require_all_ranks(all_ranks)
    with all_ranks.raising_on_all_ranks():
        state = replica.model_state_dict(frozen=request.frozen)  # on all ranks, because it gathers the shards
    if all_ranks.size == 1:
        write_state_dict(request.path, state)
        return
    with ThreadPoolExecutor(1, thread_name_prefix="topokit: saving") as writer:
        writes = [writer.submit(write_state_dict, request.path, state)] if all_ranks.process == 0 else []
        del state  # it is as large as the model
        _wait_on_all_ranks(writes, all_ranks)
    with all_ranks.raising_on_all_ranks():
        for write in writes:
            write.result()


def _require_all_ranks(all_ranks: World) -> None:
    """Wait for all ranks. With a mesh, those that gossip with each other have met, but the others may never come."""
    try:
        all_ranks.gather(None)
    except PeerLostError as error:
        raise TopokitError(
            f"save_average() has not written the file, because a rank has not called it, or is lost ({error.reason}); "
            f"call it on all {all_ranks.size} ranks, also on those that do not gossip with rank 0. If some have no "
            "mixer, save the result of average_state_dict() instead"
        ) from None


def _wait_on_all_ranks(writes: list[Future[None]], all_ranks: World) -> None:
    """Wait until no rank is writing. The ranks keep asking, so that a slow disk does not exceed the time-out."""
    uncounted = replace(all_ranks, traffic=Traffic())  # the bytes that a run reports must not depend on the disk
    is_any_writing = True
    while is_any_writing:
        unfinished = wait(writes, WRITE_POLL_SECONDS).not_done
        is_any_writing = any(uncounted.gather(bool(unfinished)))
