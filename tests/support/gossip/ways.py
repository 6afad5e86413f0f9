"""The ways to train on several ranks that benchmarks and reproductions compare, each as a script would set it up."""

import os
import subprocess
import sys
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass
from pathlib import Path

from torch import nn
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import fp16_compress_hook
from torch.distributed.algorithms.ddp_comm_hooks.powerSGD_hook import PowerSGDState, powerSGD_hook
from torch.nn.parallel import DistributedDataParallel

from topokit_trainer.ddp import register_hook
from topokit_trainer.gossip import GossipMixer

PEERS = Path(__file__).parents[3] / ".venv-peers" / "decent-dp"
TOPOLOGY, TREES = "one-peer-exponential", "tree-packing"
ONE_BUCKET = 1e4  # MiB
LABELS = {
    "local": "no messages",
    "ddp": "DDP",
    "fp16": "DDP, fp16 hook",
    "powersgd": "DDP, PowerSGD of rank 4",
    "hook": "topokit's hook",
    "hook-int4": "topokit's hook, 4 bits",
    "mix": "blocking gossip",
    "overlap": "overlapped gossip",
    "overlap-int8": "overlapped gossip, 8 bits",
    "outer": "outer steps, 4 bits",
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


def set_up(name: str, model: nn.Module, bucket: float | None = None, trees: str = TREES) -> Way:
    """Set up one of `LABELS` on this rank. `bucket` is DDP's bucket size in MiB, and `trees` the hook's schedule."""
    match name:
        case "local":
            return Way(model)
        case "mix":
            mixer = GossipMixer(model, TOPOLOGY)
            return Way(model, after=mixer.mix, averaged=mixer.averaged)
        case "outer":
            mixer = GossipMixer(model, trees, outer="auto", compressor="int:4")
            return Way(model, after=mixer.mix, averaged=mixer.averaged)
        case "overlap" | "overlap-int8":
            mixer = GossipMixer(model, TOPOLOGY, message_dtype="int8" if name == "overlap-int8" else None)
            return Way(model, before=mixer.start, between=mixer.finish, averaged=mixer.averaged)
    return Way(_wrapped_in_ddp(name, model, bucket, trees))


def _wrapped_in_ddp(name: str, model: nn.Module, bucket: float | None, trees: str) -> nn.Module:
    if name == "powersgd":  # it starts collectives from callbacks, which gloo does not order between buckets
        bucket = ONE_BUCKET
    wrapped = DistributedDataParallel(model, bucket_cap_mb=bucket, gradient_as_bucket_view=True)
    if name == "fp16":
        wrapped.register_comm_hook(None, fp16_compress_hook)
    elif name == "powersgd":
        state = PowerSGDState(None, matrix_approximation_rank=4, start_powerSGD_iter=2)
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
