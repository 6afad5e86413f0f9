"""Ranks of one machine that are told of a firewall between some pairs, and the connections that they really have."""

import os
import socket
from contextlib import contextmanager, nullcontext, suppress
from unittest import mock

import numpy as np
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.nn.parallel import DistributedDataParallel

from topokit import design
from topokit_trainer.common.ranks import default_group
from topokit_trainer.common.ranks.firewalls import Reachability
from topokit_trainer.common.transport import shared_memory
from topokit_trainer.gossip import GossipMixer, init_process_group

from support.gossip.workers import said
from support.processes.ranks import error_of


@contextmanager
def pretended_firewall(pairs):
    """Replace the probe of connections, and send messages as between hosts. This needs no privileges."""
    size = int(os.environ["WORLD_SIZE"])
    reaches = np.ones((size, size), dtype=bool)
    for one, other in pairs:
        reaches[one, other] = reaches[other, one] = False
    found = Reachability(["127.0.0.1"] * size, reaches)
    with (
        mock.patch.object(default_group, "probe_connections", return_value=found),
        mock.patch.object(shared_memory, "_host", return_value=os.environ["RANK"]),
    ):
        yield


def backend_with_firewall(pairs, variables):
    """Return the backend that GPUs get by default, the mean of the ranks' numbers after a round, and the warnings."""
    os.environ.update(variables)
    with pretended_firewall(pairs) if pairs else nullcontext():
        warnings = said(init_process_group)
    weight = nn.Parameter(torch.full((1,), float(dist.get_rank()), device="cuda"))
    GossipMixer([weight], "tree-packing", broadcast=False).mix()
    dist.barrier()
    return default_group.backends_of(None)["cuda"], round(weight.item(), 5), "".join(warnings)


def connection_ends():
    """Return both addresses of each TCP connection of this process."""
    ends = set()
    for name in os.listdir("/proc/self/fd"):
        with suppress(OSError):
            if os.readlink(f"/proc/self/fd/{name}").startswith("socket"):
                with socket.socket(fileno=os.dup(int(name))) as connection:
                    if connection.family == socket.AF_INET:
                        ends.add((connection.getsockname(), connection.getpeername()))
    return ends


def connected_pairs(ends_of_ranks):
    """Return the pairs of ranks that hold the two ends of a connection."""
    return {
        (one, other)
        for other, theirs in enumerate(ends_of_ranks)
        for one, own in enumerate(ends_of_ranks[:other])
        if any((remote, local) in theirs for local, remote in own)
    }


def collectives():
    rank = dist.get_rank()
    size = dist.get_world_size()
    found = {}
    for name in ("SUM", "AVG", "MIN", "MAX", "PRODUCT"):
        strided = torch.full((2, 2), rank + 1.0)[:, 0]
        dist.all_reduce(strided, getattr(dist.ReduceOp, name), async_op=True).wait()
        found[name] = strided.tolist()
    found["broadcast"] = []
    for source in range(size):
        objects = [f"from {rank}"]
        dist.broadcast_object_list(objects, source)
        found["broadcast"] += objects
    found["objects"] = [None] * size
    dist.all_gather_object(found["objects"], "x" * rank)
    together = torch.empty(size, dtype=torch.bfloat16)
    dist.all_gather_into_tensor(together, torch.tensor([-rank / 2], dtype=torch.bfloat16))
    found["tensor"] = together.tolist()
    dist.barrier()
    found["refused"] = error_of(dist.all_to_all_single, torch.empty(size), torch.zeros(size))
    return found


def model_of(value):
    model = nn.Linear(2, 2, bias=False)
    nn.init.constant_(model.weight, value)
    return model


def mixers():
    rank = dist.get_rank()
    last = dist.get_world_size() - 1
    model = model_of(rank + 1.0)
    model.register_buffer("table", torch.tensor([7 if rank < last else 8]))  # only the farthest rank needs it
    mixer = GossipMixer(model, design("path", last + 1))
    found = {"start": (model.weight[0, 0].item(), model.table.item())}
    nn.init.constant_(model.weight, rank)
    model.table.fill_(rank)
    found["distance"] = mixer.consensus_distance()
    mixer.mix()
    found["mixed"] = model.weight[0, 0].item()
    found["average"] = {name: value.flatten()[0].item() for name, value in mixer.average_state_dict().items()}
    for name, options in {"tree-packing": {}, "ring": {"outer": "diloco", "every": 1, "compressor": "bf16"}}.items():
        model = model_of(0.0)
        mixer = GossipMixer(model, name, **options)
        model.weight.data += rank
        mixer.mix()
        found[name] = model.weight[0, 0].item()
    found["refused"] = [
        error_of(GossipMixer, model_of(0.0), name) for name in ("ring", design("tree-packing", last + 1))
    ]
    return found


