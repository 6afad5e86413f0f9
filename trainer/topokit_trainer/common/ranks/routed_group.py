"""A process group for ranks among which some pairs cannot connect.

The group wraps a gloo backend that opens each connection on first use. Collectives follow a spanning tree of the
working links, so topokit, the training script and its libraries can all call collectives as usual.

The module also has an all-reduce along given links that, like the backend's own, runs while the computation continues.
"""

from __future__ import annotations

import re
import time
from collections.abc import Callable, Mapping
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from functools import cache, partial
from threading import Lock
from typing import Any, NoReturn
from weakref import WeakKeyDictionary

import numpy as np
import torch
import torch.distributed as dist
from torch import Tensor
from torch.distributed import Store  # type: ignore[attr-defined]

from topokit.errors import InputError, TopokitError
from topokit_trainer.common import torch_private
from topokit_trainer.common.ranks.debug_tools import hidden_from_profiler
from topokit_trainer.common.ranks.firewalls import Reachability, SendOrReceive
from topokit_trainer.common.ranks.loopback import GLOO_INTERFACE_VARIABLE, temporary_environment
from topokit_trainer.common.ranks.raw_bytes import as_bytes
from topokit_trainer.common.ranks.run_store import FAILURE_KEY
from topokit_trainer.common.ranks.waits import note_progress

ROUTED_BACKEND = "routed_gloo"
# These message tags differ from the tags of gossip and of the user's script, whose messages may be in flight.
HELLO_TAG = 0x746B01
COLLECTIVE_TAG = 0x746B02
# Matches the names of a process group's collective methods.
COLLECTIVE_NAME_PATTERN = re.compile(r"^(?!__).*(reduce|gather|scatter|all_?to_?all|anysource)")
REDUCE_FUNCTIONS: dict[str, Callable[..., Tensor]] = {
    "SUM": torch.add,
    "AVG": torch.add,
    "PRODUCT": torch.mul,
    "MIN": torch.minimum,
    "MAX": torch.maximum,
    "BAND": torch.bitwise_and,
    "BOR": torch.bitwise_or,
    "BXOR": torch.bitwise_xor,
}

AllReduceFunction = Callable[[Tensor, SendOrReceive, SendOrReceive], None]  # `Routes.reduce_` of one rank
SUM_TAG = COLLECTIVE_TAG + 1


def register_backend(reachability: Reachability, run_store: Store) -> str:
    """Register the backend of the default process group and of its subgroups; return its name."""
    create = partial(_create_group, reachability, run_store)
    dist.Backend.register_backend(ROUTED_BACKEND, create, extended_api=True, devices=["cpu", "cuda"])
    return ROUTED_BACKEND


def reachability_of(group: dist.ProcessGroup | None) -> Reachability | None:
    """Return which pairs of a group's ranks can connect, or None if all can. Pass None for the default group."""
    group = group or dist.group.WORLD
    return group.reachability if isinstance(group, RoutedGroup) else None


def _create_group(
    everyone: Reachability, run_store: Store, options: Any, _: Any
) -> RoutedGroup | dist.ProcessGroupGloo:
    """Return a `RoutedGroup`, or plain gloo for a subgroup in which all pairs can connect."""
    members = list(options.global_ranks_in_group)  # empty for the default group
    reachability = everyone.among(members) if members else everyone
    rank = options.group_rank
    is_complete = reachability.linked.all()
    variables = {}
    if reachability.hidden[rank]:
        variables[GLOO_INTERFACE_VARIABLE] = "lo"
    if not is_complete:
        variables["TORCH_GLOO_LAZY_INIT"] = "1"
    with temporary_environment(variables):
        gloo = dist.ProcessGroupGloo(options.store, rank, options.group_size, options.timeout)
    if is_complete:
        return gloo
    return RoutedGroup(gloo, ConnectionHandshakes(reachability, rank, options.store, run_store, options.timeout))


