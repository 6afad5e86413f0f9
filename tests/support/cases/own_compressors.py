"""Functions that users might pass as compressors, and what ranks do with them."""

from math import ceil

import torch
from torch import nn

from topokit_trainer.gossip import GossipMixer
from topokit_trainer.runner.ranks.process_group import open_world

from support.cases.algorithms import case_of, replicas_of, settings
from support.gossip.triggers import Loop, init_once
from support.gossip.workers import rank, said
from support.runner.workers import final_parameters


def signs(x):
    return x.sign() * x.abs().mean(), x.numel() + 8 * x.element_size()


def largest(x, fraction=0.25):
    """Top-k, which overwrites its argument."""
    k = ceil(fraction * x.numel())
    x.view(-1)[x.abs().flatten().argsort(descending=True)[k:]] = 0
    return x, 64 * k


def random_half(x, generator):
    is_sent = torch.rand(x.shape, generator=generator, device=x.device) < 0.5
    return x * is_sent, 32 * is_sent.sum()


def global_half(x):
    return random_half(x, None)


def normalized(x):
    """The identity, which returns NaN for zeros."""
    return x / x.norm() * x.norm(), 32 * x.numel()


def train_on_ranks(compressor):
    with open_world(settings()) as world:
        trainer = case_of("sparq-sgd, matchings", world, compressor=compressor)
        return trainer.run().final, final_parameters(trainer), replicas_of(trainer)


def mix_in_a_loop(compressor, device="cpu"):
    """Train with a new mixer for the second half, which resumes from the state of the first."""
    init_once()
    loop = Loop("ring", device, nodes=2)
    first = loop.mixer(compressor=compressor)
    loop.train(first.mix, range(12))
    second = loop.mixer(compressor=compressor, broadcast=False)
    second.load_state_dict(first.state_dict())
    loop.train(second.mix, range(12, 24))
    return loop.weights()


def mix_channels_last():
    """Return the change of a convolution's weight, and what the function has seen of it."""
    seen = []
    model = nn.Conv2d(3, 2, 2, bias=False).to(memory_format=torch.channels_last)
    mixer = GossipMixer(model, "ring", compressor=lambda x: (seen.append(x) or x, 1), consensus_step=0.5)
    mixer.mix()
    change = torch.arange(24.0).view(2, 3, 2, 2)
    model.weight.data += change
    mixer.mix()
    return change.numpy(), seen[-1].numpy()


def mix_with_nan():
    model = nn.Linear(3, 2)
    mixer = GossipMixer(model, "ring", compressor=normalized, consensus_step=0.5)
    mixer.mix()
    model.weight.data += torch.nan if rank() else 1.0
    said(mixer.mix)
    return model.weight.detach().numpy()


def fail_on_one_rank():
    return said(lambda: GossipMixer(nn.Linear(3, 2), "ring", compressor=lambda x: x if rank() else (x, 1)))
