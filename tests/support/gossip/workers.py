"""What ranks do in the tests of gossip in one's own training loop."""

import gc
import io
import os
import time
import warnings
from collections.abc import Callable, Collection
from contextlib import nullcontext
from functools import cache
from pathlib import Path
from types import SimpleNamespace
from typing import Any, NamedTuple
from unittest import mock

import numpy as np
import torch
import torch.distributed as dist
from bench_step import join
from torch import nn
from torch.distributed.checkpoint.state_dict import get_optimizer_state_dict
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.nn.parallel import DistributedDataParallel

import topokit
from topokit import building, design
from topokit.errors import TopokitError
from topokit.schedule import Schedule
from topokit_trainer.common.parameters.state_dicts import full_state_dict
from topokit_trainer.common.ranks.run_store import open_store
from topokit_trainer.common.ranks.world import World
from topokit_trainer.common.transport import shared_memory
from topokit_trainer.gossip import GossipMixer, gossip

from support.processes.ranks import in_turn, run_ranks

COLUMNS = 40
ROUNDS = 3

designed = cache(design)  # its proof takes longer than most of what ranks do here
mesh_of = cache(init_device_mesh)  # each has process groups of its own, whose threads poll


def run_all(size: int, calls: dict[Any, tuple[Any, ...]], **options: Any) -> dict[Any, tuple[Any, ...]]:
    """Have ranks, started once, do several things; give what each rank has come to, by the name of the thing."""
    ranks = run_ranks(in_turn, size, list(calls.values()), **options)
    return dict(zip(calls, zip(*ranks, strict=True), strict=True))


class Launches(dict[Any, tuple[Any, ...]]):
    """The results of `run_all`, from two launches on demand, so that core tests do not run the `optional` calls."""

    def __init__(self, size: int, calls: dict[Any, tuple[Any, ...]], optional: Collection[Any], **options: Any) -> None:
        self._size, self._calls, self._optional, self._options = size, calls, optional, options

    def __missing__(self, wanted: Any) -> tuple[Any, ...]:
        is_optional = wanted in self._optional
        calls = {name: call for name, call in self._calls.items() if (name in self._optional) == is_optional}
        results = run_all(self._size, calls, **self._options)
        self.update(results)
        return results[wanted]


def rank() -> int:
    return int(os.environ["RANK"])


def first_rounds(*schedules: Any) -> list[Any]:
    """Give the first mixing matrix of a mixer for each way to name a schedule."""
    return [GossipMixer(nn.Linear(2, 2), schedule).schedule.round(0).to_dense() for schedule in schedules]


def start_of(rank: int) -> np.ndarray:
    return np.random.default_rng(rank).standard_normal(COLUMNS)


def own_vector() -> nn.Parameter:
    return nn.Parameter(torch.from_numpy(start_of(rank())))


def whole(model: nn.Module) -> dict[str, np.ndarray]:
    return {name: value.double().numpy() for name, value in full_state_dict(model).items()}


def said(act: Callable[[], object]) -> list[str]:
    """Give the warnings of a call, and its error."""
    with warnings.catch_warnings(record=True) as told:
        warnings.simplefilter("always")
        warnings.simplefilter("ignore", ResourceWarning)  # which a garbage collection gives for objects of other calls
        try:
            act()
        except TopokitError as error:
            return [*(str(one.message) for one in told), str(error)]
    return [str(one.message) for one in told]


# Training


class Model(nn.Module):
    """Tied weights, a parameter and a head that cases change, and statistics."""

    def __init__(self) -> None:
        super().__init__()
        torch.manual_seed(0)
        self.embedded = nn.Linear(6, 6)
        self.tied = self.embedded.weight
        self.norm = nn.BatchNorm1d(6)
        self.scale = nn.Parameter(torch.ones(6))
        self.last = nn.Linear(6, 3)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        x = self.norm(torch.tanh(self.embedded(x)) @ self.tied) * self.scale
        return self.last(x.to(self.last.weight.dtype)).to(x.dtype)


def batch(step: int) -> tuple[torch.Tensor, torch.Tensor]:
    generator = torch.Generator().manual_seed(100 * step + rank())
    return torch.randn(8, 6, generator=generator).double(), torch.randint(3, (8,), generator=generator)


def descend(forward: nn.Module, step: int, device: torch.device | str = "cpu") -> None:
    inputs, targets = (tensor.to(device) for tensor in batch(step))
    nn.functional.cross_entropy(forward(inputs), targets).backward()


class Case(NamedTuple):
    """A way to gossip.

    how: "mix", or "start" for start() and finish()
    model: what is special about it
    shares: whether ranks that hold the same model may send a share of it each
    """

    topology: str | Schedule = "one-peer-exponential"
    how: str = "mix"
    model: str = ""
    options: dict[str, Any] | None = None
    shares: bool = True


