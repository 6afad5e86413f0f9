"""Two ranks, one of which waits in vain."""

from datetime import timedelta

import pytest
import torch
import torch.distributed as dist

from topokit_trainer.common import torch_private


def changed_timeout():
    """On rank 0, return the group's new time-out, and the error of an all-reduce that rank 1 never joins."""
    dist.init_process_group("gloo")
    dist.barrier()
    store = torch_private.default_store()
    if dist.get_rank() == 1:
        store.set("ready", "")
        return store.wait(["done"])
    store.wait(["ready"])
    dist.group.WORLD.set_timeout(timedelta(milliseconds=50))
    with pytest.raises(RuntimeError) as error:
        dist.all_reduce(torch.ones(1))
    store.set("done", "")
    return torch_private.timeout_of(dist.group.WORLD, torch.device("cpu")), str(error.value)