class ConnectionHandshakes:
    """Synchronizes the two ends of a new connection. gloo alone would wait forever for a peer that has died.

    Parameters
    ----------
    store : Store
        The process group's store.
    run_store : Store
        The run's store, in which ranks report failures.
    """

    def __init__(
        self, reachability: Reachability, rank: int, store: Store, run_store: Store, timeout: timedelta
    ) -> None:
        self.reachability = reachability
        self.rank = rank
        self._store = store
        self._run_store = run_store
        self._timeout = timeout

    def announce_connection(self, peer: int) -> None:
        """Tell rank `peer`, through the store, that this rank has connected to it."""
        self._store.set(f"connected {self.rank} {peer}", "")

    def wait_for_connection(self, peer: int) -> None:
        """Wait until rank `peer` has connected to this rank."""
        until = time.monotonic() + self._timeout.total_seconds()
        while not self._store.check([f"connected {peer} {self.rank}"]):
            if self._run_store.check([FAILURE_KEY]):
                raise TopokitError(f"another rank has failed ({self._run_store.get(FAILURE_KEY).decode()})")
            if time.monotonic() > until:
                raise TopokitError(f"rank {peer} did not connect to rank {self.rank} within the time-out")
            time.sleep(0.01)


class RoutedGroup(dist.ProcessGroup):
    """A process group for ranks behind firewalls, which routes collectives over the pairs that can connect.

    Its collectives are synchronous.
    """

    def __init__(self, gloo: dist.ProcessGroupGloo, handshakes: ConnectionHandshakes) -> None:
        self.reachability = handshakes.reachability
        self._rank = handshakes.rank
        self._size = len(self.reachability.linked)
        super().__init__(self._rank, self._size)  # type: ignore[call-arg]
        torch_private.register_gloo(self, gloo)
        self._gloo: Any = gloo
        self._handshakes = handshakes
        # The connected ranks, each with its handshake send, which must be kept alive (or None).
        self._hellos: dict[int, dist.Work | None] = {self._rank: None}
        self._receives: list[dist.Work] = []
        self._receives_lock = Lock()  # exchanges in the background receive on several threads
        self._connect_inside_host()

    # Connections

    def _connect_inside_host(self) -> None:
        """Connect to the other ranks on this host in advance. Between them, gloo picks the connecting side by port."""
        for peer in np.flatnonzero(self.reachability.beside[self._rank]).tolist():
            if peer != self._rank:
                post = self._gloo.send if peer > self._rank else self._gloo.recv
                post([torch.zeros(1, device="cpu")], peer, HELLO_TAG).wait()
                self._hellos[peer] = None

    def connect(self, peer: int) -> None:
        """Connect to a rank, unless already connected."""
        if peer in self._hellos:
            return
        if not self.reachability.linked[self._rank, peer]:
            raise InputError(
                f"a message needs a connection between ranks {self._rank} and {peer}, which a firewall or NAT blocks; "
                "run `topokit measure`, and pass its links file to `topokit design --links` to get a schedule that "
                "avoids blocked pairs"
            )
        if self.reachability.opens[self._rank, peer]:
            self._hellos[peer] = self._gloo.send([torch.zeros(1, device="cpu")], peer, HELLO_TAG)
            self._handshakes.announce_connection(peer)
        else:
            self._handshakes.wait_for_connection(peer)
            self._gloo.recv([torch.zeros(1, device="cpu")], peer, HELLO_TAG).wait()
            self._hellos[peer] = None

    # Methods that torch.distributed calls

    def send(self, tensors: list[Tensor], peer: int, tag: int) -> Any:
        """Start a send to `peer`, which must be a rank that this rank can connect to."""
        self.connect(peer)
        return self._gloo.send(tensors, peer, tag)

    def recv(self, tensors: list[Tensor], peer: int, tag: int) -> Any:
        """Start a receive from `peer`, which must be a rank that this rank can connect to."""
        self.connect(peer)
        # Keep pending receives alive, because an exception may make the caller drop them. If data arrived for a dropped
        # receive, closing a lazily connected gloo backend would hang.
        work = self._gloo.recv(tensors, peer, tag)
        with self._receives_lock:
            self._receives = [earlier for earlier in self._receives if not earlier.is_completed()]
            self._receives.append(work)
        return work

    @torch.no_grad()
    def allreduce(self, tensors: list[Tensor], options: Any = None) -> Any:  # type: ignore[override]
        """Reduce tensors over the ranks, in place."""
        reduction = "SUM" if options is None else _reduce_op_name(options.reduceOp)
        for tensor in tensors:
            total = _contiguous_on_cpu(tensor)
            self._all_reduce_on_links(total, reduction)
            tensor.copy_(total / self._size if reduction == "AVG" else total)
        return torch_private.completed_work(tensors)

    @torch.no_grad()
    def broadcast(self, tensors: list[Tensor], options: Any) -> Any:  # type: ignore[override]
        """Overwrite `tensors` on all ranks with the values of the root rank."""
        for tensor in tensors:
            value = _contiguous_on_cpu(tensor)
            self.reachability.broadcast_(
                self._rank, value, self._send_blocking, self._receive_blocking, options.rootRank
            )
            tensor.copy_(value)
        return torch_private.completed_work(tensors)

    @torch.no_grad()
    def allgather(self, outputs: list[list[Tensor]], tensors: list[Tensor], options: Any = None) -> Any:  # type: ignore[override]
        """All-gather each tensor into the corresponding list of `outputs`, in rank order."""
        for places, tensor in zip(outputs, tensors, strict=True):
            for place, value in zip(places, self._all_gather_rows(tensor), strict=True):
                place.copy_(value.view(place.shape))
        return torch_private.completed_work([place for places in outputs for place in places])

    @torch.no_grad()
    def all_gather_single(self, output: Tensor, tensor: Tensor, options: Any = None) -> Any:
        """All-gather `tensor` into the single tensor `output`, in rank order."""
        output.copy_(self._all_gather_rows(tensor).view(output.shape))
        return torch_private.completed_work([output])

    def barrier(self, opts: Any = None) -> Any:  # torch.distributed passes `opts` as a keyword argument
        """Wait for all ranks."""
        return self.allreduce([torch.zeros(1, device="cpu")])

    # Collectives along the spanning tree

    def _all_reduce_on_links(self, total: Tensor, reduction: str) -> None:
        # gloo's all-reduce needs only the links of the ring, and loads them equally.
        if self.reachability.has_ring and reduction == "SUM":
            self.connect((self._rank + 1) % self._size)
            self.connect((self._rank - 1) % self._size)
            self._gloo.allreduce([total]).wait()
        else:
            self.reachability.reduce_(
                self._rank, total, self._send_blocking, self._receive_blocking, REDUCE_FUNCTIONS[reduction]
            )

    def _all_gather_rows(self, tensor: Tensor) -> Tensor:
        """All-gather `tensor` into one row per rank, by summing zero buffers in which each rank fills its own row."""
        rows = torch.zeros(self._size, tensor.numel(), dtype=tensor.dtype, device="cpu")
        rows[self._rank] = tensor.flatten()
        if rows.numel():
            self._all_reduce_on_links(as_bytes(rows), "SUM")
        return rows

    def _send_blocking(self, tensor: Tensor, peer: int) -> None:
        if tensor.numel():
            self.send([as_bytes(tensor)], peer, COLLECTIVE_TAG).wait()

    def _receive_blocking(self, tensor: Tensor, peer: int) -> None:
        if tensor.numel():
            self.recv([as_bytes(tensor)], peer, COLLECTIVE_TAG).wait()


def _contiguous_on_cpu(tensor: Tensor) -> Tensor:
    return tensor.detach().cpu().contiguous()


def _reduce_op_name(reduction: Any) -> str:
    for name in REDUCE_FUNCTIONS:
        if reduction == getattr(dist.ReduceOp, name):
            return name
    _raise_unsupported("this kind of all_reduce")


def _raise_unsupported(operation: str, *_: Any, **__: Any) -> NoReturn:
    raise InputError(
        f"{operation} is not supported in a process group with pairs of ranks that cannot connect; use all_reduce, "
        "all_gather, broadcast or barrier, or a group within one site"
    )


# gloo would try the other collectives over blocked pairs, and hang. Their names differ between versions of PyTorch.
for _name in dir(dist.ProcessGroup):
    if COLLECTIVE_NAME_PATTERN.search(_name) and _name not in vars(RoutedGroup):
        setattr(RoutedGroup, _name, staticmethod(partial(_raise_unsupported, _name.lstrip("_"))))
setattr(RoutedGroup, torch_private.ALL_GATHER_INTO_TENSOR, RoutedGroup.all_gather_single)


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
