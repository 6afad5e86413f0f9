"""Frozen weights that are quantized as by bitsandbytes, with its attributes, but without its slow import."""

from types import SimpleNamespace

import torch
from torch import nn

from topokit_trainer.gossip import GossipMixer

from support.gossip.workers import rank
from support.processes.ranks import error_of

KINDS = ["int8", "4-bit", "double"]
SIZE = 256


def base_weight(seed=0, tuned=0.0, pruned=False):
    """Return a weight in bfloat16. Fine-tuning has changed it by the fraction `tuned`."""
    weight, change = torch.randn(2, SIZE, SIZE, generator=torch.Generator().manual_seed(seed), dtype=torch.float64)
    if pruned:  # all maxima stay
        weight[weight.abs() < 1] = 0
    return (0.02 * (weight + tuned * change)).bfloat16().float()


def quantized_weight(weight, kind, other_kernel):
    """With `other_kernel`, values near a boundary get the next code, and the mean has other last bits."""
    blocks = weight.view(-1, SIZE if kind == "int8" else 64)
    maxima = blocks.abs().amax(1)
    scaled = blocks / maxima[:, None] + 1e-5 * other_kernel
    if kind == "int8":
        parameter = nn.Parameter((127 * scaled).round().to(torch.int8), requires_grad=False)
        parameter.SCB = maxima
        return parameter
    levels = torch.linspace(-1, 1, 16)
    codes = torch.bucketize(scaled.flatten(), (levels[1:] + levels[:-1]) / 2).to(torch.uint8)
    parameter = nn.Parameter(codes[::2] << 4 | codes[1::2], requires_grad=False)
    state = SimpleNamespace(quant_type="nf4", shape=weight.shape, blocksize=64, code=levels, absmax=maxima)
    state.nested = kind == "double"
    if state.nested:
        state.offset = maxima.mean() * (1 + 5e-7 * other_kernel)
        state.state2 = SimpleNamespace(absmax=(maxima - state.offset).view(-1, 256).abs().amax(1))
        state.absmax = None
    parameter.quant_state = state
    return parameter


def quantized_model(kind, other_kernel=False, **base):
    model = nn.Module()
    model.base = quantized_weight(base_weight(**base), kind, other_kernel)
    model.adapter = nn.Parameter(torch.ones(4))
    return model


def on_two_ranks(kind, **on_rank_1):
    """Return the error of creating a mixer, and whether this rank has kept its codes."""
    model = quantized_model(kind, **on_rank_1 if rank() else {})
    codes = model.base.clone()
    return error_of(GossipMixer, model, "complete"), torch.equal(model.base, codes)
