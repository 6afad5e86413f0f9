"""Warn if ranks share a GPU while another is idle. NCCL refuses that by itself, but gloo does not."""

from __future__ import annotations

import torch
import torch.distributed as dist

from topokit_trainer.common.logger import warn
from topokit_trainer.common.ranks.waits import format_ranks
from topokit_trainer.common.torch_private import default_store
from topokit_trainer.mixer.checks.switch import checks_are_on

KEY = "topokit GPUs"


def report_shared_gpus(device: torch.device) -> None:
    """Publish this rank's GPU and those that it can see. The last rank to call this warns, so none has to wait."""
    if not checks_are_on():
        return
    indices = [device.index, *range(torch.cuda.device_count())] if device.type == "cuda" else []
    store = default_store()
    keys = [f"{KEY} {rank}" for rank in range(dist.get_world_size())]
    store.set(keys[dist.get_rank()], " ".join(str(torch.cuda.get_device_properties(k).uuid) for k in indices) or "cpu")
    if store.add(KEY, 1) % len(keys) or not store.check(keys):
        return
    everyone = [text.split() for text in store.multi_get(keys)]
    used = [own for own, *_ in everyone]
    for own, *visible in everyone:
        if (idle := set(visible).difference(used)) and used.count(own) > 1:
            warn(
                f"{format_ranks([rank for rank, gpu in enumerate(used) if gpu == own])} share a GPU, and leave "
                f"{len(idle)} of {len(visible)} GPUs idle. Before you move the model to the GPU, call "
                "topokit_trainer.gossip.init_process_group(), or torch.cuda.set_device with this rank's GPU; or hide "
                "the idle GPUs with CUDA_VISIBLE_DEVICES"
            )
            return
