"""``compress_by="model"`` compresses one vector, however the optimizer groups the parameters."""

import pytest
import torch
from torch import nn

from topokit import design
from topokit_trainer import train
from topokit_trainer.compat.stored_runs import Rules
from topokit_trainer.runner import stored_run

from support.cases.problems import CLASSES, FEATURES, blobs, settings

GROUPS = {
    "one": lambda parameters: [parameters],
    "reversed": lambda parameters: [parameters[::-1]],
    "biases apart": lambda parameters: [parameters[1::2], parameters[::2]],
    "each apart": lambda parameters: [[p] for p in parameters],
}


def model():
    return nn.Sequential(nn.Linear(FEATURES, 6), nn.Tanh(), nn.Linear(6, CLASSES))


def run(groups, report=None, **changes):
    def optimizer(module):
        return torch.optim.SGD([{"params": group} for group in GROUPS[groups](list(module.parameters()))], 0.1)

    usual = {"algorithm": "sparq-sgd", "compressor": "top-k:0.1+sign", "compress_by": "model", "consensus_step": 0.3}
    config = settings(**(usual | {"steps": 6} | changes))
    final = train(design("base-2", 5), config, model=model, data=blobs(), optimizer=optimizer, report=report).final
    return final["bytes_sent_per_node"], final["loss"], final["consensus_distance"]


@pytest.mark.parametrize("changes", [{}, {"compressor": "rand-k:0.2", "trigger": "constant:2"}])
def test_groups_with_equal_settings_change_nothing(changes):
    expected, *others = (run(groups, **changes) for groups in GROUPS)
    assert others == [pytest.approx(expected, rel=1e-9)] * 3


@pytest.mark.integration
@pytest.mark.parametrize(("rules", "by"), [("0.11", "tensor"), ("0.14", "model")])
def test_a_stored_run_continues_as_it_began(rules, by, tmp_path, monkeypatch):
    stored = {"out": tmp_path, "checkpoint_every": 3}
    with monkeypatch.context() as patch:
        patch.setattr(stored_run, "CURRENT_RULES", Rules(rules))
        run("each apart", steps=3, overwrite=True, **stored)
    lines = []
    assert run("each apart", lines.append, **stored) == pytest.approx(run("one", compress_by=by), rel=1e-9)
    assert any("groups separately" in line for line in lines) == (by == "tensor")
