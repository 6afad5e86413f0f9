"""Loops that resume in right and wrong ways, and that copy their model."""

import copy
import io
import os
import pickle
import pickletools
import re
from contextlib import ExitStack
from pathlib import Path

import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from torch import nn
from torch.distributed.checkpoint.state_dict import get_state_dict
from torch.utils._pytree import tree_map_only

from topokit_trainer.ddp import register_hook
from topokit_trainer.elastic import ElasticMixer
from topokit_trainer.gossip import GossipMixer, gossip

from support.gossip.workers import rank
from support.processes.ranks import caught, error_of

PARTS = ("model", "optimizer", "mixer")
MODES = {
    "plain": {},
    "bfloat16": {},
    "overlapped drift": {"correct_drift": True},
    "outer": {"schedule": "tree-packing", "every": 3, "outer": "auto", "compressor": "int:4"},
    "outer gossip": {"every": 3, "outer": "gossip-diloco"},
    "teleportation": {"schedule": "teleportation:active=2", "every": 3},
    "pairwise": {"schedule": "pairwise"},
}


def small_model():
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(6, 8), nn.Tanh(), nn.Linear(8, 4))


class Loop:
    def __init__(self, mode):
        self.overlaps = "overlapped" in mode
        self.dtype = torch.bfloat16 if mode == "bfloat16" else torch.float32
        self.model = small_model().to(self.dtype)
        self.optimizer = torch.optim.AdamW(self.model.parameters(), 0.03)
        self.mixer = GossipMixer(self.model, optimizer=self.optimizer, **{"schedule": "path"} | MODES[mode])

    def train(self, steps):
        torch.manual_seed(rank())
        for step in range(steps):
            if self.overlaps:
                self.mixer.start()
            self.optimizer.zero_grad()
            (self.model(torch.randn(5, 6, dtype=self.dtype)) - 1).square().mean().backward()
            if self.overlaps:
                self.mixer.finish()
            self.optimizer.step()
            if not self.overlaps:
                self.mixer.mix()
            if self.mixer.is_asynchronous and step in (0, steps - 1):
                self.mixer.consensus_distance()  # the ranks meet
        return self

    def finish(self):
        self.train(2).mixer.average_state_dict()

    def states(self):
        file = io.BytesIO()
        torch.save({name: getattr(self, name).state_dict() for name in PARTS}, file)
        return torch.load(io.BytesIO(file.getvalue()))

    def weights(self):
        return [x.tolist() for x in self.model.parameters()]


def _of_first_rank(value):
    values = [value]
    dist.broadcast_object_list(values)
    return values[0]


def blamed_parts(mode, scripts):
    """Resume by each script, a list of actions, and return the part for which this rank has stopped."""
    first = Loop(mode)
    earlier = first.train(2).states()
    saved = first.train(5).states()
    sources = {"own": saved, "earlier": earlier, "first": _of_first_rank(saved)}
    sources["averaged"] = {"model": first.mixer.average_state_dict()}
    sources["halved"] = tree_map_only(torch.Tensor, lambda x: x.bfloat16(), {x: saved[x] for x in PARTS[:2]})
    with first.mixer.averaged():
        sources["inside"] = first.states()
    return {script: _blamed(_resume, Loop(mode), script, copy.deepcopy(sources)) for script in scripts}


def change_last_bits(model):
    """Do what SAM does by chance, and only on some processors."""
    for parameter in model.parameters():
        parameter.data.copy_(parameter.data.nextafter(torch.zeros_like(parameter)))


def after_rounding_on_one_rank(mode):
    """Return the warnings of a run in which rank 0 rounds its first weights, and the distance from a plain run."""
    plain = Loop(mode).train(4)
    loop = Loop(mode)
    if rank() == 0:
        change_last_bits(loop.model)
    told = caught(loop.train, 4)[1]
    return told, float((loop.model[0].weight - plain.model[0].weight).detach().abs().max())


def _blamed(*call):
    """Return the part for which a call stops, and any warnings."""
    error, told = caught(error_of, *call)
    return [re.sub(r"the (\w+) of rank \d is not the one.*", r"\1", text) for text in filter(None, [error, *told])]


