"""Ranks whose evaluations are slow, hang or fail, and ranks that count their waits."""

import os
import signal
import time
from unittest import mock

import torch.distributed as dist
from torch import nn

from topokit import design
from topokit_trainer import Trainer, train
from topokit_trainer.runner.ranks.process_group import open_world
from topokit_trainer.runner.record.evaluation import Evaluator

from support.cases.problems import CLASSES, FEATURES, batch_norm, blobs, linear, settings
from support.devices.emulated_cuda import counted
from support.runner.breaking import KilledError

TIMEOUT = 4.0
DELAYS = {
    "none": lambda: None,
    "slow": lambda: time.sleep(TIMEOUT / 16),  # rank 0 has at least 22 forward passes
    "hung": lambda: time.sleep(600),
    "dead": lambda: os.kill(os.getpid(), signal.SIGKILL),
}


def train_with_delay(delay, changes):
    """Train 3 nodes, and delay each forward pass of rank 0 in the last evaluation. Return that evaluation."""
    config = settings(steps=1, timeout=TIMEOUT, **changes)
    with open_world(config) as world:
        trainer = Trainer(design("ring", 3), config, world, model=linear, data=blobs())
        trainer.evaluator.batch_size = 1 if config.split_eval else 3

        def add_delays(step):
            for model in trainer.evaluator.nodes:
                model.register_forward_pre_hook(lambda *_: DELAYS[delay]())

        trainer.on_step = add_delays
        return trainer.run().final


def average_batch_norms(layers):
    """Return the collectives of one average, and its buffers. Buffer b of node k has the value b + 3 k."""

    def model():
        return nn.Sequential(*(nn.BatchNorm1d(FEATURES) for _ in range(layers)), nn.Linear(FEATURES, CLASSES))

    with open_world(settings()) as world:
        trainer = Trainer(design("ring", 3), settings(), world, model=model, data=blobs())
        for node, module in zip(trainer.nodes.keys, trainer.evaluator.nodes, strict=True):
            for number, buffer in enumerate(module.buffers()):
                buffer.fill_(number + 3 * node)
        with (
            mock.patch.object(dist, "all_reduce", wraps=dist.all_reduce) as sums,
            mock.patch.object(dist, "all_gather", wraps=dist.all_gather) as gathers,
        ):
            trainer.evaluator.load_average(trainer.nodes.uniform)
        return sums.call_count + gathers.call_count, [x.max().item() for x in trainer.evaluator.average.buffers()]


def synchronizations_of_teleportation():
    """Return the host's waits for the GPU in some steps after the first."""
    config = settings(device="cuda", backend="nccl", dtype="float32", optimizer="adam")
    with open_world(config) as world:
        trainer = Trainer(design("teleportation", 6, active=[2], seed=1), config, world, model=batch_norm, data=blobs())
        for step in range(4):
            trainer.algorithm.step(trainer.nodes, step)
        with counted() as counts:
            for step in range(4, 12):
                trainer.algorithm.step(trainer.nodes, step)
        world.barrier()
        return dict(counts.synchronizations)


def train_asynchronously(out, fails):
    """Train on a real clock. Return the last evaluation, or None if it `fails`."""
    sizes_at = Evaluator.sample_sizes_at

    def failing(evaluator, step, config, nodes, **options):
        if fails and step == config.steps:
            raise KilledError
        return sizes_at(evaluator, step, config, nodes, **options)

    with mock.patch.object(Evaluator, "sample_sizes_at", failing):
        try:
            return train(design("pairwise", 2), settings(steps=20, out=out), model=linear, data=blobs()).final
        except KilledError:
            return None
