"""The backend "nccl" of the emulated CUDA device: gloo, under NCCL's rules at their strictest.

- A rank has one queue for all its groups. An operation starts only when the one before it is complete on that rank.
- Messages between two ranks match in order, and only with the same dtype and size. Otherwise they time out.
- All ranks call the same collective, with the same dtype and size.
- Tensors are contiguous, on the current device, and of a dtype that NCCL has.
- A result is garbage until ``wait()``, and a tensor that is being sent must not change until then.
- Messages are sent in batches, from the main thread or a backward pass, and only after a collective or ``device_id=``
  has created the group's communicator. Real NCCL creates another communicator for an unbatched message; and its first
  batch hangs unless all ranks take part.

``wait()`` blocks the host, because the device computes at once. See `host_runs_ahead` for a wait like a GPU's.
"""

import threading
import time
import zlib
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from datetime import timedelta
from queue import SimpleQueue
from types import SimpleNamespace

import torch
import torch.distributed as dist
from torch import Tensor
from torch.distributed import distributed_c10d as c10d

from support.devices.runtime import host_view, use

CPU = torch.device("cpu")
LONGEST_WAIT = timedelta(seconds=80)  # so that a deadlock is reported before its test is stopped
MISSING_DTYPES = (torch.int16, torch.uint16, torch.uint32, torch.uint64)


def _bytes_of(tensor: Tensor) -> Tensor:
    return tensor.reshape(-1).view(torch.uint8)


def _form(tensor: Tensor) -> str:
    return f"{tensor.numel()} x {tensor.dtype}"


def _check(tensor: Tensor) -> None:
    if not tensor.is_cuda:
        raise RuntimeError("No backend type associated with device type cpu")
    if tensor.device.index != torch.cuda.current_device():
        raise RuntimeError(f"NCCL got a tensor on {tensor.device}, which is not the current device")
    if not tensor.is_contiguous():
        raise ValueError("NCCL needs contiguous tensors")
    if tensor.dtype in MISSING_DTYPES:
        raise TypeError(f"NCCL does not support {tensor.dtype}")


class Operation(dist.Work):
    """A collective or a batch of messages.

    `communicate` is called in the queue's thread, with copies on the host of the inputs and of the outputs.
    """

    def __init__(self, name: str, inputs: Sequence[Tensor], outputs: Sequence[Tensor], communicate: Callable) -> None:
        super().__init__()
        for tensor in (*inputs, *outputs):
            _check(tensor)
        use(name, inputs, outputs)
        self._launched = torch.cuda.current_stream().record_event()
        self.name = name
        self.ended_at = 0.0
        self._inputs = list(inputs)
        self._outputs = list(outputs)
        self._communicate = communicate
        self._sent = [host_view(tensor).clone() for tensor in inputs]
        self._received = [host_view(tensor).clone() for tensor in outputs]
        self._error: RuntimeError | None = None
        self._ended = threading.Event()
        for tensor in outputs:
            _bytes_of(host_view(tensor)).fill_(0 if QUEUE.host_runs_ahead else 255)  # 255 makes floats NaN
        self._expected = [_bytes_of(host_view(tensor)).clone() for tensor in inputs]
        QUEUE.put(self)

    def run(self) -> None:
        try:
            self._communicate(self._sent, self._received)
        except RuntimeError as error:
            if QUEUE.host_runs_ahead:
                return  # a GPU does not notice that a peer is gone, and waits until the group is aborted
            self._error = dist.DistBackendError(f"NCCL cannot complete {self.name}: {error}")
        self.abort()

    def abort(self) -> None:
        self.ended_at = time.perf_counter()
        self._ended.set()

    def is_completed(self) -> bool:
        return self._ended.is_set()

    def wait(self, timeout: timedelta | None = None) -> bool:
        self._launched.wait()
        use(self.name, [], self._outputs)  # only the stream that waits may use the results
        if QUEUE.host_runs_ahead:
            QUEUE.awaited = self
        else:
            self.complete()
        return True

    def get_future(self) -> torch.futures.Future:
        future: torch.futures.Future = torch.futures.Future(devices=[torch.cuda.current_device()])
        outputs = self._outputs
        self.wait()
        future.set_result(outputs)
        return future

    def complete(self) -> None:
        """Wait for the end, check the inputs, and write the outputs."""
        self._ended.wait()
        if self not in QUEUE.open:
            return
        QUEUE.open.remove(self)
        if self._error is not None:
            raise self._error
        if QUEUE.host_runs_ahead:
            return
        for tensor, expected in zip(self._inputs, self._expected, strict=True):
            if not torch.equal(_bytes_of(host_view(tensor)), expected):
                raise RuntimeError(f"a tensor was changed while NCCL was sending it in {self.name}")
        for tensor, received in zip(self._outputs, self._received, strict=True):
            host_view(tensor).copy_(received)
        self._inputs = []
        self._outputs = []