def _resume(loop, script, sources):
    for action in script.split(", "):
        source, part = action.split()
        if action == "dummy step":
            get_state_dict(loop.model, loop.optimizer)
        elif action == "clamp weights":
            loop.model[0].weight.data.clamp_(-0.1, 0.1)
        elif action == "round weights":
            change_last_bits(loop.model)
        elif action == "uneven epoch":
            with loop.mixer.join():
                loop.train(rank())
        elif part == "tensors":
            for name, tensor in loop.model.state_dict().items():
                tensor.copy_(sources[source]["model"][name])
        else:
            getattr(loop, part).load_state_dict(sources[source][part])
    loop.finish()


def with_shared_keys(folder):
    def parts_of(loop):
        return {"model": loop.model, "optimizer": loop.optimizer, f"mixer{rank()}": loop.mixer}

    dcp.save(parts_of(Loop("plain").train(5)), checkpoint_id=folder)
    loop = Loop("plain").train(1)
    dcp.load(parts_of(loop), checkpoint_id=folder)
    return _blamed(loop.finish)


def as_in_the_manual(mode, folder):
    """Return the weights of an uninterrupted run, and the weights and warnings of a resumed one."""
    page = (Path(__file__).parents[3] / "docs" / "gossip.md").read_text()
    (code,) = re.findall(r"```python\n(import torch.distributed.checkpoint.*?)```", page, re.DOTALL)
    code = code.replace('"checkpoint"', repr(str(folder)))
    first = Loop(mode).train(5)
    exec(code.partition("# To resume")[0], vars(first) | {"os": os})
    expected = first.train(4).weights()
    second = Loop(mode)
    exec(re.sub("dcp.save.*", "", code), vars(second) | {"os": os})
    return expected, caught(lambda: second.train(4).weights())


def loaded_on(mode, ranks, then_broadcasts=False):
    loop = Loop(mode)
    if rank() in ranks:
        loop.model[2].load_state_dict(nn.Linear(8, 4).state_dict())
    for parameter in loop.model.parameters() if then_broadcasts else ():
        dist.broadcast(parameter.data, 0)
    return _blamed(loop.finish)


def with_rate_of_last_rank(*factors):
    """Train for 16 steps with each of the factors on the last rank's rate."""
    loop = Loop("overlapped drift").train(4)
    group = loop.optimizer.param_groups[0]
    rate = group["lr"]
    for factor in factors:
        if rank() == loop.mixer.size - 1:
            group["lr"] = rate * factor
        loop.train(16)
        dist.barrier()  # all ranks have published their rates


# Copies of the model


def own_hook(*_):
    """A hook of the script, which copies must keep."""


def _names_in_copies(model):
    """Return the texts in the pickles of a model and of its deep copy. They include all classes and functions."""
    pickles = [pickle.dumps(model, 4), pickle.dumps(copy.deepcopy(model), 4)]
    return {text for data in pickles for _, text, _ in pickletools.genops(data) if isinstance(text, str)}


def changes_in_copies(front, options):
    """Return the names that copies of the model have gained or lost at any point of training."""
    model = small_model()
    model.register_forward_pre_hook(own_hook)
    model[0].register_load_state_dict_post_hook(own_hook)
    optimizer = torch.optim.SGD(model.parameters(), 0.1, momentum=0.5)
    plain = _names_in_copies(model)
    changes = set()
    batches = torch.utils.data.DataLoader(torch.randn(18, 6), 6)
    with ExitStack() as stack:
        if front == "gossip()":
            mixer = stack.enter_context(gossip(model, optimizer, "path", **options))
        elif front == "elastic":
            mixer = stack.enter_context(ElasticMixer(model, "ring", state=[optimizer], site="a", **options))
        else:
            mixer = GossipMixer(model, optimizer=optimizer, **{"schedule": "path"} | options)
            mixer.load_state_dict(mixer.state_dict())
        for x in mixer.loader(batches, steps=3) if "split_batch" in options else batches:
            model(x).mean().backward()
            changes |= plain ^ _names_in_copies(model)
            optimizer.step()
            optimizer.zero_grad()
            if front != "gossip()":
                mixer.mix()
        with mixer.averaged():
            changes |= plain ^ _names_in_copies(model)
    return changes | plain ^ _names_in_copies(model)


def changes_in_copies_of_ddp():
    model = nn.parallel.DistributedDataParallel(small_model())
    plain = _names_in_copies(model)
    register_hook(model, compressor="bf16")
    return (plain ^ _names_in_copies(model)) - {"builtins", "list"}


def saves_after_the_group_has_ended():
    loop = Loop("plain")
    loop.train(2)
    keys = loop.mixer.state_dict().keys()
    dist.barrier()
    dist.destroy_process_group()
    return loop.mixer.state_dict().keys() == keys
