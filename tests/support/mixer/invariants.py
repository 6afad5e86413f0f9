"""What ranks do in the battery of invariants. It uses only the public interface of each front.

To add a front, write a context manager like `by_calls` and enter it in `FRONTS`.
"""

import io
import os
import socket
import struct
import tempfile
import warnings
from collections.abc import Callable
from contextlib import contextmanager
from pathlib import Path
from typing import Any, NamedTuple
from unittest import mock

import numpy as np
import torch
import torch.distributed as dist
from torch import nn

from topokit_trainer.common.transport import shared_memory
from topokit_trainer.gossip import GossipMixer, OuterStep, gossip

from support.gossip.workers import designed, rank

EVERY = 4  # local steps of an outer step


class Case(NamedTuple):
    """A front and its settings; `streamed` outer steps have two fragments and an overlap."""

    front: str
    outer: str | None
    compressor: str | None
    dtype: str
    streamed: bool = False

    def __str__(self) -> str:
        parts = [self.front, self.outer, self.compressor, self.dtype, "streamed" if self.streamed else None]
        return " ".join(filter(None, parts))

    def options(self) -> dict[str, Any]:
        options: dict[str, Any] = {}
        if self.outer is not None:
            outer = OuterStep(self.outer, fragments=2, overlap=1) if self.streamed else self.outer
            options.update(outer=outer, every=EVERY)
        if self.compressor is not None:
            options.update(compressor=self.compressor, consensus_step=0.2)
        return options


class Run(NamedTuple):
    """A front in use: its mixer, and what takes an optimizer step with everything that belongs to it."""

    mixer: Any
    step: Callable[[], None]


def schedule():
    return designed("one-peer-hypercube", int(os.environ["WORLD_SIZE"]))


@contextmanager
def by_calls(model, optimizer, options):
    mixer = GossipMixer(model, schedule(), **options)

    def step():
        optimizer.step()
        mixer.mix()

    yield Run(mixer, step)


@contextmanager
def by_hooks(model, optimizer, options):
    with gossip(model, optimizer, schedule(), **options) as mixer:
        yield Run(mixer, optimizer.step)


FRONTS = {"GossipMixer": by_calls, "gossip()": by_hooks}


@contextmanager
def training(case, seed, width=16):
    """Make a model, its optimizer and the front."""
    torch.manual_seed(seed)
    model = nn.Sequential(nn.Linear(width, width), nn.Linear(width, width)).to(getattr(torch, case.dtype))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01, momentum=0.5)
    with warnings.catch_warnings():
        warnings.simplefilter("error", RuntimeWarning)  # none of these runs deserves a warning
        with FRONTS[case.front](model, optimizer, case.options()) as run:
            yield model, optimizer, run


def learn(model, run, steps):
    """Take steps with gradients that depend on the step and the rank."""
    for step in steps:
        generator = torch.Generator().manual_seed(100 * step + rank())
        for parameter in model.parameters():
            parameter.grad = torch.randn(parameter.shape, generator=generator).to(parameter.dtype)
        run.step()


def idle(model, run, steps):
    """Take steps without gradients, which change nothing."""
    model.zero_grad()
    for _ in range(steps):
        run.step()


def vector(tensors) -> np.ndarray:
    return torch.cat([tensor.detach().double().flatten() for tensor in tensors]).numpy()


def resting_limit(case):
    """Return how far weights at rest may move in 25 rounds, relative to their norm."""
    # The momentum of diloco decays to 0.9 ** 100. Some values may still cross a rounding boundary.
    return max(1e-4, torch.finfo(getattr(torch, case.dtype)).eps / 2)


def have_stopped(history, limit):
    """Return whether the last three weights of every rank are within `limit` of each other."""
    moved = torch.tensor(np.linalg.norm(np.ptp(history, axis=0)) / np.linalg.norm(history[-1]))
    dist.all_reduce(moved, dist.ReduceOp.MAX)
    return len(history) == 3 and moved.item() < limit


