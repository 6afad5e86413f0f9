"""Runs under either library's Trainer, for what must hold with all options. A worker module adapts each library."""

import os
import shutil
import warnings
from dataclasses import dataclass, field
from importlib import import_module
from pathlib import Path
from typing import Any

import numpy as np
import torch
import torch.distributed as dist
from torch import nn

from topokit_trainer.gossip import OuterStep

from support.processes.socket_bytes import bytes_sent, without_shared_memory

BATCH = 2
EVERY = 4
EPOCH = 5  # steps; Lightning resumes its data only between epochs. An overlapped outer step is under way then.
STEPS = 13  # also after these
LEARNING_RATE = 2**-6
BASE_BYTES = 2**21

OPTIONS = {
    "every step": {},
    "local steps": {"every": EVERY},
    "top-k": {"every": EVERY, "compressor": "top-k:0.5", "consensus_step": 0.5},
    "qsgd": {"every": EVERY, "compressor": "qsgd:16", "consensus_step": 0.5},
    "low-rank": {"every": EVERY, "compressor": "low-rank:64", "consensus_step": 0.5},
    "overlapped plain averaging": {"every": EVERY, "outer": OuterStep(lr=1.0, momentum=0.0, overlap=2)},
    "overlapped isotropic": {"every": EVERY, "outer": OuterStep("isotropic", overlap=2)},
    "overlapped gossip-isoloco": {"every": EVERY, "outer": OuterStep("gossip-isoloco", overlap=2)},
    "fragments": {"every": EVERY, "outer": OuterStep(fragments=2, overlap=1)},
    "diloco, int:8": {"every": EVERY, "outer": OuterStep("diloco", momentum=0.5), "compressor": "int:8"},
    "gossip-diloco, bf16": {"every": EVERY, "outer": "gossip-diloco", "compressor": "bf16"},
    "noloco": {"every": EVERY, "outer": "noloco"},
    "gasloc": {"every": EVERY, "outer": "gasloc"},
    "isoloco": {"every": EVERY, "outer": "isoloco"},
    "int8": {"every": EVERY, "message_dtype": "int8"},
}
KEEP_THE_MEAN = {"every step", "local steps", "top-k", "int8", "overlapped plain averaging"}
USUAL = {"every": EVERY, "outer": OuterStep(overlap=2)}


