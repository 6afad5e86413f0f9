"""A run says if the rounding of its messages keeps the nodes from a good model, and only then."""

import pytest
import torch
from torch.utils.data import TensorDataset

from topokit_trainer import train

pytestmark = pytest.mark.integration

DECAYING = {"optimizer": "adam", "lr": 0.05, "lr_schedule": "cosine", "steps": 250, "eval_every": 250}


def regression(decades):
    """Return a linear task whose columns' deviations span so many `decades`."""
    generator = torch.Generator().manual_seed(1)
    x = torch.randn(1800, 16, generator=generator)
    y = x @ torch.randn(16, 1, generator=generator) + 0.05 * torch.randn(1800, 1, generator=generator)
    x *= torch.logspace(0, decades, 16)
    data = TensorDataset(x[:1500], y[:1500]), TensorDataset(x[1500:], y[1500:])
    return {"data": data, "model": lambda: torch.nn.Linear(16, 1), "correct_drift": True, **DECAYING}


@pytest.mark.parametrize(
    ("task", "are_nodes_worse", "is_noted"),
    [
        (regression(2), True, True),
        (regression(0), False, False),
        ({"lr": 0.2, "momentum": 0.9, "steps": 60}, True, False),
    ],
    ids=["unscaled columns", "scaled columns", "drift"],
)
def test_a_note_names_the_rounding_if_it_makes_the_nodes_worse(task, are_nodes_worse, is_noted):
    lines = []
    options = {"nodes": 8, "partition": "sorted", "message_dtype": "int8", "gradients": "vmap"}
    final = train("ring", report=lines.append, **options, **task).final
    assert (final["node_loss_mean"] > 1.5 * final["loss"]) == are_nodes_worse
    assert any(line.startswith("note: the rounding of int8 messages") for line in lines) == is_noted
