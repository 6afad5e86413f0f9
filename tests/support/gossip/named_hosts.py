"""Ranks of one machine that pretend to be hosts, which are named like the nodes of a path."""

import os
import sys
from contextlib import contextmanager
from functools import cache
from unittest import mock

import networkx as nx
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader

from topokit import as_schedule, design, with_failures
from topokit.kinds.trees import Trees
from topokit.schedule import Schedule
from topokit_trainer import TrainConfig, train
from topokit_trainer.common.averaging.tree_routes import shallowest_trees
from topokit_trainer.common.logger import logger
from topokit_trainer.ddp import register_hook
from topokit_trainer.gossip import GossipMixer, gossip, init_process_group
from topokit_trainer.mixer.state_keys import unpacked
from topokit_trainer.runner.loops.asynchronous.worker import AsyncWorker
from topokit_trainer.runner.ranks.process_group import open_world
from topokit_trainer.runner.setup.assembly import Overrides

from support.devices.gpus import use_device_of_rank
from support.processes.ranks import KILL, caught, error_of
from support.processes.socket_bytes import bytes_between_ranks, without_shared_memory

NODES = ["oslo", "bonn", "rome", "lima"]
HOSTS = ["rome", "oslo", "lima", "bonn"]  # no two consecutive ranks have a link, and no rank keeps its number
GRAPH = nx.path_graph(NODES)
LINKS = set(map(frozenset, GRAPH.edges))
WIDTH = 300
MANY = 50_000  # bytes; more than the ranks' small talk, and less than a compressed model
TASK = {"steps": 6, "batch_size": 8, "gradients": "loop", "dtype": "float64", "partition": "dirichlet"}
METHODS = {
    "plain": ("path", {}),
    "failures": ("failures", {}),
    "overlap": ("path", {"overlap": True, "message_dtype": "int8"}),
    "momentum": ("path", {"momentum_mixing": "mixed"}),
    "drift": ("path", {"correct_drift": True}),
    "squarm": ("path", {"compressor": "qsgd:16", "trigger": "constant:0.001", "consensus_step": 0.5}),
    "outer gossip": ("path", {"outer": "gossip-diloco", "every": 2}),
    "diloco": ("path", {"outer": "diloco", "every": 2}),
    "compressed diloco": ("path", {"outer": "diloco", "every": 2, "compressor": "int:8"}),
    "trees": ("trees", {}),
}


@cache
def schedule_of(kind):
    if kind == "trees":
        trees = Trees(shallowest_trees(4, lambda one, other: abs(one - other) == 1))
        return Schedule.of(trees, provenance={"topology": "trees", "labels": NODES})
    if kind == "pairwise":
        return design("pairwise", 4, graph=GRAPH)
    return with_failures(GRAPH, link_failures=0.3) if kind == "failures" else as_schedule(GRAPH)


def rank():
    return int(os.environ["RANK"])


@contextmanager
def on(hosts, many=MANY):
    """Be one of the `hosts`. Yield a set, which gets the pairs of hosts that have exchanged a model."""
    if not dist.is_initialized():
        init_process_group("gloo")
    before = bytes_between_ranks()
    pairs = set()
    with mock.patch("socket.gethostname", return_value=hosts[rank()]), without_shared_memory():
        yield pairs
    dist.barrier()
    traffic = bytes_between_ranks() - before
    pairs.update(frozenset((hosts[one], hosts[other])) for (one, other), size in traffic.items() if size > many)


def model_of(seed):
    torch.manual_seed(seed)
    return nn.Linear(WIDTH, WIDTH, bias=False)


def batch_of(node):
    return torch.randn(4, WIDTH, generator=torch.Generator().manual_seed(NODES.index(node)))


def one_round(folder):
    """Return the first model, the value after a round that begins with the node's number, and the saved mean."""
    with on(HOSTS) as pairs:
        model = model_of(rank())
        model.register_buffer("table", torch.full((WIDTH, WIDTH), rank()))
        mixer = GossipMixer(model, schedule_of("path"))
        found = {"place": (mixer.node, mixer.rank), "start": torch.equal(model.weight, model_of(0).weight)}
        nn.init.constant_(model.weight, NODES.index(mixer.node))
        model.table.fill_(rank())
        mixer.mix()
        found |= {"mixed": model.weight[0, 0].item(), "distance": mixer.consensus_distance()}
        mixer.save_average(folder / "mean.pt")
    return found | {"pairs": pairs}


def trained(method, hosts):
    """Train on the node's own data. Return a corner of its model and of the average, and the pairs."""
    kind, options = METHODS[method]
    with on(hosts) as pairs:
        model = model_of(rank())
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.5)
        with gossip(model, optimizer, schedule_of(kind), **options) as mixer:
            for _ in range(5):
                optimizer.zero_grad()
                model(batch_of(mixer.node)).square().mean().backward()
                optimizer.step()
        mean = mixer.average_state_dict()["weight"]
    return mixer.node, (model.weight[0].tolist(), mean[0].tolist()), pairs