def train(case: Case, kind: str = "cpu") -> dict[str, Any]:
    """Take steps of two backward passes each; give the model before and after each, bytes, warnings and the mean."""
    device = torch.device(kind) if dist.is_initialized() else join(kind)
    model, mesh = Model().double().to(device), None
    forward: nn.Module = model
    if case.model.startswith(("DDP", "FSDP2")):  # inside sites, between which ranks gossip
        sites = max(2, dist.get_world_size() // 2)
        shape = sites, dist.get_world_size() // sites
        axes = mesh_of(device.type, shape, mesh_dim_names=("gossip", "site"))
        mesh = axes["gossip"]
    if case.model == "FSDP2":
        fully_shard(model, mesh=axes["site"])
    elif case.model.startswith("DDP"):
        axis = "gossip" if case.model == "DDP along the same axis" else "site"
        forward = DistributedDataParallel(model, process_group=axes[axis].get_group())
    elif case.model == "compiled":
        forward = torch.compile(model, backend="eager")
    elif case.model == "half of it in bfloat16":
        model.last.to(torch.bfloat16)
    elif case.model.startswith("unfrozen"):
        model.embedded.requires_grad_(False)
    given = model.parameters() if case.model == "unfrozen parameters" else forward
    size = dist.get_world_size() if mesh is None else mesh.size()
    schedule = designed(case.topology, size) if isinstance(case.topology, str) else case.topology
    mixer = GossipMixer(given, schedule, mesh=mesh, **(case.options or {}))
    mixer._group.exchange._searched = not case.shares
    if case.model == "messages":
        mixer._group.exchange.timeout = None
    if case.model == "DDP, not called":
        forward = model
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    found: dict[str, Any] = {"rounds": [], "sent": []}

    def run() -> None:
        for step in range(ROUNDS):
            if step == 1 and case.model.startswith("unfrozen"):
                model.embedded.requires_grad_(True)
                model.scale.requires_grad_(False)
            for part in range(2):
                if case.how == "start":
                    mixer.start()
                descend(forward, 2 * step + part, device)
            if case.how == "mix":
                optimizer.step()
            before = whole(model)
            done = mixer.mix() if case.how == "mix" else mixer.finish()
            found["rounds"].append((before, whole(model)))
            found["sent"].append(done.bytes_sent)
            if case.how == "start":
                optimizer.step()
            optimizer.zero_grad()

    found["told"], found["own"] = said(run), whole(model)
    with mixer.averaged():
        found["mean"] = whole(model)
    assert all(np.array_equal(found["own"][name], value) for name, value in whole(model).items())
    assert model.embedded.weight is model.tied or case.model == "FSDP2"
    return found


def by_hooks(overlap: bool) -> list[list[np.ndarray]]:
    """Train by calls, and by hooks with what must not count in between; give the weights after each step."""
    found, schedule = [], designed("one-peer-exponential", 4)
    for hooks in (False, True):
        model = Model().double()
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9, weight_decay=0.1)
        found.append([])
        hooked = gossip(model, optimizer, schedule, overlap=overlap) if hooks else None
        with hooked or nullcontext(GossipMixer(model, schedule)) as mixer:
            if hooks:
                get_optimizer_state_dict(model, optimizer)  # takes a step of its own, which leaves momentum behind
                optimizer.state.clear()
            for step in range(4):
                optimizer.zero_grad()
                if overlap and not hooks:
                    mixer.start()
                descend(model, step)
                if overlap and not hooks:
                    mixer.finish()
                optimizer.step()
                if not (overlap or hooks):
                    mixer.mix()
                found[-1].append(model.last.weight.detach().numpy().copy())
                with mixer.paused():
                    model(batch(step)[0])
        descend(model, 4)
        optimizer.step()  # gossip has ended
        assert mixer.rounds == 4
    return found


def bad_batch(overlap: bool, scaled: bool) -> tuple[list[str], int, bool]:
    """Have one bad batch on rank 1, whose step GradScaler leaves out; or it makes values and momentum NaN.

    Gives the warnings, the number of rounds, and whether all is finite at the end.
    """
    model = nn.Linear(4, 2)
    optimizer = torch.optim.AdamW(model.parameters(), 0.1)
    scaler = torch.amp.GradScaler("cpu", init_scale=2.0, enabled=scaled)
    mixers: list[GossipMixer] = []

    def run() -> None:
        with gossip(
            model, optimizer, "ring", overlap=overlap, scaler=scaler if rank() % 2 and overlap else None
        ) as mixer:
            mixers.append(mixer)
            for step in range(7):
                optimizer.zero_grad()
                x = torch.full((3, 4), float("nan") if (rank(), step) == (1, 2) else 1.0 + rank())
                scaler.scale(model(x).square().mean()).backward()
                scaler.step(optimizer)
                scaler.update()

    told = said(run)
    state = [value for each in optimizer.state.values() for value in each.values()]
    finite = all(bool(value.isfinite().all()) for value in [*state, *model.parameters()])
    return told, mixers[0].rounds, finite


