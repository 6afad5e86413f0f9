"""Ranks whose model has its first layer on the CPU."""

import torch
import torch.distributed as dist
from torch import nn

from topokit.errors import InputError
from topokit_trainer.gossip import GossipMixer

from support.devices.gpus import use_device_of_rank


def mix_or_refuse(backend: str) -> str | list[float]:
    """Return the mixer's error, or each layer's weight after a round in which the ranks began with their numbers."""
    device = use_device_of_rank()
    dist.init_process_group(backend)
    model = nn.Sequential(nn.Linear(1, 1), nn.Linear(1, 1).to(device))
    try:
        mixer = GossipMixer(model, "complete")
    except InputError as error:
        return str(error)
    with torch.no_grad():
        for layer in model:
            layer.weight.fill_(dist.get_rank())
    mixer.mix()
    return [layer.weight.item() for layer in model]
