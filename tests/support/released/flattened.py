"""Runs that are saved with torch.distributed.checkpoint. Three releases have run this file, and stored the results:

PYTHONPATH=OLD:OLD/trainer:OLD/cli:tests python -m support.released.flattened COMMIT
"""

import json
import os
import sys
import tarfile
import tempfile
import time
import warnings
from contextlib import contextmanager
from pathlib import Path

import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from torch import nn
from torch.distributed.checkpoint.state_dict import get_state_dict

from topokit_trainer.ddp import register_hook
from topokit_trainer.elastic import ElasticMixer
from topokit_trainer.gossip import GossipMixer, OuterStep

from support.released.runs import RELEASED, SAVED_AT, samples, small_model, weights_of

RELEASES = ["d91614f", "f4f9db4"]
PACKED = "63d21be"  # the first release whose states have fixed keys
STEPS = 16
TREES = {"schedule": "tree-packing"}
CHOCO = {"compressor": "top-k:0.3", "consensus_step": 0.3}
AUTO = TREES | {"every": 4, "outer": "auto", "compressor": "int:4"}
# The words of a name choose the model and the loop; see `Run`.
OF_BOTH = {
    "plain": {"every": 3},
    "int8,start": {"message_dtype": "int8"},
    "buffer": {},
    "top-k": CHOCO,
    "top-k,unfrozen": CHOCO,
    "trigger": CHOCO | {"trigger": "constant:4"},
    "auto": AUTO,
    "auto,unfrozen": AUTO,
    "auto,under-way": AUTO | {"outer": OuterStep("auto", overlap=3)},
    "gasloc,reloaded": {"every": 4, "outer": "gasloc"},
    "sparse": {"every": 4, "outer": "sparseloco", "compressor": "sparse:0.25"},
    "teleportation": {"schedule": "teleportation:active=1"},
    "acid": {"schedule": "pairwise", "acid": True},
    "split": TREES | {"split_batch": True},
    "hook": {},
    "hook,int4": {"compressor": "int:4"},
    "hook,top-k": {"compressor": "top-k:0.3"},
}
OF_LAST = OF_BOTH | {
    "int8,start,under-way": {"message_dtype": "int8", "every": 4},
    "trees,start,under-way": TREES | {"every": 4},
    "mixed": {"momentum_mixing": "mixed"},
    "quasi-global": {"momentum_mixing": "quasi-global", "every": 3},
    "quasi-global,unfrozen": {"momentum_mixing": "quasi-global"},
}
DRIFT = {name: {"correct_drift": True} for name in ("drift", "drift,unfrozen", "drift,adam,start")}
ROUNDS = {"rounds,adam": {"correct_drift": True, "message_dtype": "int8", "rounds_per_step": 3}}
CASES = OF_LAST | DRIFT | ROUNDS
OF_PACKED = [*DRIFT, "int8,start,under-way", "top-k,unfrozen", "auto,under-way", "teleportation", "acid", "hook,int4"]


def cases_of(release):
    return {RELEASES[0]: OF_BOTH, RELEASES[1]: OF_LAST, PACKED: OF_PACKED}[release]


@contextmanager
def in_one_process():
    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", "torch.distributed is", UserWarning)
        yield