def equal_steps(overlap: bool, equal: int) -> list[str]:
    """Give the warnings of a run in which all ranks have the same gradients in the first `equal` steps.

    Rank 1 is late in the third step, so that with overlap rank 0 is as far ahead as it can be.
    """
    model = nn.Linear(4, 2)
    optimizer = torch.optim.SGD(model.parameters(), 0.1)

    def run() -> None:
        with gossip(model, optimizer, "complete", overlap=overlap):
            for step in range(5):
                optimizer.zero_grad()
                model(torch.full((4,), 1.0 if step < equal else 2.0 + rank())).sum().backward()
                if step == 2 and rank() == 1:
                    time.sleep(0.1)
                optimizer.step()

    return said(run)


def interrupted(stop: int) -> dict[str, np.ndarray]:
    """Train for seven steps, and go on after some with new objects and what was saved."""
    saved = None
    for first, last in ((0, stop), (stop, 7)):
        model = Model().double()
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
        mixer = GossipMixer(model, designed("one-peer-hypercube", 4), compressor="qsgd:4", consensus_step=0.3)
        parts = {"model": model, "optimizer": optimizer, "mixer": mixer}
        if saved is not None:
            saved.seek(0)
            state = torch.load(saved, weights_only=True)
            for name, part in parts.items():
                part.load_state_dict(state[name])
        for step in range(first, last):
            optimizer.zero_grad()
            descend(model, step)
            optimizer.step()
            mixer.mix()
        saved = io.BytesIO()
        torch.save({name: part.state_dict() for name, part in parts.items()}, saved)
    return whole(model)


def upgraded(topology: str, state: dict) -> int:
    """Go on from a stored state with ranks that all have another version of topokit."""
    building.apply_weights.__version__ = f"99.{rank()}"
    mixer = GossipMixer(Model(), topology)
    mixer.load_state_dict(state)
    mixer.mix()
    return mixer.rounds


# Who waits for whom


def while_others_compute(shared: bool) -> int:
    """Do not call `finish` before another rank has, each in turn."""
    x = nn.Parameter(torch.full((2_000_000,), float(rank())))
    mixer = GossipMixer([x], "complete", broadcast=False)
    if not shared:
        mixer._group.exchange.timeout = None
    store = dist.distributed_c10d._get_default_store()
    for first in range(2):
        mixer.start()
        if rank() != first:
            store.wait([f"{first} is through, {shared}"])
        mixer.finish()
        store.set(f"{rank()} is through, {shared}", "")
    assert torch.all(x == 0.5)
    return mixer.rounds


def warnings_of_outer_step(outer: str, topology: str) -> list[str]:
    return said(lambda: GossipMixer(Model(), topology, every=2, outer=outer))


def held_up() -> int:
    """Rank 0 is late until those who do not hear it in this round are through with it."""
    mixer = GossipMixer([own_vector()], "one-peer-exponential", broadcast=False)
    mixer.mix()  # ranks come to know one another
    store = dist.distributed_c10d._get_default_store()
    listeners = [i for i, j in zip(*np.nonzero(mixer.schedule.round(1).to_dense()), strict=True) if j == 0 != i]
    if rank() == 0:
        store.wait([f"{other} is through" for other in range(1, 4) if other not in listeners])
    mixer.mix()
    store.set(f"{rank()} is through", "")
    assert len(listeners) == 1
    return mixer.rounds


def beside_other_groups(kind: str) -> tuple[list[str], bool]:
    """Overlap a round where NCCL has others to carry; give the warning, and whether messages are under way."""
    x = nn.Parameter(torch.ones(3, device=join(kind)))
    mixer = GossipMixer([x], "ring", broadcast=False)
    mixer._group.exchange.timeout = None  # GPUs share no memory
    without_tags = mock.patch("topokit_trainer.common.transport.exchange.mailbox_of", return_value=None)
    with mock.patch.object(World, "shares_nccl", new=True), without_tags:
        told = said(mixer.start)
        under_way = bool(mixer._group.under_way._messages._wait.__self__._works)
        mixer.finish()
    return told, under_way


