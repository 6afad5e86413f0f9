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
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import fp16_compress_hook, fp16_compress_wrapper
from torch.distributed.algorithms.ddp_comm_hooks.post_localSGD_hook import PostLocalSGDState, post_localSGD_hook
from torch.distributed.algorithms.ddp_comm_hooks.powerSGD_hook import PowerSGDState, powerSGD_hook
from torch.distributed.algorithms.model_averaging.averagers import PeriodicModelAverager
from torch.nn.parallel import DistributedDataParallel
from torch.optim import Optimizer

from topokit_trainer.ddp import register_hook
from topokit_trainer.gossip import GossipMixer, OuterStep

PEERS = Path(__file__).parents[3] / ".venv-peers" / "decent-dp"
TOPOLOGY, TREES = "one-peer-exponential", "tree-packing"
ONE_BUCKET = 1e4  # MiB
RANKS = {"powersgd-2": 2, "powersgd": 4, "powersgd-8": 8, "powersgd-16": 16, "powersgd-32": 32}
HALF = "fp16-"  # the prefix of PowerSGD inside `fp16_compress_wrapper`
LATE = "-late"  # the suffix of a way that all-reduces whole gradients during the learning rate's warm-up
LATE_START = 60  # steps
# The rank of each variant of PowerSGD, and the period of each variant of post-local SGD.
LOW_RANK = {half + name + late: rank for name, rank in RANKS.items() for half in ("", HALF) for late in ("", LATE)}
POST_LOCAL = {f"post-local-{period}{late}": period for period in (2, 4, 8, 16, 32, 64) for late in ("", LATE)}
LABELS = {
    "local": "no messages",
    "ddp": "DDP",
    "fp16": "DDP, fp16 hook",
    **{name: f"DDP, PowerSGD of rank {rank}" for name, rank in RANKS.items()},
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


def late_start(name: str) -> int:
    """Return the number of first steps in which a way all-reduces whole gradients by choice."""
    return LATE_START if name.endswith(LATE) else 0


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
    """Set up a way on this rank. `bucket` is DDP's bucket size in MiB, and `trees` the hook's schedule.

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
    wrapped = _wrapped_in_ddp(name, model, bucket, broadcast)
    if name in POST_LOCAL:
        return _post_local(name, wrapped)
    _register_hook(name, wrapped, trees)
    return Way(wrapped)


def _blocking(model: nn.Module, mixer: GossipMixer) -> Way:
    return Way(model, after=mixer.mix, averaged=mixer.averaged)


def _overlapped(model: nn.Module, mixer: GossipMixer) -> Way:
    return Way(model, before=mixer.start, between=mixer.finish, averaged=mixer.averaged)


def _post_local(name: str, model: DistributedDataParallel) -> Way:
    """Use PyTorch's hook, and call its averager after each step, as `PostLocalSGDOptimizer` does."""
    start = late_start(name)
    # Each host has one rank, so there is no subgroup that could go on averaging gradients.
    state = PostLocalSGDState(None, None, start_localSGD_iter=start, post_local_gradient_allreduce=False)
    model.register_comm_hook(state, post_localSGD_hook)
    averager = PeriodicModelAverager(POST_LOCAL[name], warmup_steps=start)
    return Way(model, after=lambda: averager.average_parameters(model.parameters()))


def _wrapped_in_ddp(name: str, model: nn.Module, bucket: float | None, broadcast: bool) -> DistributedDataParallel:
    if name in LOW_RANK:  # it starts collectives from callbacks, which gloo does not order between buckets
        bucket = ONE_BUCKET
    options = {} if broadcast else {"init_sync": False}  # PyTorch 2.6 lacks this argument
    return DistributedDataParallel(model, bucket_cap_mb=bucket, gradient_as_bucket_view=True, **options)


def _register_hook(name: str, wrapped: DistributedDataParallel, trees: str) -> None:
    if name == "fp16":
        wrapped.register_comm_hook(None, fp16_compress_hook)
    elif name in LOW_RANK:
        start = max(late_start(name), 2)  # PyTorch allows no earlier start
        state = PowerSGDState(None, matrix_approximation_rank=LOW_RANK[name], start_powerSGD_iter=start)
        hook = fp16_compress_wrapper(powerSGD_hook) if name.startswith(HALF) else powerSGD_hook
        wrapped.register_comm_hook(state, hook)
    elif name != "ddp":
        register_hook(wrapped, trees, compressor={"hook": None, "hook-int4": "int:4"}[name])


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
