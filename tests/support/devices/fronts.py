"""Short runs of both mixers on a given device. Each returns how far it has moved the averaged weights."""

import io
import os
import warnings
from functools import cache
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.fsdp import fully_shard
from torch.nn.parallel import DistributedDataParallel
from torch.utils._pytree import tree_leaves
from torch.utils.data import DataLoader

from topokit_trainer.callbacks.fixed_ranks import FixedRanks
from topokit_trainer.common.parameters.state_dicts import full_state_dict
from topokit_trainer.elastic import ElasticMixer
from topokit_trainer.gossip import GossipMixer, gossip, init_process_group

from support.devices.gpus import use_device_of_rank
from support.gossip.workers import mesh_of
from support.mixer.split import CLOCK

STEPS = 9


class Case(NamedTuple):
    """A function of this module, the mixer's options, and the model's dtype and wrapper inside sites of two ranks."""

    front: Any
    options: dict[str, Any]
    dtype: torch.dtype = torch.float32
    wrapper: str = ""


class Training:
    """A model with buffers and a frozen parameter, its optimizer, and the batches of this process."""

    def __init__(self, device: str, dtype: torch.dtype) -> None:
        self.number = int(os.environ["LOCAL_RANK"])
        torch.manual_seed(self.number == 2)  # only one rank needs the initial weights of rank 0
        self.model = nn.Sequential(nn.Linear(8, 16), nn.BatchNorm1d(16), nn.Tanh(), nn.Linear(16, 4))
        self.model[0].bias.requires_grad_(False).fill_(0.1)
        self.model.to(device, dtype)
        self.forward = self.model
        self.batches = torch.randn(STEPS, 6, 8, generator=torch.Generator().manual_seed(self.number)).to(device, dtype)

    def wrap(self, wrapper: str, mesh: Any) -> None:
        if wrapper == "FSDP2":
            fully_shard(self.model, mesh=mesh)
        else:
            self.forward = DistributedDataParallel(self.model, process_group=mesh.get_group())

    def start(self) -> None:
        self.optimizer = torch.optim.SGD(self.model.parameters(), lr=0.1, momentum=0.5)

    def step(self, batch: torch.Tensor) -> None:
        self.optimizer.zero_grad()
        self.forward(batch).square().mean().backward()
        self.optimizer.step()

    def weights(self) -> torch.Tensor:
        return full_state_dict(self.model)["0.weight"].to("cpu", torch.float32, copy=True)

    def averaged(self, mixer: Any) -> torch.Tensor:
        with mixer.averaged():
            return self.weights()


def through_a_file(checkpoint: Any) -> Any:
    file = io.BytesIO()
    torch.save(checkpoint, file)
    file.seek(0)
    return torch.load(file)


def on_the_cpu(checkpoint: Any) -> Any:
    tensors = [leaf for leaf in tree_leaves(checkpoint) if isinstance(leaf, torch.Tensor)]
    assert all(tensor.is_cpu for tensor in tensors), "a checkpoint takes memory on the GPU"
    return checkpoint


# Fixed ranks


def by_calls(training, schedule="complete", **options):
    mixer = GossipMixer(training.forward, schedule, **options)
    for step, batch in enumerate(training.batches):
        training.step(batch)
        mixer.mix(measure=step == 5)
        if step == 5:
            mixer.load_state_dict(on_the_cpu(mixer.state_dict()))
    return training.averaged(mixer)


def with_a_failure(training, schedule="complete", **options):
    """Rank 1 gets NaN, and rank 0 has fewer batches."""
    mixer = GossipMixer(training.forward, schedule, **options)
    with mixer.join():
        for step, batch in enumerate(training.batches[: None if training.number else -2]):
            training.step(batch)
            if (step, training.number) == (3, 1):
                training.model[0].weight.data.fill_(torch.nan)
            mixer.mix()
    return training.averaged(mixer)


def by_hooks(training, schedule="complete", **options):
    with gossip(training.model, training.optimizer, schedule, **options) as mixer:
        for batch in training.batches:
            training.step(batch)
    return training.averaged(mixer)