def at_rest(case):
    """Return this rank's weights 100 rounds after the last gradient and 25 rounds later, or earlier ones at rest."""
    steps_of_round = 1 if case.outer is None else EVERY
    with training(case, seed=0) as (model, _, run):
        learn(model, run, range(2 * EVERY))
        history = []
        for _ in range(25):
            idle(model, run, 5 * steps_of_round)
            history.append(vector(model.parameters()))
            if have_stopped(history[-3:], resting_limit(case) / 50):
                settled = history[-3]
                break
        else:
            settled = history[-6]
        run.mixer.state_dict()  # waits for messages that are under way
        return settled, vector(model.parameters())


def resumed(case):
    """Return the last weights of an undisturbed run, and of two that load the model before and after the mixer."""
    stop = 2 * EVERY + 2  # within the local steps; a streamed exchange is under way
    file = io.BytesIO()
    with training(case, seed=0) as (model, optimizer, run):
        learn(model, run, range(stop))
        parts = {"model": model, "optimizer": optimizer, "mixer": run.mixer}
        torch.save({name: part.state_dict() for name, part in parts.items()}, file)
        learn(model, run, range(stop, 2 * stop + 1))
        found = [vector(model.parameters())]
    for order in (("model", "optimizer", "mixer"), ("mixer", "optimizer", "model")):
        saved = torch.load(io.BytesIO(file.getvalue()), weights_only=True)
        with training(case, seed=1 + rank()) as (model, optimizer, run):
            parts = {"model": model, "optimizer": optimizer, "mixer": run.mixer}
            for name in order:
                parts[name].load_state_dict(saved[name])
            learn(model, run, range(stop, 2 * stop + 1))
            found.append(vector(model.parameters()))
    return found


def loaded_later(case):
    """Return the last weights of runs that load other weights before and after the mixer is made."""
    with training(case, seed=1) as (model, _, run):
        weights = {name: value.clone() for name, value in model.state_dict().items()}
        learn(model, run, range(2 * EVERY + 1))
        found = [vector(model.parameters())]
    with training(case, seed=2) as (model, _, run):
        model.load_state_dict(weights)
        learn(model, run, range(2 * EVERY + 1))
        found.append(vector(model.parameters()))
    return found


def saved_model(case):
    """Return the weights after a step that no round follows, the exact mean that rank 0 saves, and the default mean."""
    with training(case, seed=0) as (model, optimizer, run), tempfile.TemporaryDirectory() as folder:
        learn(model, run, range(2 * EVERY + 1))
        with run.mixer.paused():
            optimizer.step()
        own = vector(model.parameters())
        path = Path(folder, "model.pt")
        run.mixer.save_average(path, exact=True)
        saved = vector(torch.load(path).values()) if rank() == 0 else None
        return own, saved, vector(run.mixer.average_state_dict().values())


def socket_bytes() -> int:
    """Return what the TCP connections of this process have received, except that to the launcher's store."""
    total = 0
    for name in os.listdir("/proc/self/fd"):
        try:
            if not os.readlink(f"/proc/self/fd/{name}").startswith("socket"):
                continue
            with socket.socket(fileno=os.dup(int(name))) as connection:
                info = connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 256)
                if connection.getpeername()[1] != int(os.environ["MASTER_PORT"]):
                    total += struct.unpack_from("Q", info, 128)[0]  # tcpi_bytes_received
        except OSError:  # no TCP connection
            continue
    return total


def settled_socket_bytes() -> int:
    """Read the counter while no rank sends."""
    dist.barrier()
    total = socket_bytes()
    dist.barrier()
    return total


def counted_bytes(case):
    """Return the bytes that the mixer reports and that sockets have received: for the rounds, and for a whole run."""
    with training(case, seed=0):
        pass  # there is a process group from here on
    at_start = settled_socket_bytes()
    without_shared_memory = mock.patch.object(shared_memory, "PROC_FOLDER", Path("/nowhere"))  # as between hosts
    with without_shared_memory, training(case, seed=rank(), width=384) as (model, _, run):
        learn(model, run, range(EVERY + 1))
        before = np.array([run.mixer.bytes_sent, settled_socket_bytes()])
        learn(model, run, range(2 * EVERY))
        rounds = np.array([run.mixer.bytes_sent, settled_socket_bytes()]) - before
        run.mixer.consensus_distance(sample=20_000)
        run.mixer.average_state_dict()
        return rounds, np.array([run.mixer.bytes_sent, settled_socket_bytes() - at_start])


INVARIANTS = (at_rest, resumed, loaded_later, saved_model, counted_bytes)
