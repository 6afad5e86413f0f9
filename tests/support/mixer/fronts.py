"""One small problem under every front, and its outer steps in NumPy.

Each rank pulls two matrices towards a target of its own, whatever its batch is, so that all fronts take the same steps.
"""

import copy
import os
import warnings
from contextlib import contextmanager, nullcontext
from functools import partial
from importlib import import_module
from pathlib import Path
from typing import Any, NamedTuple
from unittest import mock

import numpy as np
import torch
import torch.distributed as dist
from torch import nn

from topokit import as_schedule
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
BROKEN = 1, 5  # the rank of a bad batch, and the number of steps before it
UNFROZEN = 4  # the number of steps before a frozen layer is trained; there is outer momentum by then


class Feature(NamedTuple):
    """The options of a run, and what happens in it.

    fault: the factor by which one batch is too large
    changed: the options that the run resumes with, after `EPOCH` steps
    warning: a part of the only kind of warning that the run gives
    """

    topology: str
    outer: OuterStep | str
    compressor: str | None = None
    fault: float = 1.0
    blocked: tuple[tuple[int, int], ...] = ()
    unfreezes: bool = False
    changed: dict[str, Any] | None = None
    warning: str | None = None

    def options(self, resumed=False):
        options = {"every": EVERY, "outer": self.outer, "compressor": self.compressor}
        return options | (self.changed or {}) if resumed else options


FEATURES = {
    "compressed isoloco": Feature("complete", "isoloco", "int:8"),
    "NaN repair": Feature("complete", "gossip-diloco", fault=np.nan, warning="returns to its last outer step"),
    "exploded update": Feature("complete", "gossip-diloco", fault=1e4, warning="times as long as the others'"),
    "blocked pair": Feature("path", "gossip-diloco", blocked=((0, 2),)),
    "trees": Feature("tree-packing", "gossip-diloco"),
    "sparse": Feature("complete", "sparseloco", "sparse:0.25,3"),
    "name with parameters": Feature("matcha:budget=0.5", "gossip-diloco"),
    "unfreezing": Feature("tree-packing", "gossip-diloco", unfreezes=True),
    "changed every": Feature("complete", "diloco", changed={"every": 2}, warning="local steps was 4 and is 2"),
    "lr 1 and 1.0": Feature("complete", OuterStep("diloco", lr=1), changed={"outer": OuterStep("diloco", lr=1.0)}),
}


def by_equations(feature, front):
    """Return the ranks' mean of the two matrices after the last outer step, without dense compression."""
    if not feature.unfreezes:
        return np.stack([matrix_by_equations(feature)] * 2)
    # Fixed ranks include a layer after its first step, and sites at the end of that round.
    included = UNFROZEN + (EVERY if front == "ElasticMixer" else 1)
    return np.stack([matrix_by_equations(feature), matrix_by_equations(feature, UNFROZEN, included)])


def matrix_by_equations(feature, frozen_steps=0, included=0):
    """Return the mean of a matrix whose slow weights start at the ranks' mean after step `included`."""
    outer = OuterStep(feature.outer) if isinstance(feature.outer, str) else feature.outer
    schedule = as_schedule(feature.topology, RANKS)
    curvature = np.arange(1, RANKS + 1).reshape(-1, 1, 1)
    fast, slow, momentum, errors = np.zeros((4, *TARGETS.shape))
    rounds = 0
    for step in range(1, STEPS + 1):
        if step > frozen_steps:
            fast = fast - LEARNING_RATE * curvature * (fast - TARGETS)
        if step == included:
            slow = np.broadcast_to(fast.mean(axis=0), fast.shape)
        if step % feature.options(resumed=step > EPOCH)["every"]:
            continue
        gradient = slow - fast
        if feature.fault != 1 and rounds == BROKEN[1] // EVERY:
            gradient[BROKEN[0]] = 0
        if outer.method == "isoloco":
            gradient[:] = iso(gradient.mean(axis=0, keepdims=True))
        if outer.method == "sparseloco":
            gradient[:], errors = sparse_round(gradient, errors, density=0.25, bits=3)
        momentum = outer.momentum * momentum + gradient
        stepped = slow - outer.lr * (gradient + outer.momentum * momentum)
        fast = slow = np.tensordot(schedule.round(rounds).to_dense(), stepped, 1)
        rounds += 1
    return slow.mean(axis=0)


def running_mean_by_equations(feature):
    """Return the ranks' mean of BatchNorm's running mean. A rank forgets the batches of a discarded round."""
    batches = np.full(RANKS, STEPS)
    if feature.fault != 1:
        batches[BROKEN[0]] -= EVERY
    return np.mean(np.arange(1, RANKS + 1) * (1 - 0.9**batches))