class Run:
    """One of two ranks. It is a single object for the checkpoint, as in PyTorch's tutorial."""

    def __init__(self, name, **changes):
        if not dist.is_initialized():
            dist.init_process_group("gloo")
        torch.manual_seed(0)
        self.name = name
        self.key = f"rank{dist.get_rank()}"
        self.model = self.forward = small_model().double()
        self.model[0].requires_grad_("unfrozen" not in name)
        if name == "buffer":
            self.model.register_buffer("shift", torch.zeros(6).double())
        self.optimizer = torch.optim.SGD(self.model.parameters(), lr=0.1, momentum=0.5)
        for parameter in self.model.parameters():  # or the momentum would not be loaded
            self.optimizer.state[parameter]["momentum_buffer"] = torch.zeros_like(parameter)
        if "adam" in name:
            self.optimizer = torch.optim.AdamW(self.model.parameters(), lr=0.01)
            get_state_dict(self.model, self.optimizer)  # creates the moments
        if "hook" in name:
            self.forward = nn.parallel.DistributedDataParallel(self.model)
            self.mixer = register_hook(self.forward, **CASES[name])
        else:
            options = {"schedule": "complete", "optimizer": self.optimizer} | CASES[name] | changes
            self.mixer = GossipMixer(self.model, **options)
        self.parts = {"model": self.model, "optimizer": self.optimizer, "mixer": self.mixer}

    def state_dict(self):
        return {key: part.state_dict() for key, part in self.parts.items()}

    def load_state_dict(self, state):
        for key, part in self.parts.items():
            part.load_state_dict(state[key])

    def train(self, first, last):
        batches = [slice(30 * dist.get_rank() + step % 3, 30 * dist.get_rank() + 30, 3) for step in range(first, last)]
        if self.name == "split":
            batches = self.mixer.loader(torch.utils.data.DataLoader(range(60), 12, shuffle=True), steps=last)
        for step, batch in enumerate(batches, first):
            if step >= 5:
                self.model.requires_grad_()
            self.step(*(values[batch] for values in samples()))

    def step(self, x, y):
        if self.name == "split":  # with faster steps, the run would choose another strategy
            time.sleep(0.03 * len(x))
        if self.name == "buffer":
            x = x - self.model.shift.lerp_(x.mean(0).double(), 0.5)
        if "start" in self.name:
            self.mixer.start()
        self.optimizer.zero_grad()
        if self.name == "acid":  # with a linear loss, the mean of the models does not depend on when the ranks average
            self.model[0](x.double()).mean().backward()
        else:
            nn.functional.cross_entropy(self.forward(x.double()), y).backward()
        if "start" in self.name:
            self.mixer.finish()
        self.optimizer.step()
        if "start" not in self.name and "hook" not in self.name:
            self.mixer.mix()
        if self.name == "acid":
            self.mixer.consensus_distance()  # no rank trains alone, and no averaging is under way while the ranks save

    def save(self, folder):
        self.train(0, SAVED_AT)
        if "reloaded" in self.name:
            self.model.load_state_dict(small_model().state_dict())
        dcp.save({self.key: self}, checkpoint_id=folder)
        if self.name in DRIFT:
            torch.save(self.state_dict(), f"{folder}/{self.key}.pt")
        return self

    def result(self):
        """Return the weights at the end. For the hook, whose resumed steps round differently, return its state."""
        if "hook" in self.name:
            state = self.mixer.state_dict()
            return [state["turn"], *(x for error in state["errors"].values() for x in error.flatten().tolist())]
        self.train(SAVED_AT, STEPS)
        if self.name == "acid":
            self.model.load_state_dict(self.mixer.average_state_dict())
        return weights_of(self.model)


def run_site(load=lambda mixer: None, folder=None):
    """Train a single site, and save it during an exchange. Its objects have empty states, and keys that are numbers."""
    torch.manual_seed(0)
    model = small_model().double()
    optimizer = torch.optim.Adam(model.parameters(), lr=0.01)
    scheduler = torch.optim.lr_scheduler.MultiStepLR(optimizer, [SAVED_AT + 2])
    objects = [nn.Identity(), optimizer, scheduler, torch.amp.GradScaler(enabled=False)]
    mixer = ElasticMixer(model, "ring", state=objects, every=4, outer=OuterStep(overlap=3), site="a")
    x, y = samples()
    with in_one_process():
        load(mixer)
    steps = 0
    with mixer, in_one_process():
        for batch in mixer.batches(len(x), 5, steps=STEPS):
            optimizer.zero_grad()
            nn.functional.cross_entropy(model(x[batch].double()), y[batch]).backward()
            optimizer.step()
            scheduler.step()
            mixer.mix()
            steps += 1
            if folder and mixer.step == SAVED_AT:
                dcp.save({"mixer": mixer}, checkpoint_id=folder)
    return weights_of(model), steps


def store_ranks(release):
    results = {name: Run(name).save(name).result() for name in cases_of(release)}
    Path(f"{dist.get_rank()}.json").write_text(json.dumps(results))
    dist.barrier()


def main(release):
    from support.released.store import on_ranks, without_owner

    with tempfile.TemporaryDirectory() as top:
        os.chdir(top)  # checkpoints record their path: keep it relative
        on_ranks(2, store_ranks, release)
        Path("site.json").write_text(json.dumps(run_site(folder="site")[0]))
        with tarfile.open(RELEASED / f"flattened-{release}.tar.xz", "w:xz") as archive:
            archive.add(top, ".", filter=without_owner)


if __name__ == "__main__":
    main(sys.argv[1])
