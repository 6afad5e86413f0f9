"""Three ranks, of which one is killed or slow while the others wait for it, at each kind of wait."""

import ctypes
import os
import signal
import time
from copy import deepcopy
from itertools import count
from unittest import mock

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.functional import cross_entropy

from topokit import design
from topokit_trainer import train
from topokit_trainer.common import torch_private
from topokit_trainer.common.ranks import liveness
from topokit_trainer.common.ranks import world as worlds
from topokit_trainer.common.ranks.run_store import open_store
from topokit_trainer.gossip import GossipMixer, init_process_group

from support.cases.problems import blobs, linear
from support.processes.ranks import error_of

SIZE = 3
TIMEOUT = 600.0  # longer than any test may take, so that no error comes from a time-out


def rank():
    return int(os.environ["RANK"])


def kill_self():
    os.kill(os.getpid(), signal.SIGKILL)


def hold_the_gil(seconds):
    """Stop all Python threads of this process, as a long call of an extension does."""
    ctypes.PyDLL(None).usleep(int(seconds * 1e6))


class Script:
    """A training script. Each method named in `MIXER_WAITS` waits for the other ranks in its own way."""

    def __init__(self, wait):
        schedule, options = MIXER_WAITS[wait]
        self.model = nn.Sequential(nn.Linear(4, 4), nn.Linear(4, 2))
        self.model[0].requires_grad_(wait != "unfreeze")
        self.optimizer = torch.optim.SGD(self.model.parameters(), lr=0.1)
        if wait in ("rollback", "teleportation"):
            options = options | {"optimizer": self.optimizer}
        self.mixer = GossipMixer(self.model, schedule, **options)
        for _ in range(2):
            self.step()

    def step(self, scale=1.0):
        self.optimizer.zero_grad()
        (scale * self.model(torch.randn(8, 4)).square().mean()).backward()
        self.optimizer.step()
        self.mixer.mix()

    def averaged(self):
        with self.mixer.averaged():
            pass

    def save_average(self):
        self.mixer.save_average(os.devnull)

    def join(self):
        with self.mixer.join():
            pass

    def consensus_distance(self):
        self.mixer.consensus_distance()

    def exploded_update(self):
        for _ in range(2):
            self.step(scale=1e4)

    def rollback(self):
        self.model.load_state_dict(deepcopy(self.model.state_dict()))
        self.optimizer.load_state_dict(self.optimizer.state_dict())
        self.step()

    def reload(self):
        self.mixer.load_state_dict(self.mixer.state_dict())
        self.step()

    def unfreeze(self):
        self.model.requires_grad_(True)
        self.step()

    def teleportation(self):
        for _ in range(20):
            self.step()
        self.averaged()

    asynchronous = averaged


MIXER_WAITS = {
    "step": ("ring", {}),
    "averaged": ("ring", {}),
    "save_average": ("ring", {}),
    "join": ("ring", {}),
    "consensus_distance": ("ring", {}),
    "exploded_update": ("ring", {"outer": "gossip-diloco", "every": 2}),
    "rollback": ("ring", {"correct_drift": True}),
    "reload": ("ring", {}),
    "unfreeze": ("ring", {}),
    "teleportation": ("teleportation:active=1", {}),
    "asynchronous": ("pairwise", {}),
}


def host_the_store_on_rank_0(outside):
    """Change the environment to that of plain processes, as under Slurm. Return the store, which must be kept."""
    store = None
    if rank() == 0:
        store = dist.TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False, multi_tenant=True)
        outside.set("port", str(store.port))
    os.environ["MASTER_PORT"] = outside.get("port").decode()
    return store


def meet(outside, name):
    """Wait for all ranks in the test's store, which no rank hosts."""
    outside.set(f"{name} {rank()}", "")
    outside.wait([f"{name} {other}" for other in range(SIZE)])


def mixer_with_a_kill(wait, victim, hosts_store=False):
    """Return the error of a rank that waits for the killed `victim`."""
    outside = open_store(TIMEOUT)
    _store = host_the_store_on_rank_0(outside) if hosts_store else None
    init_process_group("gloo", timeout=TIMEOUT)
    script = Script(wait)
    meet(outside, "ready")
    if rank() == victim:
        kill_self()
    return error_of(getattr(script, wait))