def watched() -> tuple[bool, bool]:
    """Whether the watchdog is there with the mixer, and after it."""
    mixer = GossipMixer(Model(), "ring")
    mixer.mix()
    thread = mixer._group.coordinator._watchdog
    before = thread.is_alive()
    del mixer
    gc.collect()
    return before, thread.is_alive()


def unlike_numbers_of_mixers() -> np.ndarray:
    """Half of the ranks have gossiped among themselves when all begin; give the mean of all."""
    mesh = init_device_mesh("cpu", (2, 2), mesh_dim_names=("halves", "gossip"))
    if rank() < 2:
        GossipMixer(Model(), "complete", mesh=mesh["gossip"]).mix()
    x = own_vector()
    with GossipMixer([x], "complete", broadcast=False).averaged():
        return x.detach().numpy().copy()


def gossip_again() -> np.ndarray:
    """Gossip until all are killed, when one has left its loop; started again, give the mean after the first round."""
    outside, x = open_store(20), own_vector()
    again = outside.check(["again"])
    mixer = GossipMixer([x], "ring", broadcast=False)
    mixer.mix()
    if not again:
        if rank() == 0:
            mixer.averaged().__enter__()
        mixer._group.coordinator._store.wait(["arrived 1 0"])
        outside.set("waits", "")
        time.sleep(60)
    with mixer.averaged():
        return x.detach().numpy().copy()


def gossip_in_containers(blind: list[int]) -> tuple[np.ndarray, frozenset[int]]:
    """Take a round where some ranks do not see the others' processes; give the result, and who shares memory."""
    if rank() in blind:
        shared_memory.PROC_FOLDER = Path("/nowhere")
    x = own_vector()
    mixer = GossipMixer([x], "complete", broadcast=False)
    mixer.mix()
    shared = mixer._group.exchange._shared
    return x.detach().numpy().copy(), frozenset() if shared is None else shared.peers


def gossip_on_hosts() -> tuple[np.ndarray, str]:
    """Take a round without being told the network interface; give the result, and the interface that was taken."""
    del os.environ["GLOO_SOCKET_IFNAME"]
    x = own_vector()
    GossipMixer([x], "complete", broadcast=False).mix()
    return x.detach().numpy().copy(), os.environ.get("GLOO_SOCKET_IFNAME", "")


# Mistakes


def mistaken(how: str) -> str:
    """Make a mistake, as people do, or a mixer that differs on rank 1; give what the rank is told last."""
    return (said(lambda: _mistake(how)) or [""])[-1]


def _mistake(how: str) -> None:
    other = rank() == 1
    torch.manual_seed(rank())
    model = nn.Sequential(nn.Linear(8, 8), nn.Linear(8, 33 if other and how == "width" else 32))
    if how == "another GPU":
        there = SimpleNamespace(device=torch.device("cuda:1"))
        with (
            mock.patch("torch.cuda.current_device", return_value=0),
            mock.patch("topokit_trainer.mixer.model_tensors.local_part", return_value=there),
        ):
            GossipMixer(model, "complete")
    if how == "sharded over all":
        fully_shard(model)
    if other and how == "type":
        model.double()
    if other and how == "frozen":
        model[0].weight.requires_grad_(False)
    if other and how == "extra":
        model.append(nn.Linear(10, 10))
    if other and how == "order":
        model[1].weight = nn.Parameter(torch.zeros(8, 32).T)
    if how == "scaling":
        model[1].lora_alpha = {"default": 64 if other else 8.0}
    if how == "scales":  # as in an 8-bit layer of bitsandbytes; the codes are equal
        model[0].weight = nn.Parameter(torch.ones(8, 8, dtype=torch.int8), requires_grad=False)
        model[0].weight.SCB = torch.full((8,), 2.0 if other else 1.0)
    topology = "ring" if other and how == "schedule" else "one-peer-exponential"
    if how == "loaded too early":
        saved = GossipMixer(model, topology, broadcast=False).state_dict() | {"rounds": 7}
    with mock.patch.object(topokit, "__version__", "9.9" if other and how == "version" else "1.0"):
        mixer = GossipMixer(model, topology, every=2 if other and how == "every" else 1)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    if how == "loaded too early":
        mixer.load_state_dict(saved)
    if how == "a new layer":
        model[1] = nn.Linear(8, 2)
        mixer.mix()
    if how == "no finish":
        for _ in range(2):
            mixer.start()
            model(torch.ones(2, 8)).sum().backward()
            optimizer.step()
    if how == "mix the average":
        with mixer.averaged():
            mixer.mix()
    if how == "average on one rank" and not other:  # rank 2 waits too, or rank 0 would name whichever ends first
        mixer.average_state_dict()
