"""Give this process emulated CUDA devices, on a CPU build of PyTorch. This cannot be undone.

Tensors are ordinary tensors on ``cuda:N``, so autograd, autocast, DDP, FSDP2 and the training libraries run unchanged.
The device keeps these rules of CUDA:

- an operator refuses tensors on two devices, and a generator of the CPU; ``numpy()`` refuses a tensor on a device;
- a fused optimizer also refuses step counters on the CPU, although they are scalars;
- after a non-blocking copy to pinned memory, the host reads garbage until it synchronizes;
- a stream must wait for another before it uses what that one writes, or overwrites or frees what that one uses;
- an event is not reached when it is first asked for;
- each device has random numbers of its own;
- gloo sends no CUDA tensors point to point. `strict_nccl` has the rules of NCCL.

It counts launches, synchronizations and memory. Its kernels are the CPU's: it does not round as a GPU does, and it
accepts dtypes that CUDA's kernels lack. Triton's kernels run in its interpreter; see `triton_kernels`.
"""

import ctypes
import sys
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from importlib import import_module
from types import SimpleNamespace

import torch
import torch.distributed as dist
from torch import Tensor

from support.devices import strict_nccl, triton_kernels
from support.devices.runtime import library

NAME = "emulated CUDA device"
MEMORY = 1 << 34  # bytes that a device claims to have


def start(count: int) -> None:
    """Add `count` devices to this process, which must not have run a backward pass yet."""
    import_module("torch._dynamo")  # optimizers import it, and it would ask for more of CUDA if it found a device
    library().start(count)
    _complete_torch_cuda(count)
    _complete_storages()
    strict_nccl.install()
    torch.cuda.default_generators = tuple(torch.Generator(f"cuda:{index}") for index in range(count))
    for generator in torch.cuda.default_generators:
        library().add_default_generator(ctypes.c_void_p(generator._cdata))
    dist.Logger.set_runtime_stats_and_log = _do_nothing  # DDP has no timer for this device
    triton_kernels.interpret()
    _forget_that_there_was_no_gpu()


# Counting


@dataclass
class Counts:
    """The kernel launches and copies by operator, and the host's waits for the device by cause."""

    launches: Counter[str] = field(default_factory=Counter)
    synchronizations: Counter[str] = field(default_factory=Counter)
    moved_bytes: int = 0  # the sum of all operands and results, as if there were no caches

    def passes(self, size: int) -> float:
        """Return the passes over `size` bytes of memory. A pass reads them and writes them, as a copy does."""
        return self.moved_bytes / (2 * size)


@contextmanager
def counted() -> Iterator[Counts]:
    """Count what all threads of this process do inside the block. The counts are filled in at its end.

    An operator counts as one launch, although CUDA needs several for a few, such as ``sort``. Views and allocations
    count as none. ``cat`` takes one launch for 64 tensors, and so does a ``_foreach`` operator if CUDA would fuse it.
    ``baddbmm`` takes two, and a solver one for each matrix, which is the least that it needs. NCCL is not counted.
    """
    counts = Counts()
    launches = _counts_so_far(launches=True)
    synchronizations = _counts_so_far(launches=False)
    moved_bytes = library().moved_bytes()
    yield counts
    counts.moved_bytes = library().moved_bytes() - moved_bytes
    counts.launches = _counts_so_far(launches=True) - launches
    counts.synchronizations = _counts_so_far(launches=False) - synchronizations


def _counts_so_far(launches: bool) -> Counter[str]:
    counts: Counter[str] = Counter()

    @ctypes.CFUNCTYPE(None, ctypes.c_char_p, ctypes.c_long)
    def report(name: bytes, count: int) -> None:
        counts[name.decode()] = count

    library().report_counts(launches, report)
    return counts


# What a CPU build lacks in torch.cuda


class Event:
    """The host runs ahead of a GPU: an event is reached after a synchronization, or when it is asked for again."""

    def __init__(self, *_, **__) -> None:
        self._is_recorded = False
        self._event = torch.Event("cuda")

    def record(self, stream=None) -> None:
        self._event.record(stream or _current_stream())
        self._time = time.perf_counter()
        self._awaited = strict_nccl.QUEUE.awaited
        self._synchronizations = library().synchronizations_so_far()
        self._was_asked = False
        self._is_recorded = True

    def query(self) -> bool:
        if not self._is_recorded:
            return True
        if self._awaited is not None and not self._awaited.is_completed():
            return False
        is_reached = self._was_asked or library().synchronizations_so_far() > self._synchronizations
        self._was_asked = True
        if is_reached:
            self._event.query()
        return is_reached

    def synchronize(self) -> None:
        _complete_awaited()
        self._event.synchronize()

    def wait(self, stream=None) -> None:
        self._event.wait(stream or _current_stream())

    def elapsed_time(self, later: "Event") -> float:
        return 1e3 * (later._reached_at() - self._reached_at())

    def _reached_at(self) -> float:
        return self._time if self._awaited is None else max(self._time, self._awaited.ended_at)


