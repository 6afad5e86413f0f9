"""The choice of an engine stops no model that the requested engine can train."""

from functools import partial

import numpy as np
import pytest
import torch
from torch import nn

from topokit import design

from support.cases.held_generators import NODES, trainer_of
from support.runner.workers import final_parameters


class NeedsContiguousRows(nn.Module):
    def forward(self, x):
        assert x.is_contiguous()
        return x


def model():
    return nn.Sequential(nn.Linear(3, 4), NeedsContiguousRows(), nn.Dropout(), nn.Linear(4, 1))


@pytest.mark.parametrize("engine", ["auto", "loop"])
def test_an_assertion_that_fails_under_vmap_selects_the_loop(engine):
    trainer = trainer_of(model, design("ring", NODES), gradients=engine)
    trainer.run()
    assert trainer.nodes.engine.name == "loop"
    assert trainer.nodes.engine.streams is None


def with_unused_norm():
    layer = nn.Linear(3, 1)
    layer.unused = nn.BatchNorm1d(3)
    return layer


def test_a_model_with_an_unused_norm_can_be_compiled(monkeypatch):
    monkeypatch.setattr(torch, "compile", partial(torch.compile, backend="eager"))
    found = []
    for engine in ("loop", "compiled"):
        trainer = trainer_of(with_unused_norm, design("ring", NODES), gradients=engine)
        trainer.run()
        found.append(final_parameters(trainer))
    assert (trainer.nodes.engine.name, trainer.nodes.engine.failure) == ("compiled", None)
    np.testing.assert_allclose(*found, atol=1e-12)
