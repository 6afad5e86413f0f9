"""A run that goes on with another number of ranks ends where it would have ended with the first."""

import json

import numpy as np
import pytest

from topokit import design
from topokit_trainer import Trainer

from support.cases.problems import blobs, linear, settings
from support.processes.ranks import run_ranks
from support.runner.breaking import break_off
from support.runner.workers import train_on

SCHEDULE = design("one-peer-exponential", 4)
ROW = 8 * 18  # bytes of a node's parameters
STOP, SAVED = 10, 8
PARTS = {"model": linear, "data": blobs()}


def config_for(folder):
    return settings(steps=12, eval_every=6, checkpoint_every=4, perturb=0.1, momentum=0.9, out=folder)


def without_place(rows):
    """Evaluations without what depends on the number of ranks."""
    return [
        {k: v for k, v in row.items() if v is not None and k not in ("seconds", "bytes_on_the_wire")} for row in rows
    ]


@pytest.fixture(scope="module")
def straight(tmp_path_factory):
    trainer = Trainer(SCHEDULE, config_for(tmp_path_factory.mktemp("straight")), **PARTS)
    trainer.run()
    return trainer


def wire(steps, size):
    """Bytes between ranks after so many steps: messages of a one-peer graph whose ends are on different ranks."""
    share = SCHEDULE.nodes // size
    count = 0
    for step in range(steps):
        matrix = SCHEDULE.round(step)
        count += np.count_nonzero(matrix.target // share != matrix.source // share)
    return count * ROW


@pytest.mark.dist
@pytest.mark.parametrize(("first", "second"), [pytest.param(4, 2, marks=pytest.mark.slow), (1, 2)])
def test_a_run_resumes_with_another_number_of_ranks(tmp_path, straight, first, second):
    config = config_for(tmp_path)
    if first == 1:
        break_off(Trainer(SCHEDULE, config, **PARTS), STOP)
    else:
        run_ranks(train_on, first, SCHEDULE, config, PARTS, STOP)
    header = json.loads((tmp_path / "checkpoints" / f"step-{SAVED:08d}" / "run.json").read_text())
    share = SCHEDULE.nodes // first
    assert header["places"] == {
        f"rank-{rank:05d}.pt": list(range(rank * share, (rank + 1) * share)) for rank in range(first)
    }
    ranks = run_ranks(train_on, second, SCHEDULE, config, PARTS)
    found = np.concatenate([rank[0] for rank in ranks])
    expected = np.concatenate([p.numpy() for p in straight.nodes.parameters], axis=1)
    assert [rank[2] for rank in ranks] == [SAVED] * second
    assert np.abs(found - expected).max() < 1e-12
    assert all(rank[3] == straight.nodes.bytes_per_node for rank in ranks)
    # The figures, among them the training loss since step 6, of which two steps were taken by other ranks.
    metrics = ranks[0][1]
    assert [row["step"] for row in metrics] == [0, 6, 12]
    for here, there in zip(without_place(metrics), without_place(straight.folder.rows), strict=True):
        assert here == pytest.approx(there, rel=1e-12, abs=1e-15)
    between = wire(SAVED, first) + wire(12, second) - wire(SAVED, second)
    assert sum(rank[4] for rank in ranks) == metrics[-1]["bytes_on_the_wire"] == between
    assert between > 0