def with_a_split_batch(training, schedule="tree-packing", **options):
    mixer = GossipMixer(training.model, schedule, split_batch=True, **options)
    samples = torch.randn(200, 8, generator=torch.Generator().manual_seed(0))
    with CLOCK.installed():
        for batch in mixer.loader(DataLoader(samples, batch_size=32), steps=STEPS):
            training.step(batch.to(training.batches))
            CLOCK.advance(len(batch) * (1 + training.number % 2))
            mixer.mix()
    return training.averaged(mixer)


def as_callbacks(training, **options):
    """Do what both callbacks do with their mixer, and resume in the middle."""
    driver = FixedRanks(training.model, "complete", options, lambda: {"optimizer": training.optimizer})
    for step, batch in enumerate(training.batches):
        training.step(batch)
        driver.end_step()
        if step == 5:
            driver.measure()
            driver.show_average()
            state = driver.checkpoint()
            driver = FixedRanks(training.model, "complete", options, lambda: {"optimizer": training.optimizer})
            driver.resume(step + 1, state)
    driver.finish()
    return training.weights()


def changing_devices(training, schedule="complete", **options):
    """Resume from a checkpoint on the CPU, and from a second one on the first device again."""
    device = training.batches.device.type
    saved = None
    for place, steps in ((device, range(3)), ("cpu", range(3, 5)), (device, range(5, STEPS))):
        training = Training(place, training.batches.dtype)
        training.start()
        mixer = GossipMixer(training.model, schedule, **options)
        parts = {"model": training.model, "optimizer": training.optimizer, "mixer": mixer}
        for name in parts if saved else ():
            parts[name].load_state_dict(saved[name])
        for step in steps:
            training.step(training.batches[step])
            mixer.mix()
        saved = through_a_file({name: part.state_dict() for name, part in parts.items()})
    return training.averaged(mixer)


@cache
def join(backend: str) -> None:
    if backend == "cpu:gloo,cuda:nccl":  # as a script does it, and without `device_id=`
        use_device_of_rank()
        dist.init_process_group(backend)
    else:
        init_process_group(backend)


def on_fixed_ranks(case: Case, device: str, backend: str):
    join(backend)
    start = _initial_weights(case)
    training = Training(device, case.dtype)
    options = dict(case.options)
    if case.wrapper:
        mesh = mesh_of(device, (dist.get_world_size() // 2, 2), mesh_dim_names=("gossip", "site"))
        training.wrap(case.wrapper, mesh["site"])
        options["mesh"] = mesh["gossip"]
    training.start()
    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", "the parameters of .* are not finite")
        weights = case.front(training, **options)
    assert {parameter.device.type for parameter in training.model.parameters()} == {device}
    return (weights - start).numpy()


def _initial_weights(case: Case) -> torch.Tensor:
    torch.manual_seed(0)
    return nn.Linear(8, 16).weight.detach().to(case.dtype).float()


# Sites


def as_a_site(training, schedule="ring", **options):
    with ElasticMixer(training.forward, schedule, state=[training.optimizer], timeout=100, **options) as mixer:
        while mixer.step < STEPS - 1:
            training.step(training.batches[mixer.step])
            mixer.mix()
        saved = on_the_cpu(mixer.state_dict())
        weights = training.averaged(mixer)
    mixer.load_state_dict(saved)
    return weights


def on_sites(case: Case, device: str, lighthouse: str):
    """Be one of two sites, or one of its two ranks if the case has a wrapper."""
    number = int(os.environ["LOCAL_RANK"])
    size = 2 if case.wrapper else 1
    site, rank = divmod(number, size)
    os.environ.update(RANK=str(rank), WORLD_SIZE=str(size))
    if device == "cuda":
        torch.cuda.set_device(number % torch.cuda.device_count())
    start = _initial_weights(case)
    training = Training(device, case.dtype)
    if case.wrapper:
        store = dist.PrefixStore(f"site {site}", dist.TCPStore("127.0.0.1", int(os.environ["MASTER_PORT"])))
        dist.init_process_group("nccl" if device == "cuda" else "gloo", store=store, rank=rank, world_size=size)
        training.wrap(case.wrapper, mesh_of(device, (size,)))
    training.start()
    weights = case.front(training, site="ab"[site], lighthouse=lighthouse, **case.options)
    return (weights - start).numpy()
