"""README's loop and the examples on GPUs, up to the exit of their process."""

import os
import re
import runpy
import sys
import weakref
from pathlib import Path
from threading import Event

import torch
import torch.distributed as dist
from torch import nn

from topokit_trainer.gossip import GossipMixer, ranks

ROOT = Path(__file__).parents[3]


def has_group_after_exit():
    weakref.finalize._exitfunc()  # a forked rank would end without the exit handlers
    return dist.is_initialized()


def readme_loop(folder, setup="init_process_group()", backend=None, seed=None):
    """Return the model's GPU, the backend, and whether a group is left. The line `setup` chooses the GPU."""
    os.chdir(folder)
    if backend:
        dist.init_process_group(backend)
    (block,) = re.findall(r"```diff\n(.*?)```", (ROOT / "README.md").read_text(), re.DOTALL)
    lines = [line[1:].replace("init_process_group()", setup) for line in block.splitlines()]
    torch.manual_seed(int(os.environ["RANK"]) if seed is None else seed)
    model = nn.Linear(4, 2)
    names = {"os": os, "torch": torch, "model": model, "loss_fn": nn.MSELoss()}
    names["optimizer"] = torch.optim.SGD(model.parameters(), 0.1)
    names["loader"] = ((torch.randn(3, 4).cuda(), torch.randn(3, 2).cuda()) for _ in range(4))
    exec("\n".join(lines), names)
    return model.weight.device.index, dist.get_backend(), has_group_after_exit()


def example(script):
    os.chdir(script.parent)
    return next(runpy.run_path(script)["model"].parameters()).device.index


def exit_after(event):
    GossipMixer(nn.Linear(2, 2), "ring").mix()
    dist.barrier()
    if event == "exception":
        sys.last_value = RuntimeError()
    elif event == "lost peer":
        ranks.EXIT_TIMEOUT_SECONDS = 0.1
        dist.destroy_process_group = Event().wait
    elif event == "new group":
        dist.destroy_process_group()
        dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    return has_group_after_exit()
