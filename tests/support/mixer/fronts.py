"""One small problem under every front, and its outer steps in NumPy.

Each rank pulls a matrix towards a target of its own, whatever its batch is, so that all fronts take the same steps.
"""

import os
import warnings
from contextlib import nullcontext
from importlib import import_module
from pathlib import Path
from typing import NamedTuple
from unittest import mock

import numpy as np
import torch
import torch.distributed as dist
from torch import nn

from topokit import design
from topokit_trainer import train
from topokit_trainer.elastic import ElasticMixer
from topokit_trainer.elastic.routing import schedules
from topokit_trainer.gossip import GossipMixer, OuterStep, gossip, init_process_group

from support.callbacks.invariants import EPOCH, LEARNING_RATE, Run
from support.cases.problems import blobs, settings
from support.oracles.equations import iso
from support.oracles.sparse import sparse_round
from support.processes.blocked_pairs import connection_ends, pretended_firewall

RANKS = 3
EVERY = 4
STEPS = 12
WIDTH = 16
TARGETS = np.random.default_rng(0).normal(size=(RANKS, WIDTH, WIDTH))
BROKEN = 1, 5  # the rank and the step of a gradient that is NaN


class Feature(NamedTuple):
    topology: str
    outer: str
    compressor: str | None = None
    nan: bool = False
    blocked: tuple[tuple[int, int], ...] = ()

    def options(self):
        return {"every": EVERY, "outer": self.outer, "compressor": self.compressor}


FEATURES = {
    "compressed isoloco": Feature("complete", "isoloco", "int:8"),
    "NaN repair": Feature("complete", "gossip-diloco", nan=True),
    "blocked pair": Feature("path", "gossip-diloco", blocked=((0, 2),)),
    "trees": Feature("tree-packing", "gossip-diloco"),
    "sparse": Feature("complete", "sparseloco", "sparse:0.25,3"),
}


def by_equations(feature):
    """Return the mean of the ranks' matrices after the last outer step, without dense compression."""
    step = OuterStep(feature.outer)
    W = design(feature.topology, RANKS).round(0).to_dense()
    curvature = np.arange(1, RANKS + 1).reshape(-1, 1, 1)
    slow = np.zeros_like(TARGETS)
    momentum = np.zeros_like(TARGETS)
    errors = np.zeros_like(TARGETS)
    for turn in range(STEPS // EVERY):
        gradient = (slow - TARGETS) * (1 - (1 - LEARNING_RATE * curvature) ** EVERY)
        if feature.nan and turn == BROKEN[1] // EVERY:
            gradient[BROKEN[0]] = 0
        if feature.outer == "isoloco":
            gradient[:] = iso(gradient.mean(axis=0, keepdims=True))
        if feature.outer == "sparseloco":
            gradient[:], errors = sparse_round(gradient, errors, density=0.25, bits=3)
        momentum = step.momentum * momentum + gradient
        slow = np.tensordot(W, slow - step.lr * (gradient + step.momentum * momentum), 1)
    return slow.mean(axis=0)


class Pulled(nn.Module):
    """The model, with the members that a `callbacks.invariants.Run` uses."""

    def __init__(self, rank, nan):
        super().__init__()
        self.adapter = nn.Parameter(torch.zeros(WIDTH, WIDTH, dtype=torch.float64))
        self.counter = nn.Parameter(torch.zeros(1, dtype=torch.float64))
        self.rank = rank
        self.nan = nan
        self.steps = 0

    def loss(self):
        loss = (self.rank + 1) * (self.adapter - torch.from_numpy(TARGETS[self.rank])).square().sum() / 2
        if self.training and torch.is_grad_enabled():
            if self.nan and (self.rank, self.steps) == BROKEN:
                loss = loss * torch.nan
            self.steps += 1
        return loss + self.counter.sum()

    def forward(self, x, labels=None):
        return {"loss": self.loss()} if labels is not None else (x, self.loss())

    def flat(self):
        return self.adapter.detach().numpy().copy()


def sgd(model):
    return torch.optim.SGD(model.parameters(), lr=LEARNING_RATE)


def take_step(model, optimizer):
    optimizer.zero_grad()
    model.loss().backward()
    optimizer.step()


def by_train(feature, model, _):
    config = settings(
        steps=STEPS, algorithm=feature.outer, local_steps=EVERY, outer_compressor=feature.compressor or "none"
    )
    result = train(design(feature.topology, RANKS), config, data=blobs(), model=lambda: model, optimizer=sgd)
    return result.model.flat()


def by_calls(feature, model, _):
    optimizer = sgd(model)
    mixer = GossipMixer(model, feature.topology, **feature.options())
    for _ in range(STEPS):
        take_step(model, optimizer)
        mixer.mix()
    with mixer.averaged():
        return model.flat()


def by_hooks(feature, model, _):
    optimizer = sgd(model)
    with gossip(model, optimizer, feature.topology, **feature.options()) as mixer:
        for _ in range(STEPS):
            take_step(model, optimizer)
        with mixer.averaged():
            return model.flat()


def by_callback(worker, feature, model, folder):
    """Train with checkpoints; then resume on the disks of separate machines, which must give the same bits."""
    library = import_module(worker)
    own_disk = Path(folder, f"disk-{model.rank}")

    def fit(model, **more):
        # `rests_after` selects SGD.
        run = Run(own_disk, feature.options(), model, STEPS, rests_after=-1, schedule=feature.topology, **more)
        with library.on_separate_machines():
            library.fit_run(run)
        return model.flat()

    whole = fit(model, saves=True)
    again = Pulled(model.rank, model.nan)
    again.steps = EPOCH
    np.testing.assert_array_equal(fit(again, resume=library.checkpoint_in(own_disk)), whole)
    return whole


def by_hugging_face(*arguments):
    return by_callback("support.callbacks.hugging_face_workers", *arguments)


def by_lightning(*arguments):
    return by_callback("support.callbacks.lightning_workers", *arguments)


def by_elastic(feature, model, lighthouse):
    schedules.PREPARED = RANKS
    optimizer = sgd(model)
    options = feature.options() | {"site": str(model.rank), "lighthouse": lighthouse, "timeout": 100}
    with (
        mock.patch.dict(os.environ, WORLD_SIZE="1", RANK="0"),  # each process is a site
        ElasticMixer(model, feature.topology, state=[optimizer], **options) as mixer,
    ):
        for _ in mixer.batches(1000, 1, steps=STEPS):
            take_step(model, optimizer)
            mixer.mix()
        with mixer.averaged():
            return model.flat()


FRONTS = {
    "topokit train": by_train,
    "GossipMixer": by_calls,
    "gossip()": by_hooks,
    "transformers": by_hugging_face,
    "lightning": by_lightning,
    "ElasticMixer": by_elastic,
}


def run_front(front, feature, place):
    """Return the averaged matrix, and the connections of this rank; `place` is a folder or a lighthouse."""
    model = Pulled(int(os.environ["RANK"]), feature.nan)
    with pretended_firewall(feature.blocked) if feature.blocked else nullcontext(), warnings.catch_warnings():
        warnings.simplefilter("ignore" if feature.nan else "error", RuntimeWarning)
        if feature.blocked and front in ("transformers", "lightning"):  # the others make the group themselves
            init_process_group()
        result = FRONTS[front](feature, model, place)
    ends = connection_ends()
    if dist.is_initialized():
        dist.barrier()
    return result, ends