class Stream(torch.Stream):
    """Work is done at once, and stream_order.h checks that a GPU would do it in the same order."""

    def __new__(cls, device=None, priority=0, stream_id=None):
        index = _index_of(device)
        if stream_id is None:
            return super().__new__(cls, torch.device("cuda", index))
        return super().__new__(cls, stream_id, index, torch.autograd.DeviceType.CUDA.value)

    def synchronize(self) -> None:
        _complete_awaited()
        super().synchronize()

    def record_event(self, event: Event | None = None) -> Event:
        event = event or Event()
        event.record(self)
        return event

    def wait_event(self, event: Event) -> None:
        event.wait(self)


def _current_stream(device=None) -> Stream:
    return Stream(device, stream_id=library().get_stream(_index_of(device)))


def _set_stream(stream: Stream) -> None:
    library().set_device(stream.device_index)
    library().set_stream(stream.device_index, stream.stream_id)


def _complete_awaited() -> None:
    if strict_nccl.QUEUE.awaited is not None:
        strict_nccl.QUEUE.awaited.complete()


def _synchronize_device() -> None:
    strict_nccl.QUEUE.complete_all()
    library().synchronize_device()


def _do_nothing(*_, **__) -> None:
    pass


def _index_of(device) -> int:
    return torch.cuda._get_device_index(device, optional=True)


def _exchange_device(index: int) -> int:
    if index >= torch.cuda.device_count():
        raise RuntimeError("CUDA error: invalid device ordinal")
    before = library().get_device()
    if index >= 0:
        library().set_device(index)
    return before


def _properties(device=None) -> SimpleNamespace:
    return SimpleNamespace(name=NAME, uuid=f"emulated-{_index_of(device)}", major=7, minor=5, total_memory=MEMORY)


def _complete_torch_cuda(count: int) -> None:
    vars(torch._C).update(
        _cuda_getDeviceCount=lambda: count,
        _cuda_getDevice=lambda: library().get_device(),
        _cuda_setDevice=_exchange_device,
        _cuda_synchronize=_synchronize_device,
        _cuda_emptyCache=_do_nothing,
        _nccl_version=lambda: 2 << 32,
        _nccl_version_suffix=lambda: b"emulated",
    )
    vars(torch.cuda).update(
        _initialized=True,
        _cached_device_count=count,
        _exchange_device=_exchange_device,
        _maybe_exchange_device=_exchange_device,
        Event=Event,
        Stream=Stream,
        current_stream=_current_stream,
        default_stream=lambda device=None: Stream(device, stream_id=0),
        set_stream=_set_stream,
        is_current_stream_capturing=lambda: False,
        is_bf16_supported=lambda including_emulation=True: True,
        get_device_properties=_properties,
        memory_allocated=lambda device=None: library().allocated_bytes(),
        memory_reserved=lambda device=None: library().allocated_bytes(),
        max_memory_allocated=lambda device=None: library().peak_bytes(),
        reset_peak_memory_stats=lambda device=None: library().reset_peak_bytes(),
        mem_get_info=lambda device=None: (MEMORY - library().allocated_bytes(), MEMORY),
    )
    Tensor.record_stream = lambda tensor, stream: library().record_stream(tensor._cdata, stream.stream_id)


def _complete_storages() -> None:
    """Let storages on a device be copied, loaded from files, and resized, as FSDP2 does."""
    clone = torch.UntypedStorage.clone
    resize = torch.UntypedStorage.resize_

    def copy_to(storage, device):
        return torch.empty(0, dtype=torch.uint8, device=storage.device).set_(storage).to(device, copy=True)

    def clone_anywhere(storage):
        return copy_to(storage, storage.device).untyped_storage() if storage.is_cuda else clone(storage)

    def resize_anywhere(storage, size):
        if not storage.is_cuda:
            return resize(storage, size)
        library().resize_storage(ctypes.c_void_p(storage._cdata), ctypes.c_size_t(size))
        return storage

    def restore(storage, location):
        return copy_to(storage, location).untyped_storage() if location.startswith("cuda") else None

    torch.UntypedStorage.clone = clone_anywhere
    torch.UntypedStorage.resize_ = resize_anywhere
    torch.serialization.register_package(1, _do_nothing, restore)


def _forget_that_there_was_no_gpu() -> None:
    """Clear the answers that transformers has cached when it was imported."""
    checks = sys.modules.get("transformers.utils.import_utils")
    for name, check in vars(checks).items() if checks else ():
        if ("cuda" in name or "gpu" in name) and hasattr(check, "cache_clear"):
            check.cache_clear()
