"""A backend whose waits are a GPU's, as NCCL's are, played on CPUs by gloo and a thread.

``wait()`` returns at once: what waits is the stream, here a thread that takes up one thing after the other. Events are
reached when the stream has come to them. Tensors are on the CPU, which computes at once: what has been waited for so
may not have arrived, and results mean nothing. Only what the program, and its peers, know of waits is as on a GPU.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from contextlib import contextmanager, suppress
from functools import partial
from queue import Queue
from threading import Event, Thread
from types import SimpleNamespace
from unittest import mock

import torch
import torch.distributed as dist
from bench_step import join
from torch import nn

from topokit_trainer.common import timing, torch_private
from topokit_trainer.gossip import GossipMixer

from support.gossip.workers import rank, said


class Stream:
    """What a GPU has been given to do."""

    def __init__(self) -> None:
        self.tasks: Queue[Callable[[], object]] = Queue()
        self.aborted = Event()
        Thread(target=self._run, daemon=True).start()

    def _run(self) -> None:
        while True:
            self.tasks.get()()

    def wait_for(self, works: list[dist.Work]) -> None:
        """Go on when messages are through, or given up; not because the other rank is gone, which a GPU cannot see."""
        through = Event()

        def watch() -> None:
            with suppress(RuntimeError):
                for work in works:
                    work.wait()
                through.set()

        def task() -> None:
            while not (through.wait(0.002) or self.aborted.is_set()):
                pass

        Thread(target=watch, daemon=True).start()
        self.tasks.put(task)

    def abort(self, group: dist.ProcessGroup) -> None:
        """Give up all messages."""
        self.aborted.set()

    def synchronize(self) -> None:
        """Wait until all is done, as a program does that asks for a value."""
        done = Event()
        self.tasks.put(done.set)
        done.wait()


class StreamEvent:
    """What `torch.cuda.Event` is to a GPU."""

    def __init__(self, stream: Stream) -> None:
        self._stream, self._time = stream, 0.0

    def record(self) -> None:
        self._stream.tasks.put(self._reach)

    def _reach(self) -> None:
        self._time = time.perf_counter()

    def query(self) -> bool:
        return self._time > 0

    def elapsed_time(self, later: StreamEvent) -> float:
        return 1e3 * (later._time - self._time)


@contextmanager
def mixer_on(kind: str):
    """Give a stream, and a mixer whose messages it waits for: a GPU's, or one that plays it on a CPU."""
    if kind == "cuda":
        join(kind)
        yield torch.cuda, _mixer(kind)
        return
    stream, send = Stream(), dist.batch_isend_irecv

    def queued(posts: list[dist.P2POp]) -> list[SimpleNamespace]:
        return [SimpleNamespace(wait=partial(stream.wait_for, send(posts)))]  # one work for all, as NCCL gives it

    with (
        mock.patch.object(dist, "batch_isend_irecv", queued),
        mock.patch.object(torch, "empty", torch.zeros),  # an inbox is mixed before its message arrives: no NaN in it
        mock.patch.object(timing, "HostEvent", partial(StreamEvent, stream)),
        mock.patch.object(torch_private, "abort_process_group", stream.abort),
    ):
        yield stream, _mixer(kind)


def _mixer(kind: str) -> GossipMixer:
    mixer = GossipMixer([nn.Parameter(torch.ones(3, device=kind))], "ring")
    mixer._group.exchange.timeout = None  # GPUs share no memory
    return mixer


def late_peer(kind: str) -> float:
    """Rank 1 is half a second late, from when rank 0 has called the mixer on; give what the round after says."""
    with mixer_on(kind) as (stream, mixer):
        store = dist.distributed_c10d._get_default_store()
        mixer.mix()  # before the first one, ranks compare their steps
        if rank() == 1:
            store.wait(["it went on"])
            time.sleep(0.5)
        mixer.mix()
        if rank() == 0:
            store.set("it went on", "")
        stream.synchronize()
        return mixer.mix().waited


def fewer_steps(kind: str) -> str:
    """Rank 1 ends after 5 rounds, while rank 0 waits for a value that depends on the sixth; give what it is told."""
    with mixer_on(kind) as (stream, mixer):

        def run() -> None:
            for _ in range(6 if rank() == 0 else 5):
                mixer.mix()
            stream.synchronize()
            if rank() == 0:
                mixer.mix()

        return "".join(said(run))
