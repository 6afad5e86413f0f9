"""Ranks on GPUs, whose programs continue while the devices wait for messages."""

import os
import signal
import time
from contextlib import contextmanager, nullcontext

import torch
import torch.distributed as dist
from torch import nn

from topokit_trainer.common.ranks.run_store import open_store
from topokit_trainer.gossip import GossipMixer, init_process_group

from support.devices.gpus import REAL_GPUS
from support.devices.strict_nccl import host_runs_ahead
from support.gossip.workers import rank, said


@contextmanager
def mixer_after_one_round():
    init_process_group()
    mixer = GossipMixer([nn.Parameter(torch.ones(3, device="cuda"))], "ring")
    mixer.mix()  # before the first round, ranks compare their steps
    with nullcontext() if REAL_GPUS else host_runs_ahead():
        yield mixer


def late_peer() -> float:
    """Rank 1 is half a second late, from when rank 0 has left the mixer. Return the wait that is then reported."""
    with mixer_after_one_round() as mixer:
        store = dist.distributed_c10d._get_default_store()
        if rank() == 1:
            store.wait(["it went on"])
            time.sleep(0.5)
        mixer.mix()
        if rank() == 0:
            store.set("it went on", "")
        torch.cuda.synchronize()
        waited = mixer.mix().waited
        torch.cuda.synchronize()
        return waited


def fewer_steps() -> str:
    """Rank 1 ends after 5 rounds, while rank 0 waits for a value that depends on the sixth. Return what it is told."""
    with mixer_after_one_round() as mixer:

        def run() -> None:
            for _ in range(5 if rank() == 0 else 4):
                mixer.mix()
            torch.cuda.synchronize()
            if rank() == 0:
                mixer.mix()

        return "".join(said(run))


def killed_peer() -> str:
    """Rank 1 is killed, while rank 0 waits for a value that depends on the next round. Return what it is told."""
    with mixer_after_one_round() as mixer:
        if rank() == 1:
            open_store(60).wait(["ready"])
            os.kill(os.getpid(), signal.SIGKILL)
        open_store(60).set("ready", "")
        mixer._group.coordinator.liveness.timeout = 1.0

        def run() -> None:
            mixer.mix()
            torch.cuda.synchronize()
            mixer.mix()

        return "".join(said(run))
