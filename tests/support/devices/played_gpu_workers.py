"""Each front on the CPU and on a played GPU."""

import os
import warnings
from contextlib import nullcontext
from unittest import mock

import torch
import torch.distributed as dist
from torch import nn

from topokit import design
from topokit_trainer import TrainConfig, train
from topokit_trainer.callbacks.fixed_ranks import FixedRanks
from topokit_trainer.elastic import ElasticMixer
from topokit_trainer.gossip import GossipMixer, gossip

from support.devices.played_gpu import on_gpu, played_gpu, tensors_in, to_gpu
from support.gossip.workers import rank

STEPS = 9


def model_and_step(gpu, dtype):
    """Return a model with buffers and a frozen parameter, its optimizer, and a function that takes a step."""
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(8, 16), nn.BatchNorm1d(16), nn.Tanh(), nn.Linear(16, 4)).to(dtype)
    model[0].bias.requires_grad_(False)
    batches = torch.randn(STEPS, 6, 8, generator=torch.Generator().manual_seed(rank())).to(dtype)
    if gpu:
        to_gpu(model)
        batches = batches.to("cuda")
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.5)

    def step(number):
        optimizer.zero_grad()
        model(batches[number]).square().mean().backward()
        optimizer.step()

    return model, optimizer, step


def on_the_cpu(checkpoint):
    assert not any(map(on_gpu, tensors_in(checkpoint))), "a checkpoint takes memory on the GPU"
    return checkpoint


def by_calls(model, optimizer, step, options):
    mixer = GossipMixer(model, options.pop("schedule", "complete"), **options)
    for number in range(STEPS):
        step(number)
        if number == 3 and rank():
            model[0].weight.data.fill_(torch.nan)
        if mixer.mix(measure=number == 5).replaced:
            optimizer.state.clear()
        if number == 5:
            mixer.load_state_dict(on_the_cpu(mixer.state_dict()))
    return mixer.average_state_dict()["0.weight"]


def by_hooks(model, optimizer, step, options):
    with gossip(model, optimizer, "complete", **options) as mixer:
        for number in range(STEPS):
            step(number)
    return mixer.average_state_dict()["0.weight"]


def as_callbacks(model, optimizer, step, options):
    """Do what both callbacks do with their mixer; the libraries themselves would ask CUDA for a device."""
    driver = FixedRanks(model, "complete", options, lambda: {"optimizer": optimizer})
    for number in range(STEPS):
        step(number)
        driver.end_step()
        if number == 5:
            driver.measure()
            driver.show_average()
            state = driver.checkpoint()
            driver = FixedRanks(model, "complete", options, lambda: {"optimizer": optimizer})
            driver.resume(number + 1, state)
    driver.finish()
    return model[0].weight.detach().cpu()


def as_a_site(model, optimizer, step, options):
    """Site b begins as a joiner."""
    options |= {"site": "ab"[rank()], "lighthouse": options.pop("lighthouses").pop(), "timeout": 100}
    with mock.patch.dict(os.environ, WORLD_SIZE="1"):
        mixer = ElasticMixer(model, "ring", state=[optimizer], **options)
    with mixer:
        while mixer.step < STEPS - 1:
            step(mixer.step)
            mixer.mix()
        saved = on_the_cpu(mixer.state_dict())
        with mixer.averaged():
            mean = model[0].weight.detach().to("cpu", copy=True)
    mixer.load_state_dict(saved)
    return mean


def compare(front, options, dtype, backends=("gloo", "nccl")):
    """Return the weights after a run on the CPU, and after the same on a played GPU with each backend."""
    if front is not as_a_site and not dist.is_initialized():
        dist.init_process_group("gloo")
    found = []
    for backend in (None, *backends):
        with played_gpu(backend == "nccl") if backend else nullcontext(), warnings.catch_warnings():
            warnings.filterwarnings("ignore", "the parameters of .* are not finite")
            model, optimizer, step = model_and_step(backend is not None, dtype)
            weights = front(model, optimizer, step, dict(options))
            assert all(on_gpu(parameter) == (backend is not None) for parameter in model.parameters())
            found.append(weights.float().numpy())
    return found


def trained(topology, **options):
    """Return the losses of `topokit train` on the CPU and on a played GPU."""
    settings = {"steps": 8, "gradients": "loop", "model": "mlp", "batch_size": 8, **options}
    losses = [train(design(topology, 4), TrainConfig(device="cpu", **settings)).final["loss"]]
    with played_gpu(), mock.patch.object(torch.cuda, "is_available", return_value=True):
        losses.append(train(design(topology, 4), TrainConfig(device="cuda", **settings)).final["loss"])
    return losses
