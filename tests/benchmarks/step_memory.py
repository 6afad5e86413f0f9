"""The memory that a mixer, the hook or virtual nodes take: what they keep, and what they need besides for a moment."""

from __future__ import annotations

import ctypes
import gc
import re
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from itertools import product
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any
from unittest import mock

import numpy as np
import torch
import torch.distributed as dist
from timing import emulated_hosts
from torch import nn
from torch.utils.data import TensorDataset

from topokit_trainer import train
from topokit_trainer.common.parameters import rows as parameters
from topokit_trainer.common.transport import shared_memory
from topokit_trainer.gossip import GossipMixer, OuterStep
from topokit_trainer.runner.local.gpt import GPT

from support.gossip.ways import LABELS, set_up

GPT2 = {"vocabulary": 50257, "context": 1024, "layers": 12, "heads": 12, "width": 768}
PAGE = 4096  # bytes
MMAP_THRESHOLD = -3  # glibc's name of what makes it give freed tensors back at once
TRIM_THRESHOLD, MMAP_MAX = -1, -4  # further options of mallopt
# The settings of virtual nodes, and the values that they need per parameter: in its own dtype, and in float32.
NODE_CASES: dict[str, tuple[dict[str, Any], int, int]] = {
    "SGD": ({}, 2, 0),
    "SGD, Nesterov, decay, clipping": ({"momentum": 0.9, "nesterov": True, "weight_decay": 0.01, "clip": 1.0}, 3, 0),
    "SGD, overlapped": ({"order": "awc"}, 3, 0),
    "AdamW": ({"optimizer": "adamw"}, 4, 0),
    "SGD, corrected": ({"correct_drift": True}, 2, 1),
    "AdamW, corrected": ({"optimizer": "adamw", "correct_drift": True}, 4, 1),
}


class Meter:
    """Memory of this rank: its tensors on a GPU, or all of the process but memory that ranks share."""

    def __init__(self, device: torch.device, model: int) -> None:
        self.device, self.model = device, model
        self.kept: dict[str, float] = {}
        self.peak: dict[str, float] = {}
        self.highest: dict[str, float] = {}
        self._start = self._now()

    def _now(self) -> int:
        if self.device.type == "cuda":
            return torch.cuda.memory_allocated(self.device)
        _, resident, shared, *_ = map(int, Path("/proc/self/statm").read_text().split())
        return PAGE * (resident - shared)

    @contextmanager
    def __call__(self, name: str) -> Iterator[None]:
        """Measure what is done inside."""
        before, highest, over = self._now(), [0], threading.Event()
        if self.device.type == "cuda":
            torch.cuda.reset_peak_memory_stats(self.device)

        def watch() -> None:
            while not over.wait(0.001):
                highest.append(self._now())

        watcher = threading.Thread(target=watch)
        watcher.start()
        yield
        over.set()
        watcher.join()
        if self.device.type == "cuda":
            highest = [torch.cuda.max_memory_allocated(self.device)]
        after = self._now()
        self.kept[name] = (after - self._start) / self.model
        self.highest[name] = (max(highest) - self._start) / self.model
        self.peak[name] = max(0.0, max(highest) - max(before, after)) / self.model


class MallocInfo(ctypes.Structure):
    """glibc's struct mallinfo2."""

    NAMES = "arena ordblks smblks hblks hblkhd usmblks fsmblks uordblks fordblks keepcost"
    _fields_ = tuple((name, ctypes.c_size_t) for name in NAMES.split())


class AllocationMeter(Meter):
    """Counts the allocated bytes on a CPU too, whether or not they are resident."""

    def __init__(self, device: torch.device, model: int) -> None:
        self._mallinfo = ctypes.CDLL(None).mallinfo2
        self._mallinfo.restype = MallocInfo
        super().__init__(device, model)

    def _now(self) -> int:
        if self.device.type == "cuda":
            return super()._now()
        info = self._mallinfo()
        return info.uordblks + info.hblkhd


def measure_memory(device: torch.device, values: int, as_gpu: bool) -> dict[str, tuple[float, float]]:
    """Give what is kept and what is needed besides, by operation, for a model of so many values in float32.

    On a CPU, ``as_gpu`` lays out tensors as they are on a GPU: beside the parameters, and without shared memory.
    """
    ctypes.CDLL(None).mallopt(MMAP_THRESHOLD, 1 << 18)
    GossipMixer(nn.Linear(2, 2).to(device), "ring").mix(measure=True)  # what is loaded once
    found: dict[str, tuple[float, float]] = {}
    with ExitStack() as patches:
        if as_gpu:
            patches.enter_context(mock.patch.object(shared_memory, "PROC_FOLDER", Path("/nowhere")))
            patches.enter_context(mock.patch.object(parameters, "_can_move_into_row", return_value=False))
        # What is kept on the CPU says nothing where all is there.
        for outer in (None, OuterStep(), *([OuterStep(offload=True)] if device.type == "cuda" else [])):
            model = nn.ParameterList([nn.Parameter(torch.ones(values, device=device))])
            gc.collect()
            meter = Meter(device, 4 * values)
            mixer = GossipMixer(model, "one-peer-exponential", every=1, outer=outer)
            mixer.mix()
            for name, act in _operations(mixer, outer).items():
                with meter(name):
                    act()
                found[name] = meter.kept[name], meter.peak[name]
            del mixer, act
    return found