def asynchronous():
    with on(HOSTS) as pairs:
        model = model_of(0)
        mixer = GossipMixer(model, schedule_of("pairwise"), acid=True)
        model.weight.data += NODES.index(mixer.node)
        for _ in range(10):
            mixer.mix()
        mean = mixer.average_state_dict()["weight"] - model_of(0).weight
    neighbours = {HOSTS[peer] for peer in mixer._group._gossip.rates}
    return mixer.node, neighbours, mean.mean().item(), pairs


def teleported(nodes):
    """Return this rank's node, the steps in which it is active, and the average."""
    model = model_of(0)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.5)
    mixer = GossipMixer(model, "teleportation:active=2", optimizer=optimizer, node=nodes[rank()])
    active = []
    for _ in range(5):
        active.append(mixer.active)
        optimizer.zero_grad()
        model(batch_of(NODES[mixer.node])).square().mean().backward()
        optimizer.step()
        mixer.mix()
    return mixer.node, (active, mixer.average_state_dict()["weight"][0].tolist())


def split_batch():
    """Return the error against one machine's steps, this rank's part of a batch by two counts, and the pairs."""
    data = torch.cat([batch_of(node) for node in NODES] * 2)
    models = [model_of(0), model_of(0)]
    optimizers = [torch.optim.SGD(model.parameters(), lr=0.1) for model in models]
    with on(HOSTS, many=WIDTH**2 * 2) as pairs:  # the ranks also gather the states of their random generators
        mixer = GossipMixer(models[0], schedule_of("trees"), split_batch=True)
        for x in mixer.loader(DataLoader(data, batch_size=32), steps=3):
            parts = len(x) / 32, mixer.shares[mixer.rank]
            for model, optimizer, batch in zip(models, optimizers, (x, data), strict=True):
                optimizer.zero_grad()
                model(batch).square().mean().backward()
                optimizer.step()
            mixer.mix()
    return (models[0].weight - models[1].weight).abs().max().item(), parts, pairs


def hooked():
    """Return the hook's mean of the ranks' numbers, its answer to a state of ranks in order, and the pairs."""
    wrapper = DistributedDataParallel(model_of(0))
    with on(HOSTS) as pairs:
        hook = register_hook(wrapper, schedule_of("trees"), compressor="bf16")
        wrapper(torch.full((1, WIDTH), float(rank()))).sum().backward()
        hook.load_state_dict(hook.state_dict())
        refusal = error_of(hook.load_state_dict, hook.state_dict() | {"rank": rank()})
    return wrapper.module.weight.grad.mean().item(), refusal, pairs


def refused(nodes):
    with mock.patch.dict(os.environ, TOPOKIT_NODE=nodes[rank()]):
        return error_of(GossipMixer, nn.Linear(2, 2), schedule_of("path")), error_of(train, schedule_of("path"))


def logged():
    with on("abcd"), mock.patch.object(logger, "info") as info:
        node = GossipMixer(nn.Linear(2, 2), schedule_of("path")).node
    return node, [call.args[0] for call in info.call_args_list]


def resumed():
    """Save with some names of the hosts, and load with others. Return the errors."""

    def mixer_on(hosts, **options):
        with on(hosts):
            return GossipMixer(nn.Linear(2, 2), schedule_of("path"), **options)

    states = [None] * 4
    dist.all_gather_object(states, mixer_on(HOSTS).state_dict())
    released = unpacked(mixer_on(NODES).state_dict()) | {"version": 2}
    del released["process"]
    return {
        "same": error_of(mixer_on(HOSTS).load_state_dict, states[rank()]),
        "by node": error_of(mixer_on(NODES).load_state_dict, states[HOSTS.index(NODES[rank()])]),
        "by rank": error_of(mixer_on(NODES).load_state_dict, states[rank()]),
        "as before": error_of(mixer_on(NODES, node=HOSTS[rank()]).load_state_dict, states[rank()]),
        "released": error_of(mixer_on(HOSTS).load_state_dict, released),
        "released in order": error_of(mixer_on(HOSTS, node="by-rank").load_state_dict, released),
    }


def in_a_mesh(sharded, nodes=None):
    """Take a round between two hosts of two ranks. Return the node and its value."""
    schedule = Schedule.cyclic([[[0.75, 0.25], [0.25, 0.75]]], provenance={"labels": ["a", "b"]})
    with on("bbaa"):
        mesh = init_device_mesh("cpu", (2, 2), mesh_dim_names=("gossip", "shard"))
        model = nn.Linear(4, 4, bias=False)
        if sharded:
            fully_shard(model, mesh=mesh["shard"])
        else:
            model = DistributedDataParallel(model, process_group=mesh["shard"].get_group())
        mixer = GossipMixer(model, schedule, mesh=mesh["gossip"], node=nodes and nodes[rank()])
        (weight,) = model.parameters()
        nn.init.constant_(weight, "ab".index(mixer.node))
        mixer.mix()
    return mixer.node, (weight.to_local() if sharded else weight).mean().item()


