"""The time-out that a run gives to its process group."""

from unittest import mock

import pytest
import torch.distributed as dist

from topokit_trainer import TrainConfig
from topokit_trainer.runner.ranks.process_group import open_world

from support.processes.ranks import run_ranks

pytestmark = [pytest.mark.integration, pytest.mark.gpu, pytest.mark.dist]


def seconds_of_the_group(config):
    with mock.patch.object(dist, "init_process_group", wraps=dist.init_process_group) as init, open_world(config):
        return init.call_args.kwargs["timeout"].total_seconds()


@pytest.mark.parametrize(
    ("device", "backend", "timeout", "seconds"),
    [("cuda", "nccl", None, 600), ("cuda", "nccl", 60, 60), ("cpu", "gloo", None, 60)],
)
def test_nccl_keeps_its_ten_minutes_unless_a_timeout_is_passed(device, backend, timeout, seconds):
    config = TrainConfig(device=device, backend=backend, timeout=timeout)
    assert run_ranks(seconds_of_the_group, 1, config, gpus=1) == [seconds]