class Queue:
    """The operations of this rank. A thread runs them one after the other."""

    def __init__(self) -> None:
        self.open: list[Operation] = []  # those that the host has not completed
        self.host_runs_ahead = False
        self.awaited: Operation | None = None  # the last one that the device waits for while the host runs ahead
        self._waiting: SimpleQueue[Operation] = SimpleQueue()
        self.thread = threading.Thread(target=self._run, name="nccl", daemon=True)

    def put(self, operation: Operation) -> None:
        self.open.append(operation)
        self._waiting.put(operation)

    def complete_all(self) -> None:
        for operation in list(self.open):
            operation.complete()

    def _run(self) -> None:
        while True:
            self._waiting.get().run()


QUEUE = Queue()


@contextmanager
def host_runs_ahead() -> Iterator[None]:
    """Let ``wait()`` return at once, as on a GPU: only events and ``synchronize()`` wait. Zeros are received."""
    QUEUE.host_runs_ahead = True
    try:
        yield
    finally:
        QUEUE.host_runs_ahead = False


class StrictNccl(dist.ProcessGroup):
    """A process group with this backend for CUDA tensors, and optionally with gloo for CPU tensors."""

    Options = SimpleNamespace

    def __init__(self, store: dist.Store, rank: int, size: int, options: SimpleNamespace) -> None:
        super().__init__(rank, size)
        self.is_eager = False  # whether `device_id=` was given
        self._has_communicator = False
        self._store = store
        self._timeout = options._timeout
        self._messages: Counter[tuple[int, int]] = Counter()  # by sender and receiver
        self._gloo = dist.ProcessGroupGloo(store, rank, size, self._timeout)
        self.set_timeout(self._timeout)
        self._set_default_backend(self.BackendType.NCCL)
        self._register_backend(torch.device("cuda"), self.BackendType.NCCL, self._gloo)

    def add_gloo(self) -> None:
        store = dist.PrefixStore("cpu", self._store)
        gloo = dist.ProcessGroupGloo(store, self.rank(), self.size(), self._timeout)
        self._register_backend(CPU, self.BackendType.GLOO, gloo)

    def set_timeout(self, timeout: timedelta) -> None:
        self._patience = min(timeout, LONGEST_WAIT)

    def getBackendName(self) -> str:  # noqa: N802
        return "nccl"

    def _set_sequence_number_for_group(self) -> None:
        pass

    def abort(self) -> None:
        for operation in list(QUEUE.open):
            operation.abort()

    # Messages

    def send(self, tensors, peer, tag):
        return self._for_unbatched(tensors[0]).send(tensors, peer, tag)

    def recv(self, tensors, peer, tag):
        return self._for_unbatched(tensors[0]).recv(tensors, peer, tag)

    def _for_unbatched(self, tensor: Tensor) -> dist.ProcessGroupGloo:
        if tensor.is_cuda:
            raise RuntimeError("an unbatched message makes NCCL create another communicator; use batch_isend_irecv")
        return self._get_backend(CPU)

    def batch(self, messages: Sequence[dist.P2POp]) -> Operation:
        if not (self.is_eager or self._has_communicator):
            raise RuntimeError("the first NCCL operation of a group is a batch, which hangs unless all ranks take part")
        is_in_backward = torch._C._current_graph_task_id() >= 0  # the main thread then waits for autograd's thread
        if threading.current_thread() is not threading.main_thread() and not is_in_backward:
            raise RuntimeError("NCCL's operations have no fixed order if a second thread sends messages")
        sends = [message for message in messages if message.op is dist.isend]
        receives = [message for message in messages if message.op is dist.irecv]
        posts = [(self._gloo.send, one.group_peer, self._tag(self.rank(), one.group_peer, one)) for one in sends]
        posts += [(self._gloo.recv, one.group_peer, self._tag(one.group_peer, self.rank(), one)) for one in receives]

        def communicate(sent: list[Tensor], received: list[Tensor]) -> None:
            pairs = zip(posts, sent + received, strict=True)
            for work in [post([_bytes_of(tensor)], peer, tag) for (post, peer, tag), tensor in pairs]:
                work.wait(self._patience)

        name = ", ".join(f"{one.op.__name__}({_form(one.tensor)}, rank {one.peer})" for one in messages)
        return Operation(name, [one.tensor for one in sends], [one.tensor for one in receives], communicate)

    def _tag(self, sender: int, receiver: int, message: dist.P2POp) -> int:
        """Return a tag that both ends share only if they agree on the message's position, dtype and size."""
        self._messages[sender, receiver] += 1
        return zlib.crc32(f"{self._messages[sender, receiver]} {_form(message.tensor)}".encode()) >> 1

    # Collectives

    def _collective(self, name: str, tensor: Tensor, outputs: Sequence[Tensor], combine: Callable) -> Operation:
        """Gather `tensor` from all ranks, as one row for each. The outputs get the consecutive values of `combine`."""
        name = f"{name}({_form(tensor)})"
        self._has_communicator = True

        def communicate(sent: list[Tensor], received: list[Tensor]) -> None:
            if len(self._gathered(torch.tensor([zlib.crc32(name.encode())])).unique()) > 1:
                raise RuntimeError("another rank has called a different collective")
            values = combine(self._gathered(sent[0])).reshape(-1)
            for output, part in zip(received, values.split([one.numel() for one in received]), strict=True):
                output.copy_(part.view(output.shape))

        return Operation(name, [tensor], outputs, communicate)

    def _gathered(self, tensor: Tensor) -> Tensor:
        rows = torch.empty((self.size(), tensor.numel()), dtype=tensor.dtype)
        options = c10d.AllgatherOptions()
        options.timeout = self._patience
        self._gloo.allgather([[_bytes_of(row) for row in rows]], [_bytes_of(tensor)], options).wait()
        return rows

    def allreduce(self, tensors, opts=None):
        opts = opts or dist.AllreduceOptions()
        if tensors[0].is_cpu:
            return self._get_backend(CPU).allreduce(tensors, opts)
        return self._collective("all_reduce", tensors[0], tensors, _reduction(opts))

    def broadcast(self, tensors, opts):
        if tensors[0].is_cpu:
            return self._get_backend(CPU).broadcast(tensors, opts)
        root = opts.rootRank
        return self._collective(f"broadcast from {root}", tensors[0], tensors, lambda rows: rows[root])

    def allgather(self, outputs, inputs, opts=None):
        if inputs[0].is_cpu:
            return self._get_backend(CPU).allgather(outputs, inputs)
        return self._collective("all_gather", inputs[0], outputs[0], lambda rows: rows)

    def all_gather_single(self, output, tensor, opts=None):
        return self.allgather([list(output.view(self.size(), -1))], [tensor.view(-1)])

    def all_gather_single_coalesced(self, outputs, inputs, opts=None):
        (output,), (tensor,) = outputs, inputs  # DTensor gathers one tensor at a time
        return self.all_gather_single(output, tensor)

    def reduce_scatter_single(self, output, tensor, opts):
        reduce = _reduction(opts)
        own = slice(self.rank() * output.numel(), (self.rank() + 1) * output.numel())
        return self._collective("reduce_scatter", tensor, [output], lambda rows: reduce(rows[:, own]))

    def barrier(self, opts=None):
        self.allreduce([torch.zeros(1, device="cuda")])
        torch.cuda.synchronize()


