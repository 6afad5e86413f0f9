"""Three sites with 4, 8 and 28 samples, whose inputs are 1, 2 and 3."""

import torch
from torch import nn
from torch.utils.data import TensorDataset

from topokit import design
from topokit_trainer import Trainer
from topokit_trainer.runner.ranks.process_group import open_world

from support.cases.problems import settings

SITES = [list(range(4)), list(range(4, 12)), list(range(12, 40))]
POOLED_MEAN = (4 * 1 + 8 * 2 + 28 * 3) / 40


def trainer_on_sites(schedule, momentum=1.0, world=None, **changes):
    def model():
        return nn.Sequential(nn.BatchNorm1d(1, momentum=momentum), nn.Linear(1, 2))

    inputs = torch.tensor([[float(site)] for site, samples in enumerate(SITES, 1) for _ in samples])
    data = TensorDataset(inputs, torch.arange(40) % 2)
    config = settings(**({"steps": 6, "partition": SITES, "node_weights": "samples"} | changes))
    return Trainer(schedule, config, world, model=model, data=(data, data))


def running_mean(*arguments, **changes):
    return trainer_on_sites(*arguments, **changes).run().model[0].running_mean.item()


def running_mean_on_ranks(device):
    with open_world(settings(device=device)) as world:
        return running_mean(design("ring", 3), world=world, device=device)