def killed_beside_a_busy_rank():
    """Rank 2 is killed, and leaves a forked child behind. Rank 1 is busy until rank 0 has its error."""
    outside = open_store(TIMEOUT)
    script = Script("averaged")
    meet(outside, "ready")
    if rank() == 2:
        if os.fork() == 0:
            try:
                outside.wait(["noticed"])  # it also ends with the test's store
            finally:
                os._exit(0)
        kill_self()
    if rank() == 1:
        outside.wait(["noticed"])
        return ""
    error = error_of(script.averaged)
    outside.set("noticed", "")
    return error


def impatient():
    """Return a context in which a rank would be lost within a fraction of a second, if silence counted."""
    return mock.patch.multiple(liveness, LOSS_GRACE_SECONDS=0.05, CHECK_INTERVAL=0.01)


def mixer_with_a_slow_rank():
    """Return the error at each kind of wait, while rank 2 holds the GIL for longer than the supposed time-out."""
    init_process_group("gloo", timeout=TIMEOUT)
    errors = {}
    with impatient(), mock.patch.object(torch_private, "timeout_of", return_value=0.2):
        for wait in MIXER_WAITS:
            with mock.patch("topokit_trainer.gossip.asynchronous.timeout_of", return_value=TIMEOUT):
                script = Script(wait)
            if rank() == 2:
                hold_the_gil(4.0 if wait == "asynchronous" else 0.5)  # its heartbeats count as missing after 3 s
            errors[wait] = error_of(getattr(script, wait))
            dist.barrier()
    return errors


def finished_beside_a_slow_rank():
    """Rank 1 shares its value and exits without any clean-up. Rank 2 shares only when rank 0 has noticed that."""
    outside = open_store(TIMEOUT)
    script = Script("step")
    coordinator = script.mixer._group.coordinator
    meet(outside, "ready")
    if rank() == 2:
        outside.wait(["noticed"])
        time.sleep(0.5)
    coordinator.share_value(rank())
    if rank() == 1:
        os._exit(0)
    if rank() == 2:
        return None
    with impatient():
        while coordinator.liveness.lost() != [1]:
            time.sleep(0.01)
        outside.set("noticed", "")
        return coordinator.wait_for_shared_values(TIMEOUT)


# The runner

TELEPORTATION = design("teleportation", SIZE, active=[1], seed=4)
TRAIN_WAITS = {  # the schedule, and the settings
    "round": ("ring", {"nodes": SIZE}),
    "outer step": ("ring", {"nodes": SIZE, "algorithm": "gossip-diloco", "local_steps": 2}),
    "idle rank": (TELEPORTATION, {"eval_every": 1000}),
    "evaluation of idle ranks": (TELEPORTATION, {"eval_every": 1}),
}


def _train(wait, victim, act):
    """Train, and let `victim` call `act` when it computes the loss of a step after the first."""
    has_begun = []
    calls = count()

    def loss(outputs, targets):
        if rank() == victim and has_begun and outputs.requires_grad and next(calls) == 1:
            act()
        return cross_entropy(outputs, targets)

    def evaluate(_):
        has_begun.append(True)
        return {}

    schedule, settings = TRAIN_WAITS[wait]
    parts = {"model": linear, "data": blobs(), "loss": loss, "evaluate": evaluate}
    train(schedule, steps=24, batch_size=4, gradients="loop", device="cpu", timeout=TIMEOUT, **parts, **settings)
    return next(calls)


def train_with_a_kill(wait, victim, hosts_store=False):
    """Return the error of a rank that waits for the killed `victim`."""
    worlds.WAIT_SLICE_SECONDS = 0.3  # the process is this test's own
    _store = host_the_store_on_rank_0(open_store(TIMEOUT)) if hosts_store else None
    return error_of(_train, wait, victim, kill_self)


def train_with_a_slow_rank():
    """Return, for each kind of wait, the steps in which this rank could have been slow. Rank 2 is, in the second."""
    worlds.WAIT_SLICE_SECONDS = 0.05
    with impatient():
        return {wait: _train(wait, 2, lambda: hold_the_gil(0.5)) for wait in TRAIN_WAITS}