def on_a_path():
    """Use the process group and mixers where only consecutive ranks can connect."""
    size = int(os.environ["WORLD_SIZE"])
    with pretended_firewall([(one, other) for other in range(size) for one in range(other - 1)]):
        init_process_group()
        found = {"collectives": collectives(), "mixers": mixers(), "again": error_of(init_process_group)}
    found["ends"] = connection_ends()
    if dist.get_rank() == 1:
        dist.irecv(torch.zeros(100_000), 0)  # dropped, as by an exception; it must not keep the group from closing
    dist.barrier()
    found["kept receives"] = len(dist.group.WORLD._receives)
    if dist.get_rank() == 0:
        dist.send(torch.zeros(100_000), 1)
    dist.barrier()
    dist.destroy_process_group()
    return found


def under_both_trainers(folder):
    """Use what makes each library communicate by itself; return the losses that they have validated."""
    from lightning.pytorch import LightningModule, Trainer
    from lightning.pytorch.plugins.environments import TorchElasticEnvironment
    from transformers import Trainer as HuggingFaceTrainer
    from transformers import TrainingArguments

    from topokit_trainer.callbacks import hugging_face, lightning

    class Line(LightningModule):
        def __init__(self):
            super().__init__()
            self.weight = nn.Parameter(torch.zeros(()))

        def prepare_data(self):
            pass

        def forward(self, labels):
            return {"loss": (self.weight - labels).square().mean(), "logits": labels}

        def training_step(self, batch):
            return self(**batch)["loss"]

        def validation_step(self, batch):
            self.log("loss", self(**batch)["loss"], sync_dist=True)

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), lr=0.25)

    init_process_group("gloo")
    examples = [{"labels": float(number)} for number in range(dist.get_world_size())]
    loader = torch.utils.data.DataLoader(examples)
    quiet = {"logger": False, "enable_progress_bar": False, "enable_model_summary": False}
    trainer = Trainer(
        accelerator="cpu",
        devices=1,
        num_nodes=dist.get_world_size(),
        strategy="ddp",
        plugins=TorchElasticEnvironment(),
        max_epochs=1,
        default_root_dir=folder,
        callbacks=lightning.GossipCallback("tree-packing"),
        **quiet,
    )
    trainer.fit(Line(), loader, loader)

    model = Line()
    steps = {"max_steps": 1, "per_device_train_batch_size": 1, "per_device_eval_batch_size": 1, "max_grad_norm": 0}
    arguments = TrainingArguments(str(folder), use_cpu=True, report_to=[], disable_tqdm=True, **steps)
    other = HuggingFaceTrainer(
        model, arguments, train_dataset=examples, optimizers=(model.configure_optimizers(), None)
    )
    other.add_callback(hugging_face.GossipCallback(other, "tree-packing"))
    other.train()
    losses = trainer.callback_metrics["loss"].item(), other.evaluate(examples)["eval_loss"]
    dist.barrier()
    return losses


def exact_means():
    """Return the weights after one step to the rank's number and a pipelined mean, for each compressor."""
    found = []
    for compressor in (None, "int:8"):
        weights = nn.Parameter(torch.zeros(4_000_000))
        mixer = GossipMixer([weights], "tree-packing", compressor=compressor)
        weights.data += dist.get_rank()
        mixer.mix()
        found += [weights.min().item(), weights.max().item()]
    dist.barrier()
    return found


def in_sites():
    """Take a step with DistributedDataParallel in sites of two ranks, and a round between the sites."""
    init_process_group("gloo")
    mesh = init_device_mesh("cpu", (dist.get_world_size() // 2, 2), mesh_dim_names=("gossip", "site"))
    model = model_of(0.0)
    wrapper = DistributedDataParallel(model, process_group=mesh["site"].get_group())
    mixer = GossipMixer(wrapper, "tree-packing", mesh=mesh["gossip"])
    wrapper(torch.full((1, 2), float(dist.get_rank()))).sum().backward()
    torch.optim.SGD(model.parameters(), lr=1.0).step()
    mixer.mix()
    dist.barrier()
    return model.weight.tolist()