class Pulled(nn.Module):
    """The model, with the members that a callback's `Run` uses. `steps` is the number of steps already taken."""

    def __init__(self, feature, steps=0):
        super().__init__()
        self.adapter = nn.Parameter(torch.zeros(WIDTH, WIDTH))
        self.base = nn.Parameter(torch.zeros(WIDTH, WIDTH), requires_grad=not feature.unfreezes)
        self.norm = nn.BatchNorm1d(1, affine=False)
        self.double()
        self.rank = int(os.environ["RANK"])
        self.fault = feature.fault
        self.steps = steps

    def loss(self):
        scale = self.rank + 1
        if self.training and torch.is_grad_enabled():
            if (self.rank, self.steps) == BROKEN:
                scale *= self.fault
            if self.steps >= UNFROZEN and not self.base.requires_grad:
                self.base.requires_grad_(True)
            self.steps += 1
        self.norm(torch.full((2, 1), scale, dtype=torch.float64))
        offsets = torch.stack([self.adapter, self.base]) - torch.from_numpy(TARGETS[self.rank])
        return scale * offsets.square().sum() / 2

    def forward(self, x, labels=None):
        return {"loss": self.loss()} if labels is not None else (x, self.loss())

    def flat(self):
        return torch.stack([self.adapter, self.base]).detach().numpy()


def sgd(model):
    return torch.optim.SGD(model.parameters(), lr=LEARNING_RATE)


class PulledRun(Run):
    def optimizer(self):
        return sgd(self.model)


def take_step(model, optimizer):
    optimizer.zero_grad()
    model.loss().backward()
    optimizer.step()


def averaged_copy(mixer):
    with mixer.averaged():
        return copy.deepcopy(mixer.model)


def by_train(feature, _):
    config = settings(
        steps=STEPS, algorithm=feature.outer, local_steps=EVERY, outer_compressor=feature.compressor or "none"
    )
    schedule = as_schedule(feature.topology, RANKS)
    return train(schedule, config, data=blobs(), model=lambda: Pulled(feature), optimizer=sgd).model


def in_own_loop(front, feature, place):
    """Train; if the feature changes options, then resume from step `EPOCH` with a new model and mixer."""
    saved = {}
    for resumed in (False, True) if feature.changed else (False,):
        model = Pulled(feature, EPOCH if resumed else 0)
        optimizer = sgd(model)
        with front(model, optimizer, feature.topology, feature.options(resumed), place, saved) as (mixer, end_step):
            while model.steps < STEPS:
                take_step(model, optimizer)
                end_step()
                if feature.changed and model.steps == EPOCH:
                    saved = copy.deepcopy({"model": model.state_dict(), "mixer": mixer.state_dict()})
            result = averaged_copy(mixer)
    return result


def load(mixer, saved):
    if saved:
        mixer.model.load_state_dict(saved["model"])
        mixer.load_state_dict(saved["mixer"])


@contextmanager
def with_calls(model, optimizer, topology, options, _, saved):
    mixer = GossipMixer(model, topology, **options)
    load(mixer, saved)
    yield mixer, mixer.mix


@contextmanager
def with_hooks(model, optimizer, topology, options, _, saved):
    with gossip(model, optimizer, topology, **options) as mixer:
        load(mixer, saved)
        yield mixer, lambda: None


@contextmanager
def as_site(model, optimizer, topology, options, lighthouses, saved):
    schedules.PREPARED = RANKS
    lighthouse = lighthouses[bool(saved)]  # the first one never forgets the sites of the first run
    site = {"site": str(model.rank), "lighthouse": lighthouse, "timeout": 100, "min_sites": RANKS}
    with mock.patch.dict(os.environ, WORLD_SIZE="1", RANK="0"):  # each process is a site
        mixer = ElasticMixer(model, topology, state=[optimizer], **options | site)
        load(mixer, saved)
        with mixer:
            yield mixer, mixer.mix


def by_callback(worker, feature, folder):
    """Train with checkpoints; then resume on the disks of separate machines, which must give the same bits."""
    library = import_module(worker)
    own_disk = Path(folder, f"disk-{os.environ['RANK']}")

    def fit(model, options, **more):
        with library.on_separate_machines():
            library.fit_run(PulledRun(own_disk, options, model, STEPS, schedule=feature.topology, **more))
        return model

    whole = fit(Pulled(feature), feature.options(), saves=True)
    again = fit(Pulled(feature, EPOCH), feature.options(resumed=True), resume=library.checkpoint_in(own_disk))
    if feature.changed:
        return again
    np.testing.assert_array_equal(again.flat(), whole.flat())
    return whole


FRONTS = {
    "topokit train": by_train,
    "GossipMixer": partial(in_own_loop, with_calls),
    "gossip()": partial(in_own_loop, with_hooks),
    "transformers": partial(by_callback, "support.callbacks.hugging_face_workers"),
    "lightning": partial(by_callback, "support.callbacks.lightning_workers"),
    "ElasticMixer": partial(in_own_loop, as_site),
}


class Result(NamedTuple):
    """The averaged model's matrices and running mean, and this rank's warnings and connections."""

    matrices: np.ndarray
    running_mean: float
    warnings: list[str]
    connections: Any


def run_front(front, feature, place):
    """Return a `Result`; `place` is a folder, or two lighthouses."""
    firewall = pretended_firewall(feature.blocked) if feature.blocked else nullcontext()
    with firewall, warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always", RuntimeWarning)
        if feature.blocked and front in ("transformers", "lightning"):  # the others make the group themselves
            init_process_group()
        model = FRONTS[front](feature, place)
    told = [str(each.message) for each in caught if each.category is RuntimeWarning]
    result = Result(model.flat(), model.norm.running_mean.item(), told, connection_ends())
    if dist.is_initialized():
        dist.barrier()
    return result
