"""``compress_by="model"`` compresses one vector, however the optimizer groups the parameters."""

import pytest
import torch
from torch import nn

from topokit import design
from topokit_trainer import train

from support.cases.problems import CLASSES, FEATURES, blobs, settings

GROUPS = {
    "one": lambda parameters: [parameters],
    "reversed": lambda parameters: [parameters[::-1]],
    "biases apart": lambda parameters: [parameters[1::2], parameters[::2]],
    "each apart": lambda parameters: [[p] for p in parameters],
}


def model():
    return nn.Sequential(nn.Linear(FEATURES, 6), nn.Tanh(), nn.Linear(6, CLASSES))


def run(groups, **changes):
    def optimizer(module):
        return torch.optim.SGD([{"params": group} for group in GROUPS[groups](list(module.parameters()))], 0.1)

    usual = {"algorithm": "sparq-sgd", "compressor": "top-k:0.1+sign", "compress_by": "model", "consensus_step": 0.3}
    config = settings(**(usual | {"steps": 6} | changes))
    final = train(design("base-2", 5), config, model=model, data=blobs(), optimizer=optimizer).final
    return final["bytes_sent_per_node"], final["loss"], final["consensus_distance"]


@pytest.mark.parametrize("changes", [{}, {"compressor": "rand-k:0.2", "trigger": "constant:2"}])
def test_groups_with_equal_settings_change_nothing(changes):
    expected, *others = (run(groups, **changes) for groups in GROUPS)
    assert others == [pytest.approx(expected, rel=1e-9)] * 3
