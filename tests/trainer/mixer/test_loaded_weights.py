"""Weights that are written in place before the first step count as loaded, even without a backward pass."""

import pytest
import torch
from torch import nn

from topokit_trainer.mixer.model_tensors import ModelTensors
from topokit_trainer.mixer.replica import Replica
from topokit_trainer.mixer.settings import Settings

pytestmark = pytest.mark.integration


def test_the_loaded_weights_are_those_before_the_first_optimizer_step():
    model = nn.Linear(1, 1, bias=False)
    replica = Replica(ModelTensors(model), None, Settings(every=1))
    loaded = replica.watch_loads()
    nn.init.constant_(model.weight, 5.0)
    model.weight.grad = torch.ones(1, 1)
    optimizer = torch.optim.SGD(model.parameters(), lr=1.0)
    optimizer.step()
    optimizer.step()
    (stack,) = loaded.take()
    assert (stack[0, 0].item(), model.weight.item()) == (5.0, 3.0)
