"""A key such as "total" of ``{node: {label: count}}`` was left out up to topokit 0.17. Its runs still resume."""

import json

import pytest

from topokit_trainer import train
from topokit_trainer.runner.folder.stored_run import SPLIT_FILE


@pytest.mark.integration
def test_a_run_without_a_stored_split_leaves_out_the_totals(tmp_path, monkeypatch):
    counts = {k: {"0": 20 + k, "1": 30 - 2 * k, "total": 50 - k} for k in range(3)}
    (tmp_path / "counts.json").write_text(json.dumps(counts))
    options = {"nodes": 3, "partition": tmp_path / "counts.json", "batch_size": 4}

    def without_totals(nodes, **_):
        return {node: {"0": row["0"], "1": row["1"]} for node, row in json.loads(nodes).items()}

    with monkeypatch.context() as old_release:
        old_release.setattr("topokit.skew.counts.read_json", without_totals)
        train("ring", steps=2, out=tmp_path / "run", **options)
        unbroken = train("ring", steps=4, **options)
    (tmp_path / "run" / SPLIT_FILE).unlink()
    resumed = train("ring", steps=4, out=tmp_path / "run", **options)
    assert resumed.final["loss"] == pytest.approx(unbroken.final["loss"], rel=1e-4)
