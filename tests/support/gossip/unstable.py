"""Loops on a star of six ranks, whose hub has the self weight -3/7."""

from functools import cache

import torch
from torch.optim import SGD, AdamW

from topokit import design
from topokit_trainer.gossip import GossipMixer

from support.gossip.workers import own_vector, said

RANKS = 6


@cache
def star(weights):
    return design("star", RANKS, weights=weights)


def warnings_of_loop(kind="momentum", options=None, weights="laplacian", overlaps=False, rate=0.1):
    """Return the warnings of three steps. The mixer is given the optimizer only together with `options`."""
    x = own_vector()
    optimizer = AdamW([x]) if kind == "adamw" else SGD([x], lr=rate, momentum=0.9 if kind == "momentum" else 0)

    def loop():
        given = {} if options is None else {"optimizer": optimizer, **options}
        mixer = GossipMixer([x], star(weights), broadcast=False, **given)
        for _ in range(3):
            x.grad = torch.clone(x.detach())
            if overlaps:
                mixer.start()
                mixer.finish()
            optimizer.step()
            if not overlaps:
                mixer.mix()

    return said(loop)
