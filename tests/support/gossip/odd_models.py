"""Models with parts that are not plain trained parameters, and what ranks do with them in the tests."""

import os
from itertools import chain

import torch
from torch import nn
from torch.testing._internal.two_tensor import TwoTensor

from topokit_trainer.common.ranks.world import World
from topokit_trainer.gossip import GossipMixer, gossip

from support.gossip.workers import said


class Odd(nn.Module):
    """Every rank draws its own."""

    def __init__(self) -> None:
        super().__init__()
        rank = int(os.environ["RANK"])
        torch.manual_seed(rank)
        self.beside = torch.full((24,), float(rank))
        views = {
            "expanded": self.beside[:1].expand(3, 8),
            "every other": self.beside[1:9:2],
            "column": self.beside[9:].view(5, 3)[:, 0],
            "transposed": torch.randn(2, 3).t() if rank else torch.randn(3, 2),
            "boolean": torch.rand(9) > 0.5,
            "permutation": torch.randperm(40).short(),
            "scalar": torch.tensor(float(rank)),
        }
        for name, value in views.items():
            self.register_buffer(name, value)
        self.frozen = nn.Linear(5, 3).requires_grad_(False)
        self.quantized = nn.Parameter(TwoTensor(torch.randn(4), torch.randn(4)), requires_grad=False)
        self.temperature = nn.Parameter(torch.randn(()))
        self.adapter = nn.Parameter(torch.empty(0, 6))  # of rank 0
        self.conv = nn.Conv2d(3, 5, 3).to(memory_format=torch.channels_last)
        self.short = nn.Parameter(torch.randn(9, dtype=torch.bfloat16))


def begin() -> tuple[dict[str, torch.Tensor], list[float]]:
    model = Odd()
    mixer = GossipMixer(model, "ring")
    assert mixer.mix().number == 1
    with mixer.averaged():
        state = {name: value.tolist() for name, value in model.state_dict().items() if name != "quantized"}
    state["quantized"] = [model.quantized.a.tolist(), model.quantized.b.tolist()]
    return state, model.beside.tolist()


def mixed(compressor: str) -> tuple[float, float]:
    """Give the distance between the ranks before and after some rounds."""
    mixer = GossipMixer(Odd(), "ring", broadcast=False, compressor=compressor, consensus_step=0.2)
    before = mixer.consensus_distance()
    for _ in range(30):
        mixer.mix()
    return before, mixer.consensus_distance()


COLLECTIONS = {
    "model": lambda model: model,
    "parameters()": lambda model: model.parameters(),
    "list": lambda model: list(model.parameters()),
    "filtered": lambda model: (parameter for parameter in model.parameters() if parameter.requires_grad),
    "chained": lambda model: chain(model[0].parameters(), model[1:].parameters()),
    "first layer": lambda model: model[0].parameters(),
}


def averaged_from(collection: str, has_other_buffers: bool) -> tuple[dict, dict]:
    """Train with a mixer that was given a collection. Give the averaged state, and the rank's own after that."""
    torch.manual_seed(int(os.environ["RANK"]))
    model = nn.Sequential(nn.Linear(3, 3), nn.BatchNorm1d(3), nn.Linear(3, 1))
    model[1].running_mean.normal_()
    if has_other_buffers:
        model.append(nn.BatchNorm1d(1, affine=False))
        model.register_buffer("projection", torch.randn(3))
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    mixer = GossipMixer(COLLECTIONS[collection](model), "ring")
    for _ in range(3):
        optimizer.zero_grad()
        model(torch.randn(4, 3)).exp().mean().backward()
        optimizer.step()
        mixer.mix()
    with mixer.averaged():
        mean = {name: x.tolist() for name, x in model.state_dict().items()}
        model(torch.randn(4, 3))
    return mean, {name: x.tolist() for name, x in model.state_dict().items()}


def with_a_spectral_norm(distance: float) -> list[str]:
    """Give what is said about the averaged model of two ranks whose weights are this far from their mean."""
    torch.manual_seed(0)
    model = nn.utils.parametrizations.spectral_norm(nn.Linear(8, 8))
    mixer = GossipMixer(model, "ring", compressor="top-k:0.1", consensus_step=0.2)
    for _ in range(2):
        model.parametrizations.weight.original.data += 0.01 * torch.randn(8, 8) * mixer.rank
        model(torch.ones(8))
        mixer.mix()
    for parameter in model.parameters():
        parameter.data *= 1 + distance * (2 * mixer.rank - 1)
    return said(mixer.average_state_dict)


def unfrozen_apart(alone: bool) -> tuple[list[str], list, list]:
    """Unfreeze a layer a step earlier on rank 1 than on rank 0, or on rank 1 alone; give what is said and the layer."""
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(2, 2), nn.Linear(2, 1))
    model[0].requires_grad_(False)
    mixer, before = GossipMixer(model, "one-peer-exponential"), model[0].weight.tolist()

    def run() -> None:
        for step in range(5):
            if step == 3 - mixer.rank and not (alone and mixer.rank == 0):
                model[0].requires_grad_(True)
            with torch.no_grad():
                for parameter in model.parameters():
                    parameter.add_(parameter.requires_grad * (1 + mixer.rank))
            mixer.mix()
        with mixer.averaged():
            pass

    return said(run), before, model[0].weight.tolist()


def accelerated() -> int:
    from accelerate import Accelerator

    accelerator = Accelerator(cpu=True, gradient_accumulation_steps=2)
    model = nn.Linear(4, 2)
    optimizer = accelerator.prepare(torch.optim.SGD(model.parameters(), lr=0.1))
    with gossip(model, optimizer, "ring") as mixer:
        for _ in range(6):
            with accelerator.accumulate(model):
                accelerator.backward(model(torch.ones(1, 4)).sum())
                optimizer.step()
                optimizer.zero_grad()
    return mixer.rounds


def summed() -> tuple[list[float], list[float]]:
    """Sum every other number of some memory over the ranks."""
    memory = torch.ones(6)
    view = World(int(os.environ["RANK"]), 2, backend="gloo").sum(memory[::2])
    return memory.tolist(), view.tolist()
