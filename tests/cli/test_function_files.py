"""A file below the current folder works wherever ``module:function`` does."""

import re
import subprocess
import sys
from pathlib import Path

import networkx as nx
import numpy as np
import pytest

import topokit
from topokit.errors import InputError
from topokit.system import shell
from topokit_trainer import TrainConfig

CODE = """
import networkx as nx
import numpy as np

def lazy(graph):
    return np.eye(len(graph)) - nx.laplacian_matrix(graph) / 8

def circle(nodes, step=1):
    return nx.circulant_graph(nodes, [1, step])

def model():
    import torch
    return torch.nn.Sequential(torch.nn.Flatten(), torch.nn.Linear(64, 10))

def halves(tensor):
    return tensor.half().float(), 16 * tensor.numel()
"""
MODULES = ("trials", "trials.mine", "my-trials 2", "my-trials 2.mine", "own_circles")


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    for file in ("trials/mine.py", "my-trials 2/mine.py", "own_circles.py", "code/mine.py", "v1.2/mine.py"):
        (tmp_path / file).parent.mkdir(exist_ok=True)
        (tmp_path / file).write_text(CODE)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", list(sys.path))
    yield
    for module in MODULES:
        sys.modules.pop(module, None)


@pytest.mark.parametrize("file", ["trials/mine.py", "./trials/mine.py", "my-trials 2/mine.py", "own_circles.py", None])
def test_topologies_and_weightings(run, file):
    file = file or Path("trials/mine.py").absolute()
    expected = np.eye(7) - nx.laplacian_matrix(nx.circulant_graph(7, [1, 2])) / 8
    schedule = topokit.design(f"{file}:circle:step=2", 7, weights=f"{file}:lazy")
    assert np.allclose(schedule, expected)
    assert not set(schedule.name) & set("/\\:")  # printed commands name files after it
    assert run("design", f"{file}:circle:step=2", "-n", 7, "--weights", f"{file}:lazy", "-o", "a.json").status == 0
    assert topokit.as_schedule("a.json") == schedule
    assert run("compare", "ring", f"{file}:circle", "-n", 7).status == 0


def test_a_topology_within_another():
    by_file = topokit.as_schedule("pairwise:graph=trials/mine.py:circle:step=2", 7)
    assert by_file == topokit.as_schedule("pairwise:graph=trials.mine:circle:step=2", 7)


@pytest.mark.parametrize("setting", ["model", "data", "loss", "problem", "algorithm", "compressor"])
def test_settings_store_the_name_of_the_module(setting):
    others = {"algorithm": "choco-sgd"} if setting == "compressor" else {}
    config = TrainConfig(**others, **{setting: "trials/mine.py:own"})
    assert getattr(config, setting) == "trials.mine:own"


@pytest.mark.integration
def test_a_sweep_continues_with_the_name_of_the_module(run):
    command = ("train", "ring", "-n", 4, "--algorithm", "choco-sgd", "--consensus-step", 0.5, "--out", "runs")
    for file, steps in (("./trials/mine.py", 2), ("trials.mine", 3)):
        done = run(
            *command, "--model", f"{file}:model", "--compressor", "sign,./trials/mine.py:halves", "--steps", steps
        )
        assert done.status == 0, done.stderr
    assert len(list(Path("runs").glob("*/config.json"))) == 2


@pytest.mark.integration
@pytest.mark.parametrize("file", ["../trials/mine.py", "code/mine.py", "v1.2/mine.py"])
def test_the_advice_for_another_file_works(run, monkeypatch, file):
    if file.startswith(".."):
        monkeypatch.chdir("code")
        Path("mine.py").unlink()
    # Other tests leave modules of this name behind, and the advice would then be to rename the file.
    monkeypatch.delitem(sys.modules, "mine", raising=False)
    sys.path[:] = [folder for folder in sys.path if not Path(folder, "mine.py").exists()]
    error = run("design", "grid", "-n", 4, "--weights", f"{file}:lazy").stderr
    setting, function = re.search(r"run `(.*)`, and pass (\S+)", error).groups()
    command = shell.join([sys.executable, "-m", "topokit_cli", "design", "grid", "-n", "4", "--weights", function])
    subprocess.run(f"{setting} && {command}", shell=True, check=True, capture_output=True)


def test_a_missing_or_hidden_file_is_named():
    Path("random.py").write_text(CODE)
    for file, message in {
        "trials/absent.py": "there is no file trials/absent.py",
        "absent.py": "there is no file absent.py",
        r"C:\absent\mine.py": r"there is no file C:\absent\mine.py",
        "random.py": "give random.py a name that no other module has",
    }.items():
        with pytest.raises(InputError, match=re.escape(message)):
            topokit.design(f"{file}:circle", 4)
