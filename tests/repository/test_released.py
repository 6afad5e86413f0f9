"""The schedules, links, runs and states of the first release open. `test_released_files.py` has those of the others."""

import json
import shutil
from pathlib import Path
from zipfile import ZipFile

import numpy as np
import pytest
import torch

from topokit import Schedule, __version__, analyze, design
from topokit.network import Network
from topokit.schedule.compat import is_hash_of
from topokit_trainer import TrainConfig, train

from support.gossip.workers import upgraded
from support.processes.ranks import run_ranks

pytestmark = pytest.mark.integration

RELEASED = Path(__file__).parents[1] / "data" / "released"
FILES = json.loads((RELEASED / "rounds.json").read_text())


@pytest.mark.parametrize("name", FILES)
def test_schedule_files(name, tmp_path):
    before, schedule = FILES[name], Schedule.load(RELEASED / "schedules" / name)
    assert is_hash_of(schedule, before["hash"])
    assert (schedule.nodes, schedule.kind) == (before["nodes"], before["kind"])
    for t, edges in before["rounds"].items():
        matrix = schedule.round(int(t))
        target, source, weight = zip(*edges, strict=True)
        assert (matrix.target.tolist(), matrix.source.tolist()) == (list(target), list(source))
        np.testing.assert_allclose(matrix.weight, weight, rtol=1e-15)
    schedule.save(tmp_path / name)
    assert is_hash_of(Schedule.load(tmp_path / name), before["hash"])


def test_a_certificate_is_checked_again():
    report = analyze(Schedule.load(RELEASED / "schedules" / "certificate.json"))
    assert report.optimality.sentence().startswith(
        "proved: no symmetric weights on these 12 edges have a SLEM below 0.6925"
    )


def test_a_links_file():
    network = Network.load(RELEASED / "links.csv")
    assert network.nodes == 2


@pytest.mark.dist
def test_a_mixer_goes_on_with_another_version():
    digest = "sha256:78cd6bc9c27eb8466b8dbdad388263cfaa24626479a4ca0aced616b3cde92a62"
    state = {"version": 1, "schedule": digest, "name": "one-peer-exponential-2", "steps": 5, "rounds": 5}
    state |= {"compressed": None, "outer": None}
    assert run_ranks(upgraded, 2, "one-peer-exponential", state) == [6, 6]


def test_an_interrupted_run_goes_on(tmp_path, monkeypatch):
    """The run was stopped after 15 of 20 steps; its last checkpoint is that of step 10."""
    monkeypatch.setattr("topokit.building.apply_weights.__version__", "99.0")
    shutil.copytree(RELEASED / "run", tmp_path / "run")
    x = torch.randn((60, 6), generator=torch.Generator().manual_seed(0), dtype=torch.float64).float()
    data = torch.utils.data.TensorDataset(x, (x[:, 0] > 0).long() + 2 * (x[:, 1] > 0).long())
    settings = {"steps": 20, "eval_every": 5, "checkpoint_every": 10, "batch_size": 5, "momentum": 0.9, "lr": 0.05}
    said = []
    with pytest.warns(RuntimeWarning, match="cannot check whether model changed"):  # the folder has no hash of it
        result = train(
            design("ring", 5),
            TrainConfig(**settings, out=str(tmp_path / "run")),
            data=(data, data),
            model=lambda: torch.nn.Linear(6, 4),
            report=said.append,
        )
    assert any("step 10" in line for line in said)
    finished = json.loads((RELEASED / "run-finished.json").read_text())
    for name in ("loss", "accuracy", "consensus_distance", "train_loss", "bytes_sent_per_node"):
        assert result.final[name] == pytest.approx(finished[name], rel=1e-4), name


def test_an_archive_written_with_an_old_numpy(tmp_path):
    """Before 2.2, NumPy stored the argument allow_pickle of topokit 0.1.0 as one more array."""
    with np.load(RELEASED / "schedules" / "binary.npz") as archive, ZipFile(tmp_path / "old.npz", "w") as old:
        for name, array in {**archive, "allow_pickle": np.array(False)}.items():
            with old.open(f"{name}.npy", "w") as file:
                np.save(file, array)
    assert is_hash_of(Schedule.load(tmp_path / "old.npz"), FILES["binary.npz"]["hash"])


def test_the_version_is_the_same_everywhere():
    root = Path(__file__).parents[2]
    assert f'\nversion = "{__version__}"\n' in (root / "pyproject.toml").read_text()
    assert f"\nversion: {__version__}\n" in (root / "CITATION.cff").read_text()
    assert f"version = {{{__version__}}}" in (root / "docs" / "bibliography.md").read_text(encoding="utf-8")
    assert f"\n## {__version__}\n" in (root / "CHANGELOG.md").read_text(encoding="utf-8")
