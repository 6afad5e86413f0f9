"""A DataLoader's workers get the user's dataset as they do in a plain loop."""

import multiprocessing
import os
import resource
import sys

import numpy as np
import pytest
import torch
from torch.utils.data import DataLoader, RandomSampler, Subset, TensorDataset

from topokit.errors import InputError
from topokit_trainer import train
from topokit_trainer.runner.launch.forked import start_program

from support.cases.own_files import OnFile, open_in_worker
from support.cases.own_models import CASES, PAIRS, RAGGED, SIZE, Net, X, Y
from support.cases.problems import settings

pytestmark = pytest.mark.filterwarnings("ignore:This DataLoader will create", "ignore:.*is multi-threaded")


def run(data, model=Net, nodes=3, **changes):
    lines = []
    config = settings(**{"steps": 6, "batch_size": 2, "eval_every": 3} | changes)
    result = train("ring", config, nodes=nodes, data=data, model=model, report=lines.append)
    return [[row["loss"], row.get("validation_loss", 0)] for row in result.metrics], "\n".join(lines)


@pytest.mark.integration
def test_no_part_of_a_run_reads_in_the_parent(tmp_path):
    options = {"model": None, "partition": "sorted", "validate": True, "split_eval": True}
    expected, _ = run((Subset(PAIRS, range(6, SIZE)), Subset(PAIRS, range(6))), **options)
    whole = OnFile("binary", tmp_path)
    data = DataLoader(Subset(whole, range(6, SIZE)), 2, shuffle=True, num_workers=2), Subset(whole, range(6))
    children = set(multiprocessing.active_children())
    found, report = run(data, out=tmp_path / "run", **options)
    assert found == expected
    assert whole.file is None
    assert "DataLoader" not in report
    assert set(multiprocessing.active_children()) <= children


@pytest.mark.integration
def test_worker_init_fn_prepares_the_dataset(tmp_path):
    loader = DataLoader(OnFile("zip", tmp_path, is_lazy=False), SIZE, num_workers=1, worker_init_fn=open_in_worker)
    assert run((loader, loader))[0] == run((PAIRS, PAIRS))[0]


class Batched(TensorDataset):
    def __getitems__(self, indices):
        return -X[indices], Y[indices]


def test_getitems_reads_the_batches():
    loader = DataLoader(Batched(X, Y), SIZE, collate_fn=tuple)
    plain = TensorDataset(-X, Y)
    assert run((loader, loader), validate=True)[0] == run((plain, plain), validate=True)[0]


def test_unused_settings_are_named():
    first = DataLoader(PAIRS, 2, num_workers=2, timeout=5, generator=torch.Generator())
    _, report = run((first, DataLoader(PAIRS, 5, sampler=RandomSampler(PAIRS, num_samples=7), drop_last=True)))
    assert "not used from the training DataLoader: num_workers and shuffle=False" in report
    assert "not used from the test DataLoader: drop_last and sampler" in report


@pytest.mark.integration
def test_workers_after_a_run_without_them_get_a_warning(tmp_path):
    data = OnFile("memory map", tmp_path), PAIRS
    run(data)
    with pytest.warns(RuntimeWarning, match="an earlier run has read the training data without workers"):
        run(data, loader_workers=1)


@pytest.mark.integration
def test_a_refusal_in_a_worker_has_no_traceback():
    with pytest.raises(InputError, match=r"^samples cannot be stacked"):
        run((RAGGED, RAGGED), loader_workers=1)


@pytest.mark.slow
def test_padded_batches_of_many_nodes_need_few_open_files():
    case = CASES["collate_fn"]
    data = DataLoader(list(RAGGED) * 20, 2, collate_fn=case.data.collate_fn), case.data
    options = {"nodes": 200, "steps": 3, "average_only": True, "partition": "sorted"}
    limits = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (256, limits[1]))
    try:
        found, _ = run(data, case.model, loader_workers=2, **options)
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, limits)
    np.testing.assert_array_equal(found, run(data, case.model, **options)[0])


@pytest.mark.slow
@pytest.mark.timeout(400)
def test_workers_can_be_spawned(tmp_path):
    options = {"num_workers": 1, "worker_init_fn": open_in_worker, "multiprocessing_context": "spawn"}
    loader = DataLoader(OnFile("memory map", tmp_path, is_lazy=False), 2, **options)
    assert (
        run((loader, PAIRS), out=tmp_path / "run", partition="sorted")[0] == run((PAIRS, PAIRS), partition="sorted")[0]
    )


@pytest.mark.parametrize(
    ("chosen", "of_loader", "expected"), [("spawn", None, "spawn"), (None, None, "fork"), ("spawn", "fork", "fork")]
)
@pytest.mark.skipif(sys.platform != "linux", reason="other systems have other defaults")
def test_workers_follow_the_start_method_of_the_script(monkeypatch, chosen, of_loader, expected):
    def start(process):
        raise InterruptedError(type(process).__name__)

    loader = DataLoader(Subset(RAGGED, range(SIZE)), 2, num_workers=1, multiprocessing_context=of_loader)
    monkeypatch.setattr(multiprocessing.process.BaseProcess, "start", start)
    before = multiprocessing.get_start_method(allow_none=True)
    multiprocessing.set_start_method(chosen, force=True)
    try:
        with pytest.raises(InterruptedError, match=f"{expected.title()}Process"):
            run((loader, loader))
    finally:
        multiprocessing.set_start_method(before, force=True)


@pytest.mark.integration
def test_a_launched_program_chooses_its_own_start_method(tmp_path):
    (tmp_path / "program.py").write_text("import multiprocessing\nmultiprocessing.set_start_method('spawn')")
    process = start_program([str(tmp_path / "program.py")], os.environ)
    process.join(200)
    assert process.exitcode == 0
