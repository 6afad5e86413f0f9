"""A model whose state changes without being trained, for the runner."""

import copy
import warnings

import torch
from torch import nn

from topokit_trainer import train

from support.cases.problems import CLASSES, FEATURES, blobs, settings


class Summing(nn.Module):
    """Adds up its inputs in several ways, from its batch number `first` on."""

    def __init__(self, first=0):
        super().__init__()
        self.net = nn.Linear(FEATURES, CLASSES)
        self.average = copy.deepcopy(self.net).requires_grad_(False)
        self.frozen = nn.Parameter(torch.zeros(()), requires_grad=False)
        self.register_buffer("rebound", torch.zeros(()))
        self.waits = first

    def forward(self, x):
        self.waits -= self.training
        if self.training and self.waits < 0:
            self.frozen.data = self.frozen + x.sum()
            self.rebound = self.rebound + x.sum()
            self.average.bias.data.lerp_(self.net.bias.data, 0.5)
        return self.net(x)


def saved_by_four_nodes(changes):
    with warnings.catch_warnings(action="ignore"):  # that the nodes do not agree
        result = train("ring", settings(steps=8, **changes), nodes=4, data=blobs(), model=Summing)
    return torch.cat([x.flatten() for x in result.model.state_dict().values()]).numpy()