def _reduction(options) -> Callable[[Tensor], Tensor]:
    reductions = {
        "SUM": lambda rows: rows.sum(0),
        "AVG": lambda rows: rows.sum(0) / len(rows),
        "MIN": lambda rows: rows.amin(0),
        "MAX": lambda rows: rows.amax(0),
        "PRODUCT": lambda rows: rows.prod(0),
    }
    return reductions[options.reduceOp.op.name]


def install() -> None:
    """Make torch.distributed create a `StrictNccl` where it would use NCCL."""
    create_group = c10d._new_process_group_helper
    post_batch = c10d.batch_isend_irecv

    def create(size, rank, members, backend, *arguments, device_id=None, **options):
        group, store = create_group(size, rank, members, backend, *arguments, **options)
        if isinstance(group, StrictNccl):
            group.is_eager = device_id is not None or getattr(dist.group.WORLD, "is_eager", False)
            if "gloo" in backend:
                group.add_gloo()
        return group, store

    def batch_isend_irecv(messages):
        group = messages[0].group
        if isinstance(group, StrictNccl) and messages[0].tensor.is_cuda:
            return [group.batch(messages)]
        return post_batch(messages)

    vars(c10d).update(
        _NCCL_AVAILABLE=True,
        ProcessGroupNCCL=StrictNccl,
        default_pg_nccl_timeout=timedelta(minutes=10),
        _new_process_group_helper=create,
    )
    dist.batch_isend_irecv = batch_isend_irecv
    QUEUE.thread.start()
