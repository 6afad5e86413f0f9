"""After one NaN batch, a rank trains on, because the mixer resets its optimizer too."""

import pytest
import torch
from torch import nn
from torch.optim import SGD, Adagrad, Adam

from topokit_trainer.gossip import GossipMixer

from support.gossip.workers import rank, run_all
from support.mixer.installed import set_switch

pytestmark = [pytest.mark.dist, pytest.mark.integration]

CASES = {
    "momentum": (SGD, {"lr": 0.05, "momentum": 0.5}, {}),
    "adagrad": (Adagrad, {"lr": 2.0}, {}),
    "overlap": (Adam, {"lr": 0.3}, {}, True),
    "outer": (SGD, {"lr": 0.05, "momentum": 0.5}, {"outer": "average", "every": 2}),
    "compressed": (SGD, {"lr": 0.05, "momentum": 0.5}, {"compressor": "int:8", "consensus_step": 1.0}),
}


def train(kind, settings, options, overlaps=False):
    """Give the number of rounds that have replaced this rank's weight, and the mean. The targets are 0 and 10."""
    model = nn.Linear(1, 1, bias=False)
    nn.init.constant_(model.weight, 5.0)
    optimizer = kind(model.parameters(), **settings)
    mixer = GossipMixer(model, "complete", **options)
    replaced = 0
    for step in range(80):
        if overlaps:
            mixer.start()
        optimizer.zero_grad()
        x = torch.tensor([torch.nan if (rank(), step) == (1, 5) else 1.0])
        (model(x) - 10 * rank()).square().sum().backward()
        if overlaps:
            replaced += mixer.finish().replaced
        optimizer.step()
        if not overlaps:
            replaced += mixer.mix().replaced
    with mixer.averaged():
        return replaced, model.weight.item()


@pytest.fixture(scope="module")
def found():
    calls = {name: (train, *case) for name, case in CASES.items()}
    return run_all(2, calls, timeout=120)


@pytest.mark.parametrize("name", CASES)
def test_the_rank_loses_only_one_round(found, name):
    assert [replaced for replaced, _ in found[name]] == [0, 1]
    assert found[name][0][1] > 3  # without rank 1, the weight would end at 0


def test_without_the_checks_it_loses_one_more():
    found = run_all(2, {"off": (set_switch, "0"), "run": (train, *CASES["momentum"])}, timeout=120)
    assert found["run"] == ((0, pytest.approx(5, abs=0.01)), (2, pytest.approx(5, abs=0.01)))
