"""What ranks do in the tests of the averaged model. The gradients are those of the sites in `elastic.threads`."""

import warnings
from contextlib import nullcontext
from typing import Any, NamedTuple
from unittest import mock

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.fsdp import fully_shard
from torch.utils.data import DataLoader

from topokit_trainer.callbacks.fixed_ranks import FixedRanks
from topokit_trainer.common.outer import slow_weights
from topokit_trainer.common.parameters import layout
from topokit_trainer.common.parameters.state_dicts import full_state_dict
from topokit_trainer.gossip import GossipMixer, OuterStep, init_process_group

from support.elastic.threads import EVERY, LR, set_gradients, sgd, two_layers, vector
from support.gossip.workers import designed, mesh_of, rank
from support.mixer.split import CLOCK, Centre, train

WIDTH = 192  # a multiple of the quantizer's bucket, and large enough that fingerprints are few of the bytes


class Case(NamedTuple):
    """The options of a mixer. `model` is "bfloat16", "masters", "frozen", "blocks", "DDP" or "FSDP2"."""

    outer: OuterStep | str = "auto"
    compressor: str | None = "int:4"
    topology: str = "complete"
    model: str = ""


class Average(NamedTuple):
    """An averaged model, and the bytes that this rank has sent for it."""

    values: Any
    sent: int


class Training:
    """A rank's model and mixer."""

    def __init__(self, case=Case()):  # noqa: B008
        if not dist.is_initialized():
            init_process_group()
        dtype = torch.bfloat16 if case.model in ("bfloat16", "masters") else torch.float32
        self.model = two_layers(WIDTH, dtype)
        self.model[0].requires_grad_(case.model != "frozen")
        self.masters = [x.detach().float() for x in self.model.parameters()] if case.model == "masters" else None
        mesh = self._wrap(case.model)
        schedule = designed(case.topology, dist.get_world_size() if mesh is None else mesh.size())
        options = {"every": EVERY, "outer": case.outer, "compressor": case.compressor, "master_weights": self.masters}
        self.mixer = GossipMixer(self.model, schedule, mesh=mesh, **options)
        self.steps = 0

    def _wrap(self, kind):
        if kind not in ("DDP", "FSDP2"):
            return None
        axes = mesh_of("cpu", (2, 2), mesh_dim_names=("gossip", "site"))
        if kind == "FSDP2":
            fully_shard(self.model, mesh=axes["site"])
        else:
            self.model = nn.parallel.DistributedDataParallel(self.model, process_group=axes["site"].get_group())
        return axes["gossip"]

    @torch.no_grad()
    def step(self):
        """Move the weights at random, take part in any round, and return the round's bytes."""
        generator = torch.Generator().manual_seed(100 * self.steps + self.mixer.rank)
        for number, parameter in enumerate(self.model.parameters()):
            x = parameter.to_local() if hasattr(parameter, "to_local") else parameter
            change = LR * parameter.requires_grad * torch.randn(x.shape, generator=generator)
            x.copy_(x + change if self.masters is None else self.masters[number].add_(change))
        self.steps += 1
        return self.mixer.mix().bytes_sent

    def values(self):
        return vector(self.masters or full_state_dict(self.model).values())

    def average(self, **options):
        before = self.mixer.bytes_sent
        with self.mixer.averaged(**options):
            return Average(self.values(), self.mixer.bytes_sent - before)


def evaluated_run(case):
    """Train twice, with and without averaged models after each step of the second round."""
    with mock.patch.object(layout, "BLOCK_VALUES", 20_000) if case.model == "blocks" else nullcontext():
        plain = Training(case)
        plain_bytes = [plain.step() for _ in range(3 * EVERY + 1)]
        plain.mixer.wait_for_messages()
        run = Training(case)
        found: dict[str, Any] = {"start": run.values(), "own": [], "cheap": [], "exact": []}
        reported = []
        for step in range(1, 3 * EVERY + 2):
            reported.append(run.step())
            if EVERY <= step < 2 * EVERY:
                run.mixer.wait_for_messages()  # their bytes belong to the round
                found["own"].append(run.values())
                found["cheap"].append(run.average())
                found["exact"].append(run.average(exact=True))
            elif step == 2 * EVERY:  # here the mixer has to complete the messages by itself
                run.average()
        run.mixer.wait_for_messages()
    return found | {"last": (plain.values(), run.values()), "reported": (plain_bytes, reported)}


def after(event):
    """Return this rank's weights and the averaged model in the second round, after something has happened."""
    make_isotropic_ = slow_weights.make_isotropic_

    def rounded_differently(gradients, *arguments, **options):
        make_isotropic_(gradients, *arguments, **options)
        gradients[0].mul_(1 + 1e-3 * rank())

    run = Training()
    with (
        mock.patch.object(slow_weights, "make_isotropic_", rounded_differently)
        if event == "rounding"
        else nullcontext()
    ):
        for _ in range(EVERY + 1):
            run.step()
    if event == "load":
        run.model.load_state_dict(two_layers(WIDTH, seed=1 + rank()).state_dict())
    if event in ("NaN", "explosion") and rank() == 1:
        run.model[0].weight.data.mul_(torch.nan if event == "NaN" else 1e6)
    with warnings.catch_warnings(action="ignore"):
        return run.values(), run.average(exact=event == "one rank's keyword" and rank() == 1)


def with_split_batch(exact):
    """Return this rank's last batch size and weights, and the averaged model. Rank r needs 2**r seconds per sample."""
    model = Centre()
    optimizer = torch.optim.SGD(model.parameters(), lr=LR)
    with CLOCK.installed():
        mixer = GossipMixer(model, designed("complete", dist.get_world_size()), every=EVERY, split_batch=True)
        batches = mixer.loader(DataLoader(range(300), 15), steps=EVERY + 2)
        *_, (_, _, batch) = train(mixer, model, optimizer, batches, lambda _: 2 ** rank(), lambda: 0)
    return len(batch), vector(model.parameters()), vector(mixer.average_state_dict(exact=exact).values())


def ending_of_callback(exact_average):
    """Return this rank's last weights, and the model that a callback leaves."""
    model = two_layers(16)
    optimizer = sgd(model)
    options = {"every": EVERY, "outer": "auto", "compressor": "int:4", "exact_average": exact_average}
    driver = FixedRanks(model, designed("complete", dist.get_world_size()), options, dict)
    for step in range(EVERY + 1):
        set_gradients(model, "abcd"[rank()], step)
        optimizer.step()
        driver.end_step()
    own = vector(model.parameters())
    driver.finish()
    return own, vector(model.parameters())
