"""A regression that notes what it is given, for training libraries; and how gossip trains it, in plain NumPy."""

import os
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn
from torch.distributed.device_mesh import init_device_mesh

from topokit.matrix import MixingMatrix
from topokit.schedule import Schedule
from topokit_trainer.gossip import OuterStep

BATCH = 3
ACCUMULATED = 2  # batches to a step
STEPS = 5
LEARNING_RATE = 0.05
MISSING = -100  # a label that does not count, as language models have them
SKIPPED = (1, 2)  # rank 1 leaves out its step 2

# Two ranks come closer in each round and do not meet; the three rounds differ, so that a wrong one shows.
SCHEDULE = Schedule.cyclic([MixingMatrix.from_matrix([[1 - p, p], [p, 1 - p]]) for p in (0.1, 0.25, 0.4)])


def examples(missing: float = 0.0) -> list[dict[str, Tensor]]:
    rng = np.random.default_rng(5)
    x, labels = rng.standard_normal((36, 4)), rng.standard_normal(36)
    labels[rng.random(36) < missing] = MISSING
    return [{"x": torch.from_numpy(row), "labels": torch.tensor(label)} for row, label in zip(x, labels, strict=True)]


def more_options() -> dict[str, dict[str, Any]]:
    """Options of callbacks by the name of a run; outer steps like these are plain gossip in every second step."""
    mesh = init_device_mesh("cpu", (1, 2), mesh_dim_names=("gossip", "inside"))
    return {"resumed": {"every": 2, "outer": OuterStep(lr=1.0, momentum=0.0)}, "inside": {"mesh": mesh["gossip"]}}


class Regression(nn.Module):
    """Its buffer counts what it was trained on; its notes are (weights, x, labels) of each batch."""

    def __init__(self):
        super().__init__()
        self.weight = nn.Parameter(torch.ones(4, dtype=torch.float64))
        self.register_buffer("seen", torch.zeros(4, dtype=torch.float64))
        self.trained, self.evaluated = [], []

    def forward(self, x, labels, num_items_in_batch=None, **others):
        (self.trained if self.training else self.evaluated).append(
            [v.detach().numpy().copy() for v in (self.weight, x, labels)]
        )
        if self.training:
            self.seen += x.sum(0)
        there = labels != MISSING
        squares = ((x @ self.weight - labels)[there] ** 2).sum()
        return {"loss": squares / (there.sum() if num_items_in_batch is None else num_items_in_batch)}

    def outcome(self) -> dict[str, Any]:
        weight, seen = self.weight.detach().numpy(), self.seen.numpy()
        return {"trained": self.trained, "evaluated": self.evaluated, "weight": weight, "seen": seen}


class SkippingSGD(torch.optim.SGD):
    """Leaves out one step on one rank, as gradient scaling does where it finds an infinite gradient."""

    taken = 0

    def step(self, closure=None):
        loss = None if closure is None else closure()
        if (int(os.environ["RANK"]), self.taken) != SKIPPED:
            super().step()
        self.taken += 1
        return loss


def by_hand(
    trained: list[Any], start: np.ndarray, skipping: bool, before: int = 0, every: int = 1, together: bool = False
) -> np.ndarray:
    """Train on the batches that each rank noted, with ``before`` rounds done; give weights by step and rank.

    Ranks gossip in every so many steps; or they do not, and take steps together, with the mean of their gradients.
    """
    X = np.stack([start] * len(trained))
    trajectory = [X]
    for step in range(len(trained[0]) // ACCUMULATED):
        moved = X.copy()
        for rank, batches in enumerate(trained):
            _, x, labels = zip(*batches[step * ACCUMULATED : (step + 1) * ACCUMULATED], strict=True)
            x, labels = np.concatenate(x), np.concatenate(labels)
            x, labels = x[labels != MISSING], labels[labels != MISSING]
            if not (skipping and (rank, step) == SKIPPED):
                moved[rank] -= LEARNING_RATE * 2 * x.T @ (x @ X[rank] - labels) / len(x)
        if together:
            moved = np.broadcast_to(moved.mean(axis=0), X.shape)
        elif (step + 1) % every == 0:
            moved = SCHEDULE.round(before + step // every).to_dense() @ moved
        X = moved
        trajectory.append(X)
    return np.stack(trajectory)
