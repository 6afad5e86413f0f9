"""A new thread starts on GPU 0, so each thread that uses a rank's GPU must select it first."""

from queue import SimpleQueue
from types import SimpleNamespace

import pytest
import torch

from topokit_trainer.common.averaging.pairwise import PairwiseGossip
from topokit_trainer.gossip.coordinator import Coordinator

from support.devices.gpus import needs_two_devices

pytestmark = [pytest.mark.integration, pytest.mark.gpu, needs_two_devices]


def test_a_gossip_thread_never_returns_to_gpu_0():
    device = torch.device("cuda", 1)
    selected = SimpleQueue()
    set_stream = torch.cuda.set_stream

    def record(stream):
        set_stream(stream)
        selected.put(stream.device)

    gossip = SimpleNamespace(state=SimpleNamespace(device=device), _stream=torch.cuda.Stream(device))
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(torch.cuda, "set_stream", record)
        PairwiseGossip._start_thread(gossip, lambda: None)
        # The thread sets its own stream, and finally restores the streams from before.
        devices = [selected.get(timeout=60) for _ in range(2)]
    assert devices == [device, device]


def test_the_watchdog_queries_events_on_its_ranks_gpu():
    closed = SimpleNamespace(wait=lambda _: True)
    coordinator = SimpleNamespace(world=SimpleNamespace(device=torch.device("cuda", 1)), _closed=closed)
    with torch.cuda.device(0):
        Coordinator._run_watchdog(coordinator)
        assert torch.cuda.current_device() == 1
