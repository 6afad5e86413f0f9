"""The demonstration of `make demo`, with few steps and in one process."""

import json

import pytest

from topokit_cli.demo import RUNS, run_demo

from support.commands.quick_commands import leave_unpainted


def test_the_demonstration_designs_proves_plots_and_trains(tmp_path, monkeypatch, capsys):
    leave_unpainted(monkeypatch)
    monkeypatch.setenv("TTY_COMPATIBLE", "1")
    monkeypatch.setenv("TERM", "dumb")
    folder = tmp_path / "my demo"
    assert run_demo(folder, steps=3, processes=1) == 0
    printed = capsys.readouterr().out
    for answer in ("(sdp) has the largest", "learned-8 has a spectral gap", "(proved)", "not exact after", "Measured:"):
        assert answer in printed
    for picture in ("spectra", "rounds", "training"):
        assert (folder / f"{picture}.png").exists()
    runs = (*RUNS, "processes")
    found = {run: json.loads((folder / run / "metrics.jsonl").read_text().splitlines()[-1]) for run in runs}
    assert {row["step"] for row in found.values()} == {3}
    assert found["learned"]["consensus_distance"] < found["lab"]["consensus_distance"]
    assert found["processes"]["loss"] == pytest.approx(found["best"]["loss"], rel=1e-5)
