"""The runs of `fronts`, and others, in a script that has made the GPU its default device."""

from contextlib import contextmanager, nullcontext
from functools import partial

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader

from topokit_trainer import train
from topokit_trainer.ddp import register_hook
from topokit_trainer.gossip import GossipMixer

from support.cases.problems import blobs, linear, settings
from support.devices import fronts
from support.mixer.split import CLOCK

SAMPLES = torch.randn(200, 8, generator=torch.Generator().manual_seed(0))


@contextmanager
def gpu_by_default():
    """Set the default device, and check that the block leaves it as it is."""
    torch.set_default_device("cuda")
    try:
        yield
        assert torch.empty(0).is_cuda
    finally:
        torch.set_default_device(None)
    assert torch.empty(0).is_cpu


def by_default(front, training, **options):
    with gpu_by_default():
        return front(training, **options)


def with_default_device(case):
    """Return a case whose model and batches are the same, and whose mixer sees the default device."""
    return case._replace(front=partial(by_default, case.front))


def with_the_hook(training, **options):
    model = DistributedDataParallel(training.model)
    register_hook(model, **options)
    training.forward = model
    for batch in training.batches:
        training.step(batch)
    return training.weights()


def with_a_loader(training, generator_device=None, **options):
    mixer = GossipMixer(training.model, "tree-packing", **options)
    generator = generator_device and torch.Generator(generator_device).manual_seed(0)
    loader = DataLoader(SAMPLES, batch_size=32, shuffle=True, generator=generator)
    with CLOCK.installed():
        for batch in mixer.loader(loader, steps=fronts.STEPS):
            training.step(batch.to(training.batches))
            CLOCK.advance(len(batch))
            mixer.mix()
    return training.averaged(mixer)


def saving_the_average(training, path):
    mixer = GossipMixer(training.model, "ring")
    for batch in training.batches:
        training.step(batch)
        mixer.mix()
    mixer.save_average(path)
    dist.barrier()
    saved = torch.load(path, map_location="cpu")["0.weight"]
    dist.barrier()
    return saved


def losses_without_and_with(**changes):
    """Train on the ranks of this world."""
    run = partial(train, "ring", settings(device="cuda", steps=4, **changes), nodes=4, model=linear, data=blobs())
    losses = []
    for default in (nullcontext, gpu_by_default):
        with default():
            losses.append(run().final["loss"])
    return losses


class UsesDefaultDevice(nn.Linear):
    """Runs on a GPU only if that is the default device."""

    def __init__(self):
        super().__init__(5, 3)
        self.scale = torch.ones(5)

    def forward(self, x):
        return super().forward(x * self.scale + torch.zeros(5))
