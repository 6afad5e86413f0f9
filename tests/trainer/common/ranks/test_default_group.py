"""The options with which the default process group is created. The GPU and PyTorch's version are mocked."""

import os
from types import SimpleNamespace
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from torch.torch_version import TorchVersion

from topokit_trainer.common.ranks.default_group import make_group

NONBLOCKING = "TORCH_NCCL_USE_COMM_NONBLOCKING"


@pytest.mark.parametrize(
    ("version", "given", "expected"), [("2.7.0+cu126", None, "0"), ("2.7.0", "1", "1"), ("2.7.1", None, None)]
)
def test_nccl_is_blocking_on_pytorch_2_7_0(version, given, expected):
    store = dist.TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False)
    launcher = {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(store.port), "TORCHELASTIC_USE_AGENT_STORE": "True"}
    seen = []

    def init_process_group(*_, **__):
        seen.append(os.environ.get(NONBLOCKING))

    with (
        mock.patch.dict(os.environ, launcher, RANK="0", WORLD_SIZE="1"),
        mock.patch.object(torch, "__version__", TorchVersion(version)),
        mock.patch.object(torch.cuda, "get_device_properties", return_value=SimpleNamespace(uuid="one")),
        mock.patch.object(dist, "init_process_group", init_process_group),
    ):
        os.environ.pop(NONBLOCKING, None)
        if given is not None:
            os.environ[NONBLOCKING] = given
        make_group(torch.device("cuda", 0), "nccl", timeout=20)
    assert seen == [expected]
