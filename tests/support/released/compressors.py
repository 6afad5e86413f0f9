"""The compressor functions of stored runs. Those runs record the hash of this file, so it must never change."""

import torch


def signs(x):
    return x.sign() * x.abs().mean(), x.numel() + 32


def random_entries(x, generator, share=0.5):
    is_sent = torch.rand(x.shape, generator=generator) < share
    return x * is_sent, 32 * int(is_sent.sum())
