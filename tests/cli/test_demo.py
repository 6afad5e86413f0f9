"""The demonstration of `make demo`, with few steps and in one process."""

import json

from topokit_cli.demo import RUNS, run_demo

from support.commands.quick_commands import leave_unpainted


def test_the_demonstration_trains_on_both_topologies_and_draws_them(tmp_path, monkeypatch, capsys):
    leave_unpainted(monkeypatch)
    assert run_demo(tmp_path, steps=3, processes=1) == 0
    assert "SLEM" not in "".join(capsys.readouterr())  # no table of the demonstration has it
    for picture in ("rounds", "consensus", "training"):
        assert (tmp_path / f"{picture}.png").exists()
    runs = (*RUNS, "1-processes")
    found = {run: json.loads((tmp_path / run / "metrics.jsonl").read_text().splitlines()[-1]) for run in runs}
    assert {row["step"] for row in found.values()} == {3}
    assert found["all-reduce"]["consensus_distance"] < 1e-6 < found["one-peer"]["consensus_distance"]
    assert found["one-peer"]["consensus_distance"] < found["ring"]["consensus_distance"]
    assert found["1-processes"]["loss"] == found["one-peer"]["loss"]
