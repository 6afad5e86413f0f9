"""An all-reduce along given links that, like the backend's own, runs while the computation continues."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from concurrent.futures import ThreadPoolExecutor
from functools import cache, partial
from typing import Any
from weakref import WeakKeyDictionary

import torch
import torch.distributed as dist
from torch import Tensor

from topokit_trainer.common.ranks.debug_tools import hidden_from_profiler
from topokit_trainer.common.ranks.firewalls import SendOrReceive
from topokit_trainer.common.ranks.raw_bytes import as_bytes
from topokit_trainer.common.ranks.routed_group import COLLECTIVE_TAG
from topokit_trainer.common.ranks.waits import note_progress

AllReduceFunction = Callable[[Tensor, SendOrReceive, SendOrReceive], None]  # `Routes.reduce_` of one rank
SUM_TAG = COLLECTIVE_TAG + 1


class _SumQueue:
    """Runs the sums of one group in order. A process finishes them before it exits, because its peers need them."""

    def __init__(self) -> None:
        self.thread = ThreadPoolExecutor(1, "topokit-sum")
        self._failure = ""

    def run(self, reduce_: AllReduceFunction, total: Tensor, send: SendOrReceive, receive: SendOrReceive) -> None:
        if not self._failure:  # otherwise, peers would take these messages for those of the sum that failed
            try:
                with torch.inference_mode(), hidden_from_profiler("gloo"):  # `total` may be an inference tensor
                    return reduce_(total, send, receive)
            except RuntimeError as error:
                self._failure = str(error)
        raise RuntimeError(self._failure)


_queues: WeakKeyDictionary[Any, _SumQueue] = WeakKeyDictionary()


def start_sum_on_thread(
    reduce_: AllReduceFunction, total: Tensor, group: Any, peers: Mapping[int, int]
) -> Callable[[], None]:
    """Start a sum with gloo, and return a function that waits. `peers` has the neighbours' numbers in the group."""

    def transfer(post: Callable[..., Any], tensor: Tensor, peer: int) -> None:
        post([as_bytes(tensor)], peers[peer], SUM_TAG).wait()
        note_progress()

    queue = _queues.get(group) or _queues.setdefault(group, _SumQueue())
    send = partial(transfer, group.send)
    receive = partial(transfer, group.recv)
    return queue.thread.submit(queue.run, reduce_, total, send, receive).result


def start_sum_on_stream(
    reduce_: AllReduceFunction, total: Tensor, group: Any, peers: Mapping[int, int]
) -> Callable[[], None]:
    """Start a sum with NCCL on a separate stream, and return a function that makes the current stream wait for it."""

    def transfer(act: Callable[..., Any], tensor: Tensor, peer: int) -> None:
        operation = dist.P2POp(act, as_bytes(tensor), dist.get_global_rank(group, peers[peer]), group)
        for work in dist.batch_isend_irecv([operation]):
            work.wait()

    stream = _side_stream(total.device)
    stream.wait_stream(torch.cuda.current_stream())
    total.record_stream(stream)
    with torch.cuda.stream(stream):
        reduce_(total, partial(transfer, dist.isend), partial(transfer, dist.irecv))
    wait: Callable[[], None] = stream.record_event().wait
    return wait


@cache
def _side_stream(device: torch.device) -> torch.cuda.Stream:
    return torch.cuda.Stream(device)
