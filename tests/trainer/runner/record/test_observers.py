"""What a run tells while it goes on: each evaluation to a function, into a table, and to TensorBoard."""

import csv
import sys

import pytest

from topokit import design
from topokit.errors import InputError
from topokit_trainer import train

from support.cases.problems import blobs, linear, settings

RING = design("ring", 4)


def run(out, **parts):
    config = settings(steps=parts.pop("steps", 6), eval_every=2, checkpoint_every=2, out=out, **parts.pop("more", {}))
    return train(RING, config, model=linear, data=blobs(), **parts)


def table(folder):
    with (folder / "metrics.csv").open(newline="") as file:
        return list(csv.DictReader(file))


def test_each_evaluation_reaches_the_callback_and_the_csv_file(tmp_path):
    told, calls = [], iter(range(99))

    def figures(model):
        return {"late, with a comma": 0.5} if next(calls) > 1 else {}

    run(tmp_path, steps=4, on_evaluation=told.append, evaluate=figures)
    result = run(tmp_path, on_evaluation=told.append, evaluate=figures)
    assert told == result.metrics
    assert [row["step"] for row in told] == [0, 2, 4, 6]
    rows = table(tmp_path)
    assert [row["late, with a comma"] for row in rows] == ["", "", "0.5", "0.5"]
    for row, expected in zip(rows, told, strict=True):
        assert float(row["loss"]) == expected["loss"]
        assert {name for name, text in row.items() if text} == {name for name, v in expected.items() if v is not None}


@pytest.mark.integration
def test_tensorboard_shows_every_step_once_also_where_a_run_is_replaced(tmp_path):
    pytest.importorskip("tensorboard")
    from tensorboard.backend.event_processing.event_accumulator import EventAccumulator

    run(tmp_path, more={"tensorboard": True})
    result = run(tmp_path, more={"tensorboard": True, "overwrite": True, "seed": 1})
    events = EventAccumulator(str(tmp_path)).Reload()
    assert [event.step for event in events.Scalars("loss")] == [0, 2, 4, 6]
    assert [event.value for event in events.Scalars("loss")] == pytest.approx([row["loss"] for row in result.metrics])


def test_tensorboard_is_refused_where_it_cannot_work(tmp_path, monkeypatch):
    with pytest.raises(InputError, match="--tensorboard needs --out"):
        run(None, more={"tensorboard": True})
    monkeypatch.delitem(sys.modules, "torch.utils.tensorboard", raising=False)
    monkeypatch.setitem(sys.modules, "tensorboard", None)
    with pytest.raises(InputError, match="install it with pip install tensorboard"):
        run(tmp_path, more={"tensorboard": True})


@pytest.mark.parametrize(("algorithm", "local_steps"), [("allreduce", 1), ("dsgd", 6), ("dsgd", 7)])
def test_the_note_that_nodes_never_average_appears_only_if_true(algorithm, local_steps):
    lines = []
    run(None, report=lines.append, more={"algorithm": algorithm, "local_steps": local_steps})
    assert any("nodes never average" in line for line in lines) == (local_steps > 6)
