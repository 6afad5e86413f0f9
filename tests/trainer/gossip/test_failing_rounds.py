"""The mixer on a schedule with failures, against the product of its rounds."""

import numpy as np
import pytest
import torch
import torch.distributed as dist

from topokit import InputError, with_failures
from topokit_trainer.gossip import GossipMixer

from support.processes.ranks import run_ranks

NAMES = ("ring", "one-peer-exponential")
ROUNDS = 10


def failing(name):
    return with_failures(name, 4, link_failures=0.5, node_failures=0.2)


def mixed_rows(*_):
    rows = []
    for name in NAMES:
        model = torch.nn.Linear(4, 1, bias=False)
        mixer = GossipMixer(model, failing(name))
        with torch.no_grad():
            model.weight.copy_(torch.eye(4)[dist.get_rank()])
        for _ in range(ROUNDS):
            mixer.mix()
        rows.append(model.weight[0].tolist())
    for settings in ({"compressor": "top-k:0.5"}, {"outer": "diloco", "every": 2}):
        with pytest.raises(InputError, match="omit the failures"):
            GossipMixer(model, failing("ring"), **settings)
    return rows


@pytest.mark.integration
def test_ranks_apply_the_drawn_rounds():
    found = np.array(run_ranks(mixed_rows, 4))
    for k, name in enumerate(NAMES):
        rounds = [failing(name).round(t).to_dense() for t in range(ROUNDS)]
        assert found[:, k] == pytest.approx(np.linalg.multi_dot(rounds[::-1]), abs=1e-6)
