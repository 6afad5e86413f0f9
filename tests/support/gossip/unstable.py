"""Loops on a star of six ranks, whose hub has the self weight -3/7."""

from functools import cache

import torch
from torch.optim import SGD, AdamW
from torch.optim.lr_scheduler import OneCycleLR

from topokit import design
from topokit_trainer.gossip import GossipMixer
from topokit_trainer.mixer.state_keys import unpacked

from support.gossip.workers import own_vector, rank, said

RANKS = 6


@cache
def star(weights):
    return design("star", RANKS, weights=weights)


def weight_of_hub(kind="momentum", options=None, saved=None):
    """Return the weight that this rank gives to the hub in a round. The mixer gets the optimizer only with `options`.

    `saved` has entries that replace those of a state that the mixer loads.
    """
    x = torch.nn.Parameter(torch.tensor([float(rank() == 0)], dtype=torch.float64))
    momentum = 0.9 if kind == "momentum" or (kind == "on one rank" and rank() == 3) else 0
    optimizer = AdamW([x]) if kind == "adamw" else SGD([x], lr=0.1, momentum=momentum)
    given = {} if options is None else {"optimizer": optimizer, **options}
    mixer = GossipMixer([x], star("laplacian"), broadcast=False, **given)
    if kind == "one cycle":
        OneCycleLR(optimizer, 0.1, total_steps=10)
    if saved is not None:
        state = unpacked(mixer.state_dict())
        del state["shrinks hubs"]
        mixer.load_state_dict(state | saved)
    mixer.mix()
    return x.item(), unpacked(mixer.state_dict())["shrinks hubs"]


def warnings_of_divergence():
    """Return the warnings of three steps with the weights as they are, and a rate that overflows."""
    x = own_vector()
    optimizer = SGD([x], lr=1e200, momentum=0.9)

    def loop():
        mixer = GossipMixer([x], star("laplacian"), broadcast=False, scale_weights=False)
        for _ in range(3):
            x.grad = torch.clone(x.detach())
            optimizer.step()
            mixer.mix()

    return said(loop)
