"""A problem leaves the cores to NumPy."""

import pytest
import torch

from topokit_trainer import TrainConfig, train


@pytest.mark.parametrize(("threads", "used"), [(None, 1), (2, 2)])
def test_pytorch_uses_one_thread_by_default_and_only_during_the_run(threads, used):
    before = torch.get_num_threads()
    seen = []
    torch.set_num_threads(3)
    try:
        config = TrainConfig(problem="quadratic", steps=1, threads=threads)
        train("ring", config, nodes=4, on_step=lambda step: seen.append(torch.get_num_threads()))
        assert (seen, torch.get_num_threads()) == ([used], 3)
    finally:
        torch.set_num_threads(before)