def _operations(mixer: GossipMixer, outer: OuterStep | None) -> dict[str, Callable[[], object]]:
    if outer is not None:
        return {f"an outer step{', offload=True' if outer.offload else ''}": mixer.mix}

    def average() -> None:
        with mixer.averaged():
            pass

    def overlapped() -> None:
        mixer.start()
        mixer.finish()

    return {
        "`mix()`": mixer.mix,
        "`mix(measure=True)`": lambda: mixer.mix(measure=True),
        "`averaged()`": average,
        "`start()` to `finish()`": overlapped,
    }


def measure_nodes(device: str, nodes: int, width: int, cases: list[str], dtypes: list[str]) -> list[dict[str, Any]]:
    """Return the peak memory of whole runs, over what the parameters, the gradients and the algorithm's state need.

    A run evaluates after every step, and saves a checkpoint. A second run resumes from it. On a CPU, this counts all
    that malloc has handed out, including the copies inside of operators.
    """
    # Keep freed memory in the process, because new pages would take most of the time.
    ctypes.CDLL(None).mallopt(MMAP_MAX, 0)
    ctypes.CDLL(None).mallopt(TRIM_THRESHOLD, -1)
    rows = []
    for dtype, case in product(dtypes, cases):
        settings, own, wide = NODE_CASES[case]
        settings = settings | {"device": device, "dtype": dtype}
        _peak_of_nodes(4, 16, settings, 1)  # loads the libraries and the kernels
        parameters = nodes * sum(x.numel() for x in _one_large_layer(width).parameters())
        needed = parameters * (own * getattr(torch, dtype).itemsize + 4 * wide)
        peak = _peak_of_nodes(nodes, width, settings, needed)
        rows.append({"case": case, "dtype": dtype, "needed MB": needed / 1e6, "peak over needed": peak})
    return rows


def _one_large_layer(width: int) -> nn.Module:
    return nn.Sequential(nn.Linear(width, width), nn.Linear(width, 2))


def _peak_of_nodes(nodes: int, width: int, settings: dict[str, Any], needed: int) -> float:
    x = torch.randn(4 * nodes, width)
    labels = (x[:, 0] > 0).long()
    data = TensorDataset(x, labels), TensorDataset(x[:8], labels[:8])
    # vmap needs more memory than the loop, and the default tries both.
    settings = settings | {"batch_size": 4, "lr": 1e-3, "gradients": "vmap", "eval_every": 1, "checkpoint_every": 2}
    gc.collect()
    meter = AllocationMeter(torch.device(settings["device"]), needed)
    with TemporaryDirectory() as out, meter("runs"):
        for steps in (2, 3):
            model = partial(_one_large_layer, width)
            train("ring", nodes=nodes, model=model, data=data, steps=steps, out=Path(out), report=[].append, **settings)
            gc.collect()
    return meter.highest["runs"]


def hook_memory_table() -> Iterator[str]:
    """Yield a title and a Markdown table of the peak memory on two hosts. Each way gets new processes."""
    with emulated_hosts([10_000] * 2) as hosts:
        peaks = {way: np.max(hosts.run(_peaks, way, timeout=600), axis=0) for way in ("ddp", "hook", "hook-int4")}
    yield "peak memory with the shapes of GPT-2, in copies of the gradients, without the weights and the optimizer\n"
    yield "|  | first two steps | later steps | first two steps, beyond DDP | later steps, beyond DDP |"
    yield f"|{' --- |' * 5}"
    for way, own in peaks.items():
        cells = [f"{copies:.2f}" for copies in (*own, *(own - peaks["ddp"]))]
        yield f"| {LABELS[way]} | {' | '.join(cells)} |"


def _peaks(way: str) -> list[float]:
    """Return this rank's peak memory until DDP has rebuilt its buckets, and afterwards."""
    ctypes.CDLL(None).mallopt(MMAP_THRESHOLD, 1 << 18)
    dist.init_process_group("gloo")
    model = GPT(**GPT2)
    size = sum(parameter.nbytes for parameter in model.parameters())
    before = _status("VmRSS")
    wrapped = set_up(way, model).module
    peaks = []
    for steps in (2, 3):
        for _ in range(steps):
            model.zero_grad()
            wrapped(torch.randint(GPT2["vocabulary"], (1, 8))).square().mean().backward()
        peaks.append((_status("VmHWM") - before) / size)
        Path("/proc/self/clear_refs").write_text("5")  # resets the peak
    dist.barrier()
    return peaks


def _status(field: str) -> int:
    return 1024 * int(re.search(rf"{field}:\s*(\d+) kB", Path("/proc/self/status").read_text())[1])
