"""Exact means on a user's graph."""

import os
from contextlib import nullcontext

import networkx as nx
import torch
import torch.distributed as dist
from torch import nn
from torch.utils.data import TensorDataset

from topokit_trainer import Data, train
from topokit_trainer.common.torch_private import default_store
from topokit_trainer.gossip import GossipMixer, OuterStep, init_process_group

from support.processes.ranks import KILL

PATH = nx.path_graph(4)


def loss_of(graph, options):
    """Return the last loss of a short run, in which nothing depends on the rounding of float32."""
    if "RANK" in os.environ and not dist.is_initialized():
        init_process_group("gloo", timeout=60)
    inputs = torch.randn(400, 20, dtype=torch.float64, generator=torch.Generator().manual_seed(0))
    samples = TensorDataset(inputs, inputs[:, :5].argmax(1))
    task = {"data": Data(samples, samples), "model": linear, "dtype": "float64", "gradients": "loop", "steps": 12}
    return train(graph, **task | options).final["loss"]


def linear():
    return nn.Linear(20, 5)


def averaging(device="cpu", size=16, **options):
    """Return a weight that is this rank's number plus 101, and a mixer whose next step begins an exchange."""
    weight = nn.Parameter(torch.full((size,), 100.0, device=device))  # ranks would confer about a large update
    mixer = GossipMixer([weight], PATH, outer=OuterStep("average", overlap=2), every=3, **options)
    for _ in range(2):
        mixer.mix()
        weight.data += (mixer.rank + 1) / 2
    return weight, mixer


def overlapped(inference):
    """The last rank begins only after the others' local steps, and ends before they call their mixers again."""
    weight, mixer = averaging()
    store = dist.PrefixStore(f"overlapped {inference}", default_store())
    with torch.inference_mode() if inference else nullcontext():
        if mixer.rank == 3:
            store.wait(["0", "1", "2"])
        mixer.mix()
        mixer.mix()
        if mixer.rank < 3:
            store.set(str(mixer.rank), "")
            store.wait(["ended"])
        mixer.mix()
        store.set("ended", "")
    return weight.mean().item()


def compressed():
    averaging(compressor="int:8")


def on_gpus():
    from support.devices.gpus import use_device_of_rank  # old releases run this file too, and cannot import that

    use_device_of_rank()
    weight, mixer = averaging("cuda")
    for _ in range(3):
        mixer.mix()
    return weight.mean().item()


def lose_the_root():
    """Rank 0 dies before an exchange of several blocks."""
    _, mixer = averaging(size=3_000_000)
    dist.barrier()
    if mixer.rank == 0:
        os.kill(os.getpid(), KILL)
    for _ in range(3):
        mixer.mix()
