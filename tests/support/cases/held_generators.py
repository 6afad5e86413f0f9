"""Models that hold a random generator; here, so that ranks can take them by name."""

import random
from functools import partial

import numpy as np
import torch
from torch import nn
from torch.utils.data import TensorDataset

from topokit_trainer import Trainer, train

from support.cases.problems import settings

NODES = 4
EQUAL = TensorDataset(torch.ones(64, 3), torch.full((64, 1), 0.5))  # only noise can make the nodes differ


def torch_generator(seed):
    generator = torch.Generator()
    if seed is None:
        generator.seed()
    else:
        generator.manual_seed(seed)
    return generator


KINDS = {
    "torch": torch_generator,
    "Generator": np.random.default_rng,
    "Philox": lambda seed: np.random.Generator(np.random.Philox(seed)),
    "RandomState": np.random.RandomState,
    "RandomState of PCG64": lambda seed: np.random.RandomState(np.random.PCG64(seed)),
    "Random": random.Random,
}


def draw(generator):
    if isinstance(generator, torch.Generator):
        return torch.randn((), generator=generator, device=generator.device)
    if isinstance(generator, random.Random):
        return generator.gauss()  # it keeps a second number for its next call
    return generator.normal()


class Noisy(nn.Linear):
    """Adds noise to its inputs, also in evaluations."""

    def __init__(self, kind="Generator", seed=0):
        super().__init__(3, 1)
        self.generator = KINDS[kind](seed)

    def noise(self):
        return draw(self.generator)

    def forward(self, x):
        return super().forward(x + self.noise())


def created_anew(kind, seed):
    """The lambda cannot be copied, so each node calls this function."""
    generator = KINDS[kind](seed)
    model = nn.Linear(3, 1)
    model.register_forward_pre_hook(lambda _, inputs: inputs[0] + draw(generator))
    return model


class SkipsLayers(nn.Module):
    """Stochastic depth, in which the nodes use different parameters."""

    def __init__(self):
        super().__init__()
        self.generator = random.Random(1)
        self.first = nn.Linear(3, 1)
        self.second = nn.Linear(3, 1)

    def forward(self, x):
        if self.generator.random() < 0.5:
            return self.first(x) + self.second(x)
        return self.first(x)


def trainer_of(model, schedule, **changes):
    usual = {"steps": 4, "lr": 0.02, "loss": "mse", "gradients": "auto"}
    return Trainer(schedule, settings(**usual | changes), model=model, data=(EQUAL, EQUAL))


def final_losses():
    """Return the last test loss of several runs, on the ranks of this world."""
    config = settings(steps=4, lr=0.02, loss="mse")
    run = partial(train, "ring", config, data=(EQUAL, EQUAL))
    results = [run(nodes=NODES, model=partial(make, "torch", None)) for make in (Noisy, created_anew)]
    results.append(run(nodes=2, model=SkipsLayers, algorithm="allreduce"))
    return [result.final["loss"] for result in results]
