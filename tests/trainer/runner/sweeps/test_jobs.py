"""Sweeps on workers: local processes, emulated GPUs, and a Dask cluster on this machine."""

import json
import multiprocessing
import os
import signal
import subprocess
import sys
import threading
from pathlib import Path

import joblib
import pytest
import torch

from topokit.errors import InputError
from topokit_trainer import Problem, compare_runs, sweep

from support.devices.gpus import needs_emulator, require_devices

pytestmark = [pytest.mark.dist, pytest.mark.timeout(900)]

TESTS = Path(__file__).parents[3]
PARABOLA = Problem(lambda x, index: x - 1, 1, optimum=[1])
TASK = {"nodes": 4, "steps": 4, "gradients": "loop", "threads": 1}


@pytest.fixture
def new_children():
    """Return a function that lists the processes of this test. Earlier tests may have left their fork server."""
    earlier = set(multiprocessing.active_children())
    return lambda: set(multiprocessing.active_children()) - earlier


def curves(runs):
    return {run.name: [{**row, "seconds": 0} for row in run.rows] for run in runs.records}


def run_script(text, folder):
    """Run code as a notebook does: its definitions are in a module ``__main__`` that has no file."""
    environment = os.environ | {"PYTHONPATH": os.pathsep.join([str(TESTS), *sys.path])}
    done = subprocess.run([sys.executable, "-c", text], cwd=folder, env=environment, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    return done


@pytest.mark.integration
def test_jobs_give_the_runs_and_the_folders_of_a_sweep_in_turn(tmp_path, new_children):
    options = {"problem": PARABOLA, "lr": "tune", "seed": [0, 1], "nodes": 4, "steps": 3}
    options["evaluate"] = lambda model: {"position": model.x.item()}
    in_turn = sweep(["ring", "star"], out=tmp_path / "in turn", **options)
    before = signal.getsignal(signal.SIGINT), dict(os.environ)
    together = sweep(["ring", "star"], jobs=2, out=tmp_path / "together", **options)
    assert not new_children()
    assert (signal.getsignal(signal.SIGINT), dict(os.environ)) == before
    assert list(curves(together).items()) == list(curves(in_turn).items())
    assert (
        together.table(["lr"])[1] == compare_runs(tmp_path / "together").table(["lr"])[1] == [["ring", 1], ["star", 1]]
    )
    assert together.notes == [*in_turn.notes, "the seconds were measured beside other runs"]
    assert not any("--lr" in note for note in together.notes)  # as of the trial at 3, which ends worse than it began
    for file in (tmp_path / "in turn").glob("*/*"):
        other = tmp_path / "together" / file.parent.name / file.name
        assert other.exists()
        if file.name in ("method.json", "identity.json", "schedule.json"):
            assert other.read_bytes() == file.read_bytes()
    steps = []
    sweep(["ring", "star"], out=tmp_path / "together", on_step=steps.append, **options)
    assert not steps


@pytest.mark.integration
def test_a_killed_or_failing_worker_costs_only_its_own_run(tmp_path):
    def record(step):
        with open(tmp_path / "steps", "a") as file:
            file.write(f"{step}\n")

    methods = {
        "long": {"steps": 200, "on_step": record},
        "killed": {"on_step": lambda step: os.kill(os.getpid(), signal.SIGKILL)},
        "failing": {"on_step": lambda step: 1 / 0},
        "last": {},
    }
    with pytest.warns(RuntimeWarning) as warned:
        runs = sweep("ring", methods=methods, nodes=4, problem=PARABOLA, steps=2, jobs=2)
    assert list(runs.methods) == ["long", "last"]
    assert runs.missing == ["killed-seed0", "failing-seed0"]
    assert (tmp_path / "steps").read_text().split() == [str(step) for step in range(1, 201)]
    killed, failing = sorted((str(warning.message) for warning in warned), reverse=True)
    assert "its worker was killed" in killed
    assert "1 / 0" in failing


@pytest.mark.slow
def test_an_object_that_cannot_be_sent_is_named(new_children):
    lock = threading.Lock()
    with pytest.raises(InputError, match="on_step cannot be sent to a worker"):
        sweep("ring", nodes=4, problem=PARABOLA, seed=[0, 1], on_step=lambda step: lock.locked(), jobs=2)
    assert not new_children()


NOTEBOOK = """
import networkx as nx
import torch
from torch.utils.data import TensorDataset
from topokit_trainer import sweep
from topokit_trainer.runner.algorithms import Algorithm

torch.manual_seed(0)
inputs = torch.randn(200, 5)
data = TensorDataset(inputs, (inputs[:, 0] > 0).long())
WIDTH = 7

class Net(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.layers = torch.nn.Sequential(torch.nn.Linear(5, WIDTH), torch.nn.Dropout(), torch.nn.Linear(WIDTH, 2))

    def forward(self, x):
        return self.layers(x)

class Alone(Algorithm):
    name = "alone"

    def check(self, schedule, optimizer):
        pass

    def step(self, nodes, step):
        nodes.descend(step)

def norm(model):
    return {"norm": model.layers[0].weight.norm().item()}

methods = {
    "own graph": {"schedule": lambda nodes: nx.path_graph(nodes)},
    "own algorithm": {"algorithm": Alone},
    "own compressor": {"algorithm": "choco-sgd", "compressor": lambda x: (x.half().float(), 16 * x.numel())},
}
options = dict(methods=methods, nodes=4, model=Net, data=(data, data), evaluate=norm, gradients="loop", threads=1)
last = lambda runs: [{**run.rows[-1], "seconds": 0} for run in runs.records]
unbroken = last(sweep("ring", steps=6, **options))
assert len(unbroken) == 3
sweep("ring", steps=2, out="runs", **options)
sweep("ring", steps=4, out="runs", jobs=2, **options)
assert last(sweep("ring", steps=6, out="runs", **options)) == unbroken
"""


@pytest.mark.slow
def test_the_objects_of_a_notebook_work_and_runs_resume_with_other_jobs(tmp_path):
    run_script(NOTEBOOK, tmp_path)


ON_GPUS = """
import json
from support.devices import emulated_cuda
from support.devices.in_workers import DeviceReporter
from topokit_trainer import sweep

emulated_cuda.start(2)
runs = sweep("ring", nodes=4, steps=2, seed=range(4), gradients="loop", evaluate=DeviceReporter(2), jobs="all")
assert not any("GPUs" in note for note in runs.notes), runs.notes
print(json.dumps([[run.rows[-1]["worker"], run.rows[-1]["device"]] for run in runs.records]))
"""


@pytest.mark.slow
@needs_emulator
def test_the_workers_take_the_gpus_in_turn(tmp_path):
    require_devices()
    pairs = json.loads(run_script(ON_GPUS, tmp_path).stdout)
    assert len(pairs) == 4
    assert set(map(tuple, pairs)) == {(0, 0), (1, 1)}


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore::ResourceWarning")
def test_a_dask_cluster_gives_the_runs_of_a_sweep_in_turn(tmp_path, monkeypatch):
    distributed = pytest.importorskip("distributed")
    options = TASK | {"lr": "tune", "seed": [0, 1], "steps": 10}
    options["model"] = lambda: torch.nn.Sequential(torch.nn.Flatten(), torch.nn.Linear(64, 10))
    options["evaluate"] = lambda model: {"process": os.getpid()}
    on_loopback = {
        "host": "127.0.0.1",
        "dashboard_address": None,
        "scheduler_kwargs": {"dashboard_address": "127.0.0.1:0"},
    }
    with (
        distributed.LocalCluster(n_workers=2, threads_per_worker=1, local_directory=tmp_path, **on_loopback) as cluster,
        distributed.Client(cluster) as client,
    ):
        monkeypatch.chdir(tmp_path)  # the workers have another working folder
        with joblib.parallel_config(backend="dask"):
            on_cluster = sweep(["ring", "star"], out="runs", **options)
        workers = set(client.run(os.getpid).values())
    assert {run.rows[-1]["process"] for run in on_cluster.records} == workers
    in_turn = sweep(["ring", "star"], **options)
    for runs in (on_cluster, compare_runs("runs")):
        assert runs.table(["lr", "loss", "consensus"]) == in_turn.table(["lr", "loss", "consensus"])
        assert [run.name for run in runs.records] == [run.name for run in in_turn.records]


@pytest.mark.parametrize("configured", [{"n_jobs": 2}, {"backend": "threading", "n_jobs": -1}])
def test_joblib_that_is_configured_for_another_library_leaves_the_runs_in_this_process(configured):
    steps = []
    with joblib.parallel_config(**configured):
        sweep(["ring", "star"], problem=PARABOLA, nodes=4, steps=4, on_step=steps.append)
    assert steps == [1, 2, 3, 4] * 2


def test_a_backend_that_cannot_return_runs_as_they_finish_is_refused():
    with joblib.parallel_config(backend="multiprocessing"), pytest.raises(InputError, match="pass jobs=1"):
        sweep(["ring", "star"], problem=PARABOLA, nodes=4, steps=4, jobs=2)
