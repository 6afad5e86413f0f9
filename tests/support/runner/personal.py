"""Models with rank-local layers; here, so that ranks can import them."""

import torch
from torch import nn

from topokit import design
from topokit_trainer import Trainer
from topokit_trainer.runner.ranks.process_group import open_world

from support.cases.problems import CLASSES, FEATURES, batch_norm, blobs, settings

HEAD = ["3.weight", "3.bias"]
NORM = ["1.weight", "1.bias", "1.running_mean", "1.running_var", "1.num_batches_tracked"]


def listing(names):
    """Return a model with BatchNorm that lists some tensors as rank-local."""
    model = batch_norm()
    model._ddp_params_and_buffers_to_ignore = names
    return model


class Bystander(nn.Linear):
    """Softmax regression, and a rank-local parameter that gets the gradient of the bias but has no effect."""

    _ddp_params_and_buffers_to_ignore = ("own",)

    def __init__(self):
        super().__init__(FEATURES, CLASSES)
        self.own = nn.Parameter(torch.zeros(CLASSES))

    def forward(self, x):
        return super().forward(x) + (self.own - self.own.detach())


def trainer_of(names, world=None, **changes):
    config = settings(**{"steps": 6, "partition": "sorted", "momentum": 0.9} | changes)
    return Trainer(design("ring", 4), config, world, model=lambda: listing(names), data=blobs())


def states_of(trainer):
    return [
        {name: x.numpy().copy() for name, x in module.state_dict().items()} for module in trainer.nodes.stacks.modules
    ]


def train_on_ranks(cases):
    """Return the states of this rank's nodes and the last metrics, for each pair of listed names and settings."""
    results = []
    with open_world(settings()) as world:
        for names, changes in cases:
            trainer = trainer_of(names, world, **changes)
            final = trainer.run().final
            results.append((states_of(trainer), final))
    return results
