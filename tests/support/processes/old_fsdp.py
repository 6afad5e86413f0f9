"""Let FSDP2 of PyTorch 2.6, which needs GPUs, run on CPUs."""

import torch


def allow_cpus() -> None:
    if hasattr(torch.cpu.Stream, "record_event"):
        return
    from torch.distributed.fsdp._fully_shard import _fsdp_collectives as collectives

    torch.cpu.Stream.record_event = lambda _: None
    torch.cpu.Stream.wait_event = lambda _, event: None
    # That gloo cannot average. For float16, FSDP2 sums and divides instead.
    factors = collectives._get_gradient_divide_factors
    collectives._get_gradient_divide_factors = lambda shards, replicas, _: factors(shards, replicas, torch.float16)
