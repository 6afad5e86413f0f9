"""Ranks that train while PyTorch's tools watch some of their steps."""

import faulthandler
import os
from contextlib import ExitStack, nullcontext
from unittest import mock

import networkx as nx
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.tensor.debug import CommDebugMode
from torch.utils.flop_counter import FlopCounterMode

from topokit_trainer.callbacks.checkpoint_transfer import load_or_fetch
from topokit_trainer.common.ranks.world import World
from topokit_trainer.common.transport import distributed, exchange
from topokit_trainer.common.transport.distributed import PendingTransfers
from topokit_trainer.gossip import OuterStep, gossip

from support.gossip.early_receives import RANKS, through_sockets

OVERLAPPED = {"outer": OuterStep("diloco", overlap=2), "every": 3}
METHODS = {
    "early receives": ("ring", {}),
    "overlap": ("ring", {"overlap": True, "message_dtype": "int8"}),
    "outer gossip": ("ring", {"outer": OuterStep(overlap=2), "every": 3}),
    "all-reduce": ("ring", OVERLAPPED),
    "trees": ("tree-packing", OVERLAPPED | {"compressor": "int:8"}),
    "given links": (nx.path_graph(RANKS), OVERLAPPED),
}
TOOLS = {
    "none": nullcontext,
    "profiler": lambda: torch.profiler.profile(record_shapes=True, profile_memory=True, acc_events=True),
    "autograd profiler": torch.autograd.profiler.profile,
    "flops": lambda: FlopCounterMode(display=False),
    "communication": CommDebugMode,
}


def steps_of(model, schedule, options):
    optimizer = torch.optim.Adam(model.parameters())
    with gossip(model, optimizer, schedule, **options):
        for step, x in enumerate(torch.randn(32, 4, model.in_features)):
            yield step
            optimizer.zero_grad()
            model(x).square().mean().backward()
            optimizer.step()


def watched(method, tool):
    """Return the weights, and the names of the recorded events. Two ranks watch, in windows of different lengths."""
    faulthandler.enable()
    rank = dist.get_rank()
    torch.manual_seed(rank)
    model = nn.Linear(8, 8)
    windows = []
    with ExitStack() as stack:
        for step in steps_of(model, *METHODS[method]):
            if step % 7 == rank < 2:
                windows.append(stack.enter_context(TOOLS[tool]()))
            elif step % 7 == 5 or tool == "communication":  # its hooks fail in a second forward pass
                stack.close()
    names = {event.name for window in windows if tool == "profiler" for event in window.events()}
    return model.weight.tolist(), names


def debugged(calls):
    """Make the calls with PyTorch's checks of collectives, and with its flight recorder."""
    os.environ.update(TORCH_DISTRIBUTED_DEBUG="DETAIL", TORCH_FR_BUFFER_SIZE="20")
    dist.set_debug_level_from_env()
    return through_sockets(calls)


def dtypes_sent(options):
    """Return the dtypes of the messages without the mailbox, which NCCL lacks."""
    torch.manual_seed(dist.get_rank())
    with (
        mock.patch.object(exchange, "mailbox_of", return_value=None),
        mock.patch.object(distributed, "_post_one_by_one", wraps=distributed._post_one_by_one) as post,
    ):
        list(steps_of(nn.Linear(8, 8), "ring", options))
    return {str(transfer.data.dtype) for call in post.call_args_list for transfer in call.args[1]}


def in_unequal_groups():
    """Fetch a checkpoint and train, while ranks belong to different numbers of groups. Return the checkpoint's step."""

    def load():
        if dist.get_rank():
            raise FileNotFoundError
        return {"step": 7}

    dist.new_group([1])
    others = dist.new_group(list(range(1, RANKS)))
    checkpoint, _ = load_or_fetch(load)
    dist.barrier()
    torch.manual_seed(dist.get_rank())
    if dist.get_rank():
        world = World(others.rank(), others.size(), backend="gloo", group=others)
        world.gather(None)
        x = torch.tensor([world.rank])
        PendingTransfers(world, [(0, x)] if world.rank == 1 else [], [(1, x)] if world.rank == 0 else []).wait()
        assert world.gather(int(x))[:2] == [1, 1]
    list(steps_of(nn.Linear(8, 8), "path", {}))
    return checkpoint["step"]
