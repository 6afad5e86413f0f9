"""The ways to train on several ranks that benchmarks and reproductions compare, each as a script would set it up."""

import os
import subprocess
import sys
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from torch import nn
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import fp16_compress_hook
from torch.distributed.algorithms.ddp_comm_hooks.powerSGD_hook import PowerSGDState, powerSGD_hook
from torch.nn.parallel import DistributedDataParallel
from torch.optim import Optimizer

from topokit_trainer.ddp import register_hook
from topokit_trainer.gossip import GossipMixer, OuterStep

PEERS = Path(__file__).parents[3] / ".venv-peers" / "decent-dp"
TOPOLOGY, TREES = "one-peer-exponential", "tree-packing"
ONE_BUCKET = 1e4  # MiB
# PowerSGD's rank, and the steps before it compresses. The late start follows the learning rate's warm-up.
LOW_RANK = {
    "powersgd-2": (2, 2),
    "powersgd": (4, 2),
    "powersgd-8": (8, 2),
    "powersgd-16": (16, 2),
    "powersgd-32": (32, 2),
}
LATE = "-late"
LOW_RANK |= {name + LATE: (rank, 60) for name, (rank, _) in LOW_RANK.items()}
LABELS = {
    "local": "no messages",
    "ddp": "DDP",
    "fp16": "DDP, fp16 hook",
    **{name: f"DDP, PowerSGD of rank {rank}" for name, (rank, _) in LOW_RANK.items() if not name.endswith(LATE)},
    "hook": "topokit's hook",
    "hook-int4": "topokit's hook, 4 bits",
    "mix": "blocking gossip",
    "overlap": "overlapped gossip",
    "overlap-int8": "overlapped gossip, 8 bits",
    "momentum": "overlapped gossip, mixed momentum",
    "momentum-int8": "overlapped gossip, mixed momentum, 8 bits",
    "corrected-int8": "overlapped gossip, drift correction, 8 bits",
    "outer": "outer steps, 4 bits",
    "outer-15": "outer steps every 15, 4 bits",
    "outer-overlap": "overlapped outer steps, 4 bits",
    "average-4": "averaging every 4 steps, 4 bits",
    "average-15": "uncompressed averaging every 15 steps",
}
# The local steps and the outer step of each way that takes outer steps.
OUTER = {
    "average-4": (4, OuterStep("average")),
    "outer-15": (15, OuterStep("auto")),
    "outer": (30, OuterStep("auto")),
    "outer-overlap": (30, OuterStep("auto", fragments=3, overlap=3)),
}


def nothing() -> None:
    pass


@dataclass(frozen=True)
class Way:
    """The module to call, and what to do before the gradient, between it and the optimizer's update, and after that."""

    module: nn.Module
    before: Callable[[], object] = nothing
    between: Callable[[], object] = nothing
    after: Callable[[], object] = nothing
    averaged: Callable[[], AbstractContextManager] = nullcontext


def set_up(
    name: str,
    model: nn.Module,
    bucket: float | None = None,
    trees: str = TREES,
    *,
    optimizer: Optimizer | None = None,
    broadcast: bool = True,
) -> Way:
    """Set up one of `LABELS` on this rank. `bucket` is DDP's bucket size in MiB, and `trees` the hook's schedule.

    Mixed momentum and the drift correction need the `optimizer`. Without `broadcast`, ranks must have equal weights.
    """
    mixer_on = partial(GossipMixer, model, broadcast=broadcast)
    message_dtype = "int8" if name.endswith("-int8") else None
    match name.removesuffix("-int8"):
        case "local":
            return Way(model)
        case "mix":
            return _blocking(model, mixer_on(TOPOLOGY))
        case "average-15":
            return _blocking(model, mixer_on(trees, every=15, outer="average"))
        case _ if name in OUTER:
            every, outer = OUTER[name]
            return _blocking(model, mixer_on(trees, every=every, outer=outer, compressor="int:4"))
        case "overlap":
            return _overlapped(model, mixer_on(TOPOLOGY, message_dtype=message_dtype))
        case "corrected":
            mixer = mixer_on(TOPOLOGY, message_dtype=message_dtype, optimizer=optimizer, correct_drift=True)
            return _overlapped(model, mixer)
        case "momentum":
            mixer = mixer_on(TOPOLOGY, message_dtype=message_dtype, optimizer=optimizer, momentum_mixing="mixed")
            return _overlapped(model, mixer)
    return Way(_wrapped_in_ddp(name, model, bucket, trees, broadcast))


def _blocking(model: nn.Module, mixer: GossipMixer) -> Way:
    return Way(model, after=mixer.mix, averaged=mixer.averaged)


def _overlapped(model: nn.Module, mixer: GossipMixer) -> Way:
    return Way(model, before=mixer.start, between=mixer.finish, averaged=mixer.averaged)


def _wrapped_in_ddp(name: str, model: nn.Module, bucket: float | None, trees: str, broadcast: bool) -> nn.Module:
    if name in LOW_RANK:  # it starts collectives from callbacks, which gloo does not order between buckets
        bucket = ONE_BUCKET
    options = {} if broadcast else {"init_sync": False}  # PyTorch 2.6 lacks this argument
    wrapped = DistributedDataParallel(model, bucket_cap_mb=bucket, gradient_as_bucket_view=True, **options)
    if name == "fp16":
        wrapped.register_comm_hook(None, fp16_compress_hook)
    elif name in LOW_RANK:
        rank, start = LOW_RANK[name]
        state = PowerSGDState(None, matrix_approximation_rank=rank, start_powerSGD_iter=start)
        wrapped.register_comm_hook(state, powerSGD_hook)
    elif name != "ddp":
        register_hook(wrapped, trees, compressor={"hook": None, "hook-int4": "int:4"}[name])
    return wrapped


def peers_folder(given: Path | None = None) -> Path | None:
    """Return the folder that has decent-dp, or None if there is none. Unless a folder is given, install it first."""
    folder = given or PEERS
    if given is None and not (folder / "decent_dp").exists():
        print(f"installing decent-dp into {folder}", file=sys.stderr)
        install = [sys.executable, "-m", "pip", "install", "--quiet", "--target", str(folder), "--no-deps"]
        subprocess.run([*install, "decent-dp==0.2.3", "loguru"], stdout=sys.stderr, check=False)
    return folder if (folder / "decent_dp").exists() else None


def use_peers(folder: Path | None) -> None:
    """Let this process import decent-dp from a folder."""
    if folder is not None:
        sys.path.append(str(folder))
        os.environ["LOGURU_LEVEL"] = "ERROR"  # decent-dp logs its set-up
