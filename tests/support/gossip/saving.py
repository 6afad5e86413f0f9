"""Ranks that read the averaged model as soon as `save_average` returns, while rank 0 has a slow disk."""

import time
from datetime import timedelta
from functools import partial
from unittest import mock

import torch
import torch.distributed as dist
from torch import nn

from topokit_trainer.gossip import GossipMixer, gossip, init_process_group
from topokit_trainer.mixer import saving

from support.processes.ranks import error_of

RANKS = 4
WRITE_SECONDS = 0.1  # a rank that did not wait would find no file; one that waits passes at any speed
TIMEOUT_SECONDS = 3
METHODS = {
    "ring": ("ring", {}),
    "asynchronous": ("pairwise", {}),
    "outer steps": ("ring", {"outer": "diloco", "every": 2}),
    "teleportation": ("teleportation:active=2", {}),
    "FSDP2": ("ring", {}),
    "DDP": ("ring", {}),
    "one site": ("ring", {}),
}


def slow_disk(seconds=WRITE_SECONDS):
    write = saving.write_state_dict

    def write_slowly(path, state):
        time.sleep(seconds)
        write(path, state)

    return mock.patch.object(saving, "write_state_dict", write_slowly)


class Script:
    """A training script with one of the `METHODS`."""

    def __init__(self, method):
        from torch.distributed.device_mesh import init_device_mesh
        from torch.distributed.fsdp import fully_shard

        schedule, options = METHODS[method]
        self.model = nn.Linear(4, 4)
        if method in ("FSDP2", "DDP", "one site"):
            shape = (1, RANKS) if method == "one site" else (2, 2)
            mesh = init_device_mesh("cpu", shape, mesh_dim_names=("gossip", "shard"))
            options = {"mesh": mesh["gossip"]}
            if method == "DDP":
                self.model = nn.parallel.DistributedDataParallel(self.model, process_group=mesh["shard"].get_group())
            else:
                fully_shard(self.model, mesh=mesh["shard"])
        self.optimizer = torch.optim.SGD(self.model.parameters(), lr=0.1)
        if method == "teleportation":
            options = {"optimizer": self.optimizer}
        self.mixer = GossipMixer(self.model, schedule, **options)

    def train(self, steps):
        for _ in range(steps):
            self.optimizer.zero_grad()
            self.model(torch.randn(8, 4) + dist.get_rank()).square().mean().backward()
            self.optimizer.step()
            self.mixer.mix()

    def save_without(self, idle_node, path):
        """Save inside ``join()``, in which one node already waits. Return whether the call has left a file."""
        found = None
        with self.mixer.join():
            if self.mixer.rank != idle_node:
                self.train(2)
                self.mixer.save_average(path)
                found = path.exists()
        return path.exists() if found is None else found


def is_saved(mixer, path):
    """Return whether a file holds the averaged model."""
    if not path.exists():
        return False
    saved = torch.load(path)
    average = mixer.average_state_dict()
    return saved.keys() == average.keys() and all(torch.allclose(saved[name], average[name]) for name in saved)


def save_in_every_way(method, folder):
    script = Script(method)
    mixer = script.mixer
    unwritable = folder  # a folder cannot be replaced by a file
    script.train(2)
    results = {"error": error_of(mixer.save_average, unwritable)}
    mixer.save_average(folder / f"{method}.pt")
    results["found"] = (folder / f"{method}.pt").exists()
    dist.barrier()
    results["is average"] = is_saved(mixer, folder / f"{method}.pt")
    if mixer.size > 1:
        for node in (0, 1):
            results[f"found without {node}"] = script.save_without(node, folder / f"{method} without {node}.pt")
        results["error in join"] = error_of(script.save_without, 0, unwritable)
    return results


def save_with_hooks(folder):
    model = nn.Linear(4, 4)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    with gossip(model, optimizer, "ring") as mixer:
        model(torch.randn(4)).sum().backward()
        optimizer.step()
        mixer.save_average(folder / "hooks.pt")
        return (folder / "hooks.pt").exists()


def save_an_odd_object(folder):
    """Return the error of a rank whose model has state that cannot be pickled."""

    class Odd(nn.Linear):
        def get_extra_state(self):
            return lambda: None

    try:
        GossipMixer(Odd(2, 2), "ring").save_average(folder / "odd.pt")
    except Exception as error:
        return str(error)
    return ""


def all_cases(folder):
    init_process_group("gloo")
    cases = {method: partial(save_in_every_way, method) for method in METHODS}
    cases |= {"hooks": save_with_hooks, "odd object": save_an_odd_object}
    with slow_disk():
        return {name: case(folder) for name, case in cases.items()}


def shorten_timeout():
    dist.barrier()
    dist.distributed_c10d._set_pg_timeout(timedelta(seconds=TIMEOUT_SECONDS))


def save_for_longer_than_the_timeout(folder):
    init_process_group("gloo")
    mixer = GossipMixer(nn.Linear(4, 4), "ring")
    mixer.save_average(folder / "first.pt")  # this imports what saving needs
    shorten_timeout()
    with slow_disk(TIMEOUT_SECONDS + 1):
        mixer.save_average(folder / "slow.pt")
    return (folder / "slow.pt").exists()


def save_only_on_rank_0_of_a_site(folder):
    """Return the error of rank 0. The other rank does not gossip with it, and ends."""
    from torch.distributed.device_mesh import init_device_mesh

    init_process_group("gloo")
    mesh = init_device_mesh("cpu", (1, 2), mesh_dim_names=("gossip", "shard"))
    mixer = GossipMixer(nn.Linear(4, 4), "ring", mesh=mesh["gossip"])
    shorten_timeout()
    return error_of(mixer.save_average, folder / "alone.pt") if dist.get_rank() == 0 else ""


def two_ranks_of_a_site(folder, lighthouse):
    """Return the error for an unwritable file, and whether a rank of an elastic site finds a written one."""
    from topokit_trainer.elastic import ElasticMixer

    init_process_group("gloo")
    model = nn.Linear(4, 4)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    mixer = ElasticMixer(model, "ring", lighthouse=lighthouse, site="a", every=2, state=[optimizer])
    with slow_disk(), mixer:
        error = error_of(mixer.save_average, folder)
        mixer.save_average(folder / "site.pt")
        return error, (folder / "site.pt").exists()
