"""Transfer each rank's state to and from rank 0, for a checkpoint that is a single file on rank 0."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from datetime import timedelta
from io import BytesIO
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor

from topokit_trainer.callbacks.fixed_ranks import RankState, from_all_ranks
from topokit_trainer.common.ranks.debug_tools import create_message_group_if_needed, message_group
from topokit_trainer.common.ranks.default_group import backends_of
from topokit_trainer.common.ranks.routed_group import reachability_of
from topokit_trainer.common.ranks.waits import waiting
from topokit_trainer.common.ranks.world import World
from topokit_trainer.common.torch_private import default_store

KEY = "gossip_ranks"  # the checkpoint key that holds a dict from each rank to its state
PIECE = 1 << 26  # bytes per message
PATIENCE = timedelta(seconds=10)  # how long a rank waits for the other ranks after an exception


def gather_states(state: RankState, world: World) -> tuple[dict[int, RankState], int]:
    """Gather all ranks' states on rank 0, along the links of the `world` of each. All ranks must call this.

    Return the states by rank (an empty dict on the other ranks), and the bytes that this rank sent.
    """
    states = {0: state} if dist.get_rank() == 0 else {}
    sent = 0
    route = [world.rank] if world.routes is None else world.routes.path(world.rank, world.rank_of(0))
    own = list(dict.fromkeys([dist.get_rank(), *map(world.global_rank, route[1:]), 0]))  # a mesh adds a hop in a site
    # Transfer one state at a time: with NCCL, a collective would need GPU memory for all states at once.
    for path in from_all_ranks(own)[1:]:
        arrived, size = _transfer(state, path)
        sent += size
        if dist.get_rank() == 0:
            states[path[0]] = arrived
    return states, sent


def load_or_fetch(load: Callable[[], dict[str, Any]]) -> tuple[dict[str, Any], int]:
    """Load a checkpoint with `load`. Ranks that lack the file receive it from rank 0. All ranks must call this.

    Return the checkpoint, and the bytes that this rank sent.
    """
    checkpoint: dict[str, Any] = {}
    try:
        checkpoint = load()
    except FileNotFoundError:
        found = from_all_ranks(False)
        if not found[0]:
            raise
    else:
        found = from_all_ranks(True)
    sent = 0
    for rank in range(dist.get_world_size()):
        if found[0] and not found[rank]:
            state = checkpoint.get(KEY, {}).get(rank)
            path = [0, rank] if (firewalls := reachability_of(None)) is None else firewalls.path(0, rank)
            arrived, size = _transfer(checkpoint | {KEY: {rank: state}}, path)
            sent += size
            if dist.get_rank() == rank:
                checkpoint = arrived
    return checkpoint, sent


def all_stopped_at(run: str, position: str) -> bool:
    """Return whether all ranks have stopped at the same `position`.

    The first answer is stored, so every rank gets the same one, however late it asks. This uses the launcher's store,
    because other ranks may have exited or be blocked in a collective.

    Parameters
    ----------
    run : str
        An identifier that is the same on all ranks, and unique to this run.
    """
    store = default_store()
    verdict_key = f"topokit stopped {run}"
    keys = [f"{verdict_key} {rank}" for rank in range(dist.get_world_size())]
    verdict = "apart"
    with suppress(RuntimeError):  # the wait timed out, because some rank did not arrive
        if not store.check([verdict_key]):
            store.set(keys[dist.get_rank()], position)
            store.wait(keys, PATIENCE)
            if len(set(store.multi_get(keys))) == 1:
                verdict = "together"
    try:
        first_verdict: bytes = store.compare_set(verdict_key, "", verdict)
    except RuntimeError:  # the process that hosted the store has exited
        return False
    return first_verdict == b"together"


def _transfer(value: Any, path: list[int]) -> tuple[Any, int]:
    """Send `value` from the first rank of `path` to the last. All ranks must call this.

    Return the value (None on all ranks but the last), and the bytes that this rank sent.
    """
    if backends_of(None).get("cpu") == "gloo":  # there may be no mixer on the default group
        create_message_group_if_needed(None, _message_device())
    rank = dist.get_rank()
    if rank not in path:
        return None, 0
    position = path.index(rank)
    buffer = BytesIO()
    if rank == path[0]:
        torch.save(value, buffer)  # unlike a plain pickle, this can be loaded to the CPU
    else:
        _receive(buffer, path[position - 1])
    buffer.seek(0)
    if rank == path[-1]:  # the data comes from a rank of this run, so it is trusted like any object that ranks exchange
        return torch.load(buffer, map_location="cpu", weights_only=False), 0
    _send(buffer, path[position + 1])
    return None, buffer.tell()


def _send(buffer: BytesIO, target: int) -> None:
    """Send the number of bytes, and then the bytes in pieces, because NCCL puts each message on both GPUs."""
    device = _message_device()
    _communicate(dist.isend, torch.tensor([len(buffer.getbuffer())], device=device), target)
    while piece := bytearray(buffer.read(PIECE)):
        _communicate(dist.isend, torch.frombuffer(piece, dtype=torch.uint8).to(device), target)


def _receive(buffer: BytesIO, source: int) -> None:
    device = _message_device()
    header = torch.zeros(1, dtype=torch.int64, device=device)
    _communicate(dist.irecv, header, source)
    size = int(header)
    for start in range(0, size, PIECE):
        piece = torch.empty(min(PIECE, size - start), dtype=torch.uint8, device=device)
        _communicate(dist.irecv, piece, source)
        buffer.write(piece.cpu().numpy().data)


def _message_device() -> torch.device:
    """Return the CPU if the default process group has a backend for it, and otherwise the current accelerator."""
    kinds = backends_of(None)
    return torch.device("cpu" if "cpu" in kinds else next(iter(kinds)))


def _communicate(operation: Callable[..., Any], tensor: Tensor, peer: int) -> None:
    """Send or receive one message, as a batch: otherwise NCCL creates a communicator for each pair of ranks."""
    for work in dist.batch_isend_irecv([dist.P2POp(operation, tensor, peer, message_group())]):
        with waiting():
            work.wait()
