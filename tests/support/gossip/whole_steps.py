"""Loops whose steps apply a whole period of rounds that give the exact mean, and the same loops with DDP."""

from copy import deepcopy

import torch
from torch import nn
from torch.nn.parallel import DistributedDataParallel

from topokit_trainer.ddp import register_hook
from topokit_trainer.gossip import GossipMixer

from support.gossip.workers import rank

STEPS = 8


def model_and_optimizer(*, adam=False):
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(5, 7), nn.Tanh(), nn.Linear(7, 2)).double()
    if adam:
        return model, torch.optim.AdamW(model.parameters(), 0.05)
    return model, torch.optim.SGD(model.parameters(), 0.05, momentum=0.9, weight_decay=0.01)


def descend(model, optimizer, step):
    generator = torch.Generator().manual_seed(100 * step + rank())
    inputs = torch.randn(6, 5, generator=generator, dtype=torch.float64) + rank()
    optimizer.zero_grad()
    (model(inputs) - rank()).square().mean().backward()
    optimizer.step()


def values_of(model):
    return nn.utils.parameters_to_vector(model.parameters()).detach().numpy()


def with_ddp(schedule=None):
    model, optimizer = model_and_optimizer()
    wrapped = DistributedDataParallel(model)
    if schedule is not None:
        register_hook(wrapped, schedule)
    for step in range(STEPS):
        descend(wrapped, optimizer, step)
    return values_of(model)


def with_mixer(schedule, rounds, options):
    """Train, and resume with new objects halfway."""
    states = None
    for steps in (range(3), range(3, STEPS)):
        model, optimizer = model_and_optimizer()
        mixer = GossipMixer(model, schedule, rounds_per_step=rounds, optimizer=optimizer, **options)
        for part, state in zip((model, optimizer, mixer), states or (), strict=False):
            part.load_state_dict(state)
        for step in steps:
            descend(model, optimizer, step)
            mixer.mix()
        states = deepcopy([part.state_dict() for part in (model, optimizer, mixer)])
    return values_of(model)


def with_uneven_data(schedule, rounds):
    model, optimizer = model_and_optimizer()
    mixer = GossipMixer(model, schedule, rounds_per_step=rounds)
    with mixer.join():
        for step in range(2 + rank()):
            descend(model, optimizer, step)
            mixer.mix()
    return values_of(model)


def with_corrected_adam(schedule, rounds):
    """Return how far the mixer has moved the weights in total, the weights, and the least second moment."""
    model, optimizer = model_and_optimizer(adam=True)
    mixer = GossipMixer(model, schedule, rounds_per_step=rounds, optimizer=optimizer, correct_drift=True)
    moved = 0
    for step in range(STEPS):
        descend(model, optimizer, step)
        before = values_of(model)
        mixer.mix()
        moved += values_of(model) - before
    return moved, values_of(model), min(float(state["exp_avg_sq"].min()) for state in optimizer.state.values())
