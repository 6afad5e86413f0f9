"""Functions that users might pass as compressors, and what ranks do with them."""

from math import ceil

import torch
from torch import nn

from topokit_trainer.gossip import GossipMixer
from topokit_trainer.mixer.state_keys import unpacked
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


# Published compressors, as their papers write them


def qsgd(x, generator, levels=16):
    """Alistarh et al. 2017. `torch.bernoulli` raises for the NaN that a tensor of zeros gives."""
    norm = x.norm()
    scaled = x.abs() / norm * levels
    rounded = scaled.floor() + torch.bernoulli(scaled - scaled.floor(), generator=generator)
    return x.sign() * rounded * norm / levels, 6 * x.numel() + 32


def random_k(x, generator, fraction=0.1):
    k = ceil(fraction * x.numel())
    places = torch.randperm(x.numel(), generator=generator)[:k]
    result = torch.zeros_like(x)
    result.view(-1)[places] = x.view(-1)[places]
    return result, 32 * k


def top_k_above(x, size=256, fraction=0.02):
    """Top-k that sends small tensors whole."""
    if x.numel() <= size:
        return x, 32 * x.numel()
    k = ceil(fraction * x.numel())
    places = x.view(-1).abs().topk(k).indices
    result = torch.zeros_like(x)
    result.view(-1)[places] = x.view(-1)[places]
    return result, 64 * k


def fixed_threshold(x, threshold=1e-3):
    """Strom 2015: one bit for each value above the threshold."""
    is_sent = x.abs() > threshold
    return x.sign() * threshold * is_sent, 32 * int(is_sent.sum())


def qsgd_in_buckets(x, generator, size=4):
    """QSGD with one norm for each bucket, as in the paper's experiments."""
    results = [qsgd(bucket, generator) for bucket in x.view(-1).split(size)]
    return torch.cat([values for values, _ in results]).view_as(x), sum(bits for _, bits in results)


# Mixers that resume


def resume_with(saved, passed, without=()):
    """Load the state of one mixer into another, and return its consensus step and its warnings or error.

    `saved` and `passed` are the mixers' arguments. `without` names entries to remove, which topokit 0.14 did not save.
    """
    init_once()
    model = nn.Linear(20, 10)
    state = unpacked(GossipMixer(model, "ring", **saved).state_dict())
    for part in (state, state["compressed"]):
        for name in without:
            part.pop(name, None)
    mixer = GossipMixer(model, "ring", **passed)
    messages = said(lambda: mixer.load_state_dict(state))
    return mixer.state_dict()["compressed"]["gamma"], messages


def resume_with_edited_function():
    """The same name and arguments, but another constant in the code."""
    saved = {"compressor": lambda x: largest(x, 0.5), "consensus_step": 0.5}
    return resume_with(saved, saved | {"compressor": lambda x: largest(x, 0.1)})


def pass_a_step_for_each_rank():
    return said(lambda: GossipMixer(nn.Linear(3, 2), "ring", compressor="sign", consensus_step=0.25 * (rank() + 1)))


def mix_zeros():
    """Return a model after two rounds, of which the first has no change, and the second none in the first row."""
    model = nn.Linear(4, 2, bias=False)
    nn.init.zeros_(model.weight)
    mixer = GossipMixer(model, "ring", compressor=qsgd_in_buckets, consensus_step=1.0)
    mixer.mix()
    model.weight.data[1] += 2 * rank()
    mixer.mix()
    return model.weight.tolist()
