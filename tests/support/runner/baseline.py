"""Models on which the all-reduce baseline is tried, and what its ranks do; here, so that ranks can import them."""

from typing import Any

import torch
from torch import Tensor, nn, optim

from topokit.schedule import Schedule
from topokit_trainer import TrainConfig, Trainer
from topokit_trainer.runner.ranks.process_group import open_world

from support.cases.problems import CLASSES, FEATURES, blobs, linear
from support.runner.breaking import break_off
from support.runner.workers import final_parameters


class Unused(nn.Module):
    """Has a layer that no sample passes, and one that is tied to another."""

    def __init__(self) -> None:
        super().__init__()
        self.first, self.spare = nn.Linear(FEATURES, FEATURES), nn.Linear(4, 4)
        self.second, self.last = nn.Linear(FEATURES, FEATURES), nn.Linear(FEATURES, CLASSES)
        self.second.weight = self.first.weight

    def forward(self, x: Tensor) -> Tensor:
        return self.last(torch.tanh(self.second(torch.tanh(self.first(x)))))


class Branching(nn.Module):
    """Takes another way from batch to batch, or by chance: parameters go unused on some ranks in some steps."""

    def __init__(self, by_chance: bool = False) -> None:
        super().__init__()
        self.left, self.right, self.by_chance = nn.Linear(FEATURES, CLASSES), nn.Linear(FEATURES, CLASSES), by_chance

    def forward(self, x: Tensor) -> Tensor:
        if self.by_chance:
            return self.left(x) + (self.right(x) if self.training and torch.rand(()) > 0.5 else 0)
        return (self.left if x.sum() > 0 else self.right)(x)


class Embedded(nn.Module):
    """Looks up rows of a table whose gradient is sparse."""

    def __init__(self) -> None:
        super().__init__()
        self.table, self.last = nn.Embedding(4, 3, sparse=True), nn.Linear(3, CLASSES)

    def forward(self, x: Tensor) -> Tensor:
        return self.last(self.table((x[:, 0] > 0).long() + 2 * (x[:, 1] > 0).long()))


def network(*between: nn.Module) -> nn.Module:
    """Two layers with something between them."""
    return nn.Sequential(nn.Linear(FEATURES, 6), *between, nn.ReLU(), nn.Linear(6, CLASSES))


def frozen() -> nn.Module:
    """A network whose first layer is not trained."""
    model = network()
    model[0].weight.requires_grad_(False)
    return model


MODELS = {
    "linear": linear,
    "adam": network,
    "dropout": lambda: network(nn.Dropout(0.3)),
    "batch norm": lambda: network(nn.BatchNorm1d(6)),
    "unused": Unused,
    "branching": Branching,
    "chance": lambda: Branching(by_chance=True),
    "frozen": frozen,
    "last layer": network,
    "sparse": Embedded,
}


def make(name: str, schedule: Schedule, config: TrainConfig, world: Any = None) -> Trainer:
    """Make a trainer for a model by name; of `last layer`, the optimizer has the last layer only."""
    last = {"last layer": lambda model: optim.SGD(list(model.parameters())[-2:], lr=0.1, momentum=0.9)}
    return Trainer(schedule, config, world, model=MODELS[name], optimizer=last.get(name), data=blobs())


def reduce_all(runs: list[tuple[str, Schedule, TrainConfig, int | None]]) -> list[Any]:
    """Train models by name in one world; give parameters, last evaluation, buffers, and how gradients were averaged.

    A run for which there is a number breaks off before the step of that number, and gives nothing.
    """
    results = []
    with open_world(runs[0][2]) as world:
        for name, schedule, config, killed_before in runs:
            trainer = make(name, schedule, config, world)
            if killed_before is not None:
                break_off(trainer, killed_before)
                continue
            rows, reduced = trainer.run().metrics, trainer.algorithm.ddp_gradients
            how = None if reduced is None else reduced.wrapper.find_unused_parameters
            buffers = {key: value.numpy() for key, value in trainer.nodes.stacks.buffers.items()}
            results.append((final_parameters(trainer), rows[-1:], buffers, how, in_place(trainer)))
    return results


def in_place(trainer: Trainer) -> bool:
    """Whether the gradients of the modules still are views of the stacks."""
    stacks = trainer.nodes.stacks
    return all(
        module.get_parameter(name).grad.data_ptr() == rows[row].data_ptr()
        for name, rows in stacks.views(stacks.gradients).items()
        for row, module in enumerate(stacks.modules)
    )
