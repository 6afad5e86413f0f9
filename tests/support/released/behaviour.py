"""Store sweeps and compressed runs with the code of a release, and continue them with today's.

Import only what the releases have too.
"""

import json
import os
import shutil
import sys
import warnings
from contextlib import suppress
from pathlib import Path
from unittest import mock

import networkx as nx
import numpy as np
import torch
import torch.distributed as dist

import topokit
from topokit_trainer import sweep
from topokit_trainer.common.transport import shared_memory
from topokit_trainer.gossip import GossipMixer, init_process_group

from support.gossip.given_links import PATH, linear, loss_of
from support.processes.ranks import run_ranks

COMPRESSED_RUN = {"algorithm": "diloco", "local_steps": 3, "outer_compressor": "top-k:0.1"}
COMPRESSED_MIXER = {"outer": "diloco", "every": 3, "compressor": "top-k:0.1"}


class Script:
    """A user's training loop."""

    def __init__(self, **options):
        torch.manual_seed(dist.get_rank())
        self.model = linear().double()
        self.optimizer = torch.optim.SGD(self.model.parameters(), lr=0.1, momentum=0.5)
        self.mixer = GossipMixer(self.model, PATH, optimizer=self.optimizer, **options)

    def run(self, steps=7):
        for x in torch.randn(steps, 4, 20, generator=torch.Generator().manual_seed(dist.get_rank())):
            self.optimizer.zero_grad()
            self.model(x.double()).square().mean().backward()
            self.optimizer.step()
            self.mixer.mix()
        return self

    def result(self):
        return {"own": self.model.weight[0].tolist(), "mean": self.mixer.average_state_dict()["weight"][0].tolist()}

    def save(self, file):
        torch.save([part.state_dict() for part in vars(self).values()], file)
        return self

    def load(self, file):
        for part, state in zip(vars(self).values(), torch.load(file), strict=True):
            part.load_state_dict(state)
        return self


def on_ranks(function, *arguments, timeout=60):
    """Return rank 0's result of a call on four ranks, which pretend to be distant hosts."""
    return run_ranks(_on_distant_host, 4, timeout, function, *arguments, timeout=120)[0]


def _on_distant_host(timeout, function, *arguments):
    shared_memory._host = lambda: os.environ["RANK"]
    with suppress(ImportError, AttributeError):  # topokit 0.9 has no early receives
        mock.patch.multiple("topokit_trainer.common.transport.mailbox", EARLY_TRIPS=(1e12, 1e12), LONG_LINK=0).start()
    init_process_group("gloo", timeout=timeout)
    result = function(*arguments)
    dist.barrier()
    return result


# A stored sweep on weights for which the drift correction's rule has changed between releases


def _distances_of_seeds(seeds, out):
    partners = [1, 0, 3, 2, 5, 4], [0, 2, 1, 4, 3, 5]
    topokit.as_schedule([0.15 * np.eye(6) + 0.85 * np.eye(6)[peers] for peers in partners]).save("pairs.json")
    task = {"problem": "quadratic:sigma=0,zeta=3", "lr": 0.002, "steps": 30, "correct_drift": True}
    return [run.rows[-1]["distance_to_optimum"] for run in sweep("pairs.json", seed=seeds, out=out, **task).records]


def store_sweep():
    """Save two seeds, and return the results of three."""
    _distances_of_seeds([0, 1], "sweep")
    return _distances_of_seeds([0, 1, 2], None)


def extend_sweep():
    return _distances_of_seeds([0, 1, 2], "sweep")


# Stored states of compressed DiLoCo, whose trees have changed between releases

STORED = {"simulated": 4, "ranks": 4, "two nodes per rank": 8}


def _run_of(name, steps, out=None):
    return loss_of(nx.path_graph(STORED[name]), COMPRESSED_RUN | {"steps": steps, "out": out})


def _store_on_ranks():
    script = Script(**COMPRESSED_MIXER).run().save(f"{dist.get_rank()}.pt")
    return {"mixer": script.run().run().result()} | {name: _store_run(name) for name in list(STORED)[1:]}


def _store_run(name):
    _run_of(name, 6, Path(name))
    return [_run_of(name, 18)] * 2


def store():
    """Save states in the middle of runs, and return the results of the whole runs."""
    return {"simulated": _store_run("simulated")} | on_ranks(_store_on_ranks)


def _resume_mixer():
    file, options = f"{dist.get_rank()}.pt", COMPRESSED_MIXER
    Script(**options).load(file).run().save(file)
    return Script(**options).load(file).run().result()


def _resume_run(name, out):
    return [_run_of(name, steps, Path(out)) for steps in (6, 12, 18)][-1]


def resume():
    """Finish the stored runs in stages, both in one process and in four."""
    found = {"mixer": on_ranks(_resume_mixer)}
    for name in STORED:
        copy = shutil.copytree(name, f"{name} again")
        found[name] = [_resume_run(name, copy), on_ranks(_resume_run, name, name)]
    return found


if __name__ == "__main__":
    code, *tasks = sys.argv[1:]
    assert all(Path(sys.modules[name].__file__).is_relative_to(code) for name in sys.modules if name[:7] == "topokit")
    warnings.simplefilter("ignore")
    for task, folder in zip(tasks[::2], tasks[1::2], strict=True):
        os.chdir(folder)
        Path(f"{task}.json").write_text(json.dumps(globals()[task]()))
