"""Loops whose steps do not simply add to all weights: dual averaging, clamped weights, and sparse embeddings."""

import torch
from torch import nn
from torch.nn.parallel import DistributedDataParallel

from topokit_trainer.gossip import GossipMixer

from support.gossip.workers import rank

AUTO = {"schedule": "tree-packing", "outer": "auto", "compressor": "int:4"}


class DualAdagrad(torch.optim.Optimizer):
    """Moves the weights towards a point that only the gradients decide. The first weights are stored under `key`."""

    def __init__(self, parameters, lr, key="first", momentum=0.0):
        super().__init__(parameters, {"lr": lr})
        self.key = key
        self.momentum = momentum

    @torch.no_grad()
    def step(self):
        for x in self.param_groups[0]["params"]:
            state = self.state.setdefault(x, {self.key: x.clone(), "total": 0, "grad_sum_sq": 1e-16})
            state["total"] += x.grad
            state["grad_sum_sq"] += x.grad.square()
            target = state[self.key] - self.defaults["lr"] * state["total"] / state["grad_sum_sq"].sqrt()
            x.lerp_(target, 1 - self.momentum)


class OwnAdam(torch.optim.AdamW):
    """An optimizer that only adds to the weights, but is not PyTorch's."""


class Proximal(torch.optim.SGD):
    """It only adds to the weights, although it keeps the first ones."""

    def step(self):
        for x in self.param_groups[0]["params"]:
            x.grad += 0.01 * (x.detach() - self.state[x].setdefault("x0", x.detach().clone()))
        super().step()


class MasterSgd(torch.optim.SGD):
    """It has float32 copies of the weights in its state."""

    @torch.no_grad()
    def step(self):
        for x in self.param_groups[0]["params"]:
            master = self.state[x].setdefault("master", x.float())
            x.copy_(master.sub_(self.defaults["lr"] * x.grad))


def at_rest(kind):
    """Pull each rank's bfloat16 weights towards its own target, until each step reverses the last round."""
    weights = nn.Parameter(torch.zeros(64, dtype=torch.bfloat16))
    optimizer = kind([weights], 0.25)
    mixer = GossipMixer([weights], "complete")
    for _ in range(40):
        weights.grad = weights.detach() - torch.linspace(1, 2, 64, dtype=torch.bfloat16) * (-1) ** rank()
        optimizer.step()
        mixer.mix()


def regression(kind, options, steps, dtype=torch.float32):
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(8, 64), nn.GELU(), nn.Linear(64, 4)).to(dtype)
    optimizer = kind(model.parameters(), 0.05)
    mixer = GossipMixer(model, **{"schedule": "complete"} | options)
    torch.manual_seed(100 + rank())
    for _ in range(steps):
        x = torch.randn(32, 8).to(dtype) + rank() % 2
        optimizer.zero_grad()
        (model(x) - x[:, :4].sin()).square().mean().backward()
        optimizer.step()
        mixer.mix()


def clamped():
    """Fit positive weights to targets of which many are negative. Return the distance from the optimum."""
    torch.manual_seed(0)
    targets = torch.linspace(-1, 1, 200)[torch.randperm(200)].view(10, 20)
    model = nn.Linear(20, 10, bias=False)
    nn.init.ones_(model.weight)
    optimizer = torch.optim.SGD(model.parameters(), 0.03)
    mixer = GossipMixer(model, every=5, **AUTO)
    torch.manual_seed(100 + rank())
    for _ in range(165):
        model.weight.grad = model.weight.detach() - targets + 0.1 * torch.randn(10, 20)
        optimizer.step()
        model.weight.data.clamp_(min=0.001)
        mixer.mix()
        model.weight.data.clamp_(min=0.001)
    return (model.weight - targets.clamp(min=0.001)).abs().max().item()


def embedding(kind, rows, options=None):
    """Pull the rows of each batch upwards, with DDP unless there are `options`. Return their mean."""
    table = nn.Embedding.from_pretrained(torch.zeros(rows, 2), freeze=False, sparse=kind is not torch.optim.Adam)
    optimizer = kind(table.parameters(), 0.01)
    mixer = GossipMixer(table, **options) if options else None
    forward = table if mixer else DistributedDataParallel(table)
    torch.manual_seed(100 + rank())
    for _ in range(10):
        optimizer.zero_grad()
        (-forward(torch.randint(rows, (8,)))).sum().backward()
        optimizer.step()
        if mixer:
            mixer.mix()
    return table.weight.mean().item()