class Adapted(nn.Module):
    """A frozen base that all ranks have, an adapter that they initialize differently, and a buffer that they change."""

    def __init__(self, width: int = 16, dtype: str = "float32"):
        super().__init__()
        self.base = nn.Parameter(torch.linspace(0, 1, BASE_BYTES // 4), requires_grad=False)
        generator = torch.Generator().manual_seed(int(os.environ["RANK"]))
        self.adapter = nn.Parameter(torch.randn(width, width, generator=generator) / width)
        self.counter = nn.Parameter(torch.zeros(1))
        self.register_buffer("mean_input", torch.zeros(width))
        self.to(getattr(torch, dtype))
        self.learns = True

    def forward(self, x, labels):
        x = x.to(self.adapter.dtype)
        centered = x - self.mean_input  # so that a wrong buffer shows in the weights
        self.mean_input.lerp_(x.mean(0), 0.5)
        loss = nn.functional.cross_entropy(centered @ self.adapter, labels) + self.counter.sum()
        return {"loss": loss if self.learns else 0 * loss}

    def flat(self) -> np.ndarray:
        return flat(self.state_dict())


def flat(weights: dict[str, torch.Tensor]) -> np.ndarray:
    return torch.cat([weights["adapter"].flatten(), weights["counter"]]).double().numpy()


@dataclass
class Run:
    """The settings of a run, and what is seen of it.

    rests_after: steps after which gradients are zero, and SGD moves nothing
    """

    folder: Path
    options: dict[str, Any] = field(default_factory=USUAL.copy)
    model: Adapted = field(default_factory=Adapted)
    steps: int = STEPS
    saves: bool = False
    resume: Path | None = None
    rests_after: int | None = None
    schedule: str = "complete"

    def __post_init__(self):
        self.first = None
        self.trajectory = []
        self.logged = []
        self._bytes_before = bytes_sent()

    def examples(self):
        count = EPOCH * BATCH * int(os.environ["WORLD_SIZE"])
        x = torch.randn(count, len(self.model.adapter), generator=torch.Generator().manual_seed(7))
        return [{"x": row, "labels": number % 10} for number, row in enumerate(x)]

    def optimizer(self):
        trained = [self.model.adapter, self.model.counter]
        return (torch.optim.Adam if self.rests_after is None else torch.optim.SGD)(trained, lr=LEARNING_RATE)

    def before_step(self):
        if self.first is None:
            self.first = self.model.flat().copy()

    def after_step(self):
        self.trajectory.append(self.model.flat().copy())
        if len(self.trajectory) == self.rests_after:
            self.model.learns = False

    def log(self, metrics):
        if "gossip_bytes_sent" in metrics:
            self.logged.append((metrics["gossip_bytes_sent"], self.carried()))

    def carried(self):
        return bytes_sent() - self._bytes_before


def fit_noting_warnings(library: Any, run: Run, **more: Any) -> tuple[Any, list[str]]:
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        mixer = library.fit_run(run, **more)
    return mixer, [str(each.message) for each in caught if each.category is RuntimeWarning]


def measure(worker: str, folder: Path, name: str, dtype: str) -> dict[str, Any]:
    """Train without checkpoints, with them, from one on, and without gradients."""
    library = import_module(worker)
    folder = folder / f"{name} {dtype}"

    schedule = "one-peer-hypercube" if "gossip-isoloco" in name else "ring"  # the method needs an exact mean

    def run_of(width=384, **more):  # wide, so that the libraries' own messages are a small part of all
        return Run(folder, OPTIONS[name], Adapted(width, dtype), schedule=schedule, **more)

    found = {}
    with without_shared_memory():
        undisturbed = run_of()
        library.fit_run(undisturbed)
        saving = run_of(saves=True)
        mixer = library.fit_run(saving)
        found["bytes"] = [*undisturbed.logged, (mixer.bytes_sent, saving.carried())]
        resuming = run_of(resume=library.checkpoint_in(folder))
        _, found["warnings"] = fit_noting_warnings(library, resuming)
    assert len(found["bytes"]) == 2
    assert len(resuming.trajectory) == STEPS - EPOCH
    found["undisturbed"] = undisturbed.model.flat()
    found["own after the last step"] = undisturbed.trajectory[-1]
    found["counter"] = undisturbed.model.counter.item()
    found["with checkpoints"] = saving.model.flat()
    found["saved"] = flat(library.weights_in(library.checkpoint_in(folder, STEPS)))
    found["resumed"] = resuming.model.flat()

    resting = run_of(16, steps=25 * EVERY, rests_after=EPOCH)
    library.fit_run(resting)
    found["moved at the end"] = np.linalg.norm(resting.trajectory[-1] - resting.trajectory[-1 - 5 * EVERY])
    found["moved in all"] = np.linalg.norm(resting.trajectory[-1] - resting.first)
    last = resting.trajectory[-1]
    found["one step of int8 in each value"] = np.ptp(last) / 254 * np.sqrt(last.size)
    return found


def resumed(worker: str, folder: Path, checkpoint: Path, options: Any = USUAL, **more: Any) -> dict[str, Any]:
    library = import_module(worker)
    run = Run(folder, options, resume=checkpoint)
    mixer, said = fit_noting_warnings(library, run, **more)
    found = {"weights": run.model.flat(), "first": run.first, "warnings": said, "rounds": mixer.rounds}
    if os.environ["RANK"] == "0":
        found["checkpoint"] = flat(library.weights_in(checkpoint))
    return found


def save_checkpoint(worker: str, folder: Path) -> np.ndarray:
    run = Run(folder, saves=True)
    import_module(worker).fit_run(run)
    return run.model.flat()


def resume_checkpoint(worker: str, folder: Path) -> dict[str, Any]:
    return resumed(worker, folder, import_module(worker).checkpoint_in(folder))


def cases(worker: str, folder: Path) -> dict[str, Any]:
    """Resume from checkpoints that lack something, or that only one rank has."""
    library = import_module(worker)
    found = {}
    short = Run(folder, steps=1)
    with warnings.catch_warnings(action="ignore"):  # that the ranks have not gossiped yet
        library.fit_run(short)
    found["bytes of a run without rounds"] = short.carried()

    local_steps = {"every": EVERY}
    library.fit_run(Run(folder, local_steps, steps=EPOCH, saves=True))
    whole = library.checkpoint_in(folder)
    old = folder / f"old-{whole.name}"
    edited = folder / f"edited-{whole.name}"
    if dist.get_rank() == 0:
        for copy in (old, edited):
            (shutil.copytree if whole.is_dir() else shutil.copy)(whole, copy)
        found["bytes of the ranks' states"] = library.remove_states(old)
        library.replace_weights(edited, library.weights_in(whole) | {"counter": torch.ones(1)})
    dist.barrier()
    found["old"] = resumed(worker, folder, old, local_steps | {"outer": "diloco"})
    found["edited"] = resumed(worker, folder, edited, local_steps)
    found["other settings"] = resumed(worker, folder, whole, local_steps | {"outer": "noloco"})

    own_disk = folder / f"disk-{dist.get_rank()}"
    with library.on_separate_machines():
        found["undisturbed"] = save_checkpoint(worker, own_disk)
        found["unshared"] = resume_checkpoint(worker, own_disk)
    return found