def run(hosts, options):
    """Return the last metrics of `train`, the steps that this rank has reported, and the pairs."""
    steps = []
    # The ranks of a stored run gather 50 kB about it. The models of these runs take at least 180 kB.
    with on(hosts, many=2 * MANY) as pairs:
        result = train(schedule_of("path"), **TASK | options, on_step=steps.append)
    return result.final, steps, pairs


def lose_a_host(out):
    """Train on a ring, whose rank 2 dies. Return the steps that this rank has reported, and the last metrics."""

    def evaluate(_):
        evaluations.append(None)
        if rank() == 2 and len(evaluations) == 2:
            os.kill(os.getpid(), KILL)
        return {}

    evaluations, steps = [], []
    options = TASK | {"eval_every": 2, "on_failure": "reweight", "out": out, "evaluate": evaluate}
    with mock.patch("socket.gethostname", return_value=HOSTS[rank()]):
        return steps, train(nx.cycle_graph(NODES), **options, on_step=steps.append).final


def on_a_real_clock(out):
    """Return the node and the neighbours of this rank in an asynchronous run."""
    config = TrainConfig(steps=5, batch_size=8, out=out)
    with mock.patch("socket.gethostname", return_value=HOSTS[rank()]), open_world(config, grouped=False) as world:
        worker = AsyncWorker(schedule_of("pairwise"), config, world, Overrides(), None)
        worker.run()
    return NODES[worker.rank], {NODES[node] for node in worker.neighbours}


def on_gpus():
    """Return the first value of the model, the value after a round, and the mean, with NCCL."""
    use_device_of_rank()
    weight = nn.Parameter(torch.full((8,), rank() + 1.0, device="cuda"))
    mixer = GossipMixer([weight], schedule_of("path"), node=HOSTS[rank()])
    first = weight[0].item()
    nn.init.constant_(weight, NODES.index(mixer.node))
    mixer.mix()
    with mixer.averaged():
        mean = weight[0].item()
    dist.barrier()
    return mixer._group.world.backend, first, weight[0].item(), mean


def under_both_trainers(folder):
    """For each library, return this rank's node, the pairs, and the errors of resuming with and without new names."""
    from lightning.pytorch import LightningModule, Trainer
    from lightning.pytorch.plugins.environments import TorchElasticEnvironment
    from transformers import Trainer as HuggingFaceTrainer
    from transformers import TrainingArguments

    from topokit_trainer.callbacks import hugging_face, lightning

    class Square(LightningModule):
        def __init__(self):
            super().__init__()
            self.layer = model_of(rank())

        def forward(self, x):
            return {"loss": self.layer(x).square().mean()}

        def training_step(self, batch):
            return self(**batch)["loss"]

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), lr=0.1)

    examples = [{"x": x} for node in NODES for x in batch_of(node)]

    def fit(resumes=False):
        callback = lightning.GossipCallback(schedule_of("path"))
        quiet = {"logger": False, "enable_progress_bar": False, "enable_model_summary": False}
        place = {"accelerator": "cpu", "devices": 4, "strategy": "ddp", "plugins": TorchElasticEnvironment()}
        trainer = Trainer(max_epochs=1 + resumes, callbacks=callback, enable_checkpointing=False, **place, **quiet)
        trainer.fit(Square(), DataLoader(examples, 2), ckpt_path=folder / "last.ckpt" if resumes else None)
        if not resumes:
            trainer.save_checkpoint(folder / "last.ckpt")
        return callback.mixer.node

    def train_with_hugging_face(resumes=False):
        model = Square()
        steps = {"max_steps": 2 + resumes, "save_steps": 2, "per_device_train_batch_size": 1}
        arguments = TrainingArguments(str(folder), use_cpu=True, report_to=[], disable_tqdm=True, **steps)
        trainer = HuggingFaceTrainer(model, arguments, train_dataset=examples)
        callback = hugging_face.GossipCallback(trainer, schedule_of("path"))
        trainer.add_callback(callback)
        trainer.train(str(folder / "checkpoint-2") if resumes else None)
        return callback.mixer.node

    found = []
    for act in (fit, train_with_hugging_face):
        with on(HOSTS) as pairs:
            node = act()
        with on(["rome", "oslo", "bonn", "lima"]):  # two ranks keep their nodes
            refusal = error_of(act, True)
        with on(HOSTS):
            found.append((node, pairs, refusal, caught(act, True)[1]))
    return found


def train_on_real_hosts(schedule, out):
    """Run ``python -m topokit_trainer`` in a process group whose counters outlive the run."""
    from topokit_trainer.experiments.command import main

    init_process_group("gloo")
    with without_shared_memory():  # these hosts share a kernel, and their rounds would bypass the counters
        status = main([schedule, "--out", out, *sys.argv[3:]])
    hosts = [None] * dist.get_world_size()
    dist.all_gather_object(hosts, os.uname().nodename)
    traffic = {(hosts[one], hosts[other]): size for (one, other), size in bytes_between_ranks().items()}
    if rank() == 0:
        torch.save((status, hosts, traffic), f"{out}/traffic.pt")


if __name__ == "__main__":
    train_on_real_hosts(*sys.argv[1:3])
