"""Benchmarks run at tiny sizes, and say what they need."""

import getpass
import json
import socket
from importlib import import_module
from xml.etree import ElementTree

import bench_gpu
import bench_virtual
import pytest
import torch
from timing import emulated_hosts, show

from support.devices.gpus import needs_emulator, require_devices

pytestmark = pytest.mark.integration

QUICK = {
    "bench_virtual": [
        "--peers",
        "none",
        "--nodes",
        "4",
        "--batches",
        "2",
        "--many",
        "4",
        "--mlp",
        "--loader",
        "--steps",
        "5",
        "--turns",
        "1",
    ],
    "bench_mixing": ["--nodes", "8", "--values", "8000", "--turns", "1"],
}


@pytest.mark.parametrize("name", QUICK)
def test_figures_are_printed_as_a_table_and_as_json(name, capsys):
    import_module(name).main([*QUICK[name], "--json"])
    rows = json.loads(capsys.readouterr().out)
    assert all(value > 0 for row in rows for value in row.values() if not isinstance(value, str))
    show(rows, as_json=False)
    head, columns, *lines = capsys.readouterr().out.splitlines()
    assert f"torch {torch.__version__}" in head
    assert all(column in columns for column in rows[0])
    assert len(lines) == len(rows)


def test_what_a_benchmark_needs_is_said(monkeypatch):
    monkeypatch.setattr("timing.namespaces_allowed", lambda: False)
    with pytest.raises(SystemExit, match="may not make network namespaces"), emulated_hosts([1.0]):
        pass
    monkeypatch.setattr("torch.cuda.is_available", lambda: False)
    with pytest.raises(SystemExit, match=r"has no CUDA\. If nvidia-smi shows a GPU"):
        bench_gpu.main([])


def test_the_gpu_report_groups_failures_and_names_no_host_user_or_folder(monkeypatch, capsys):
    monkeypatch.setattr(socket, "gethostname", lambda: "tower")
    monkeypatch.setattr(getpass, "getuser", lambda: "someone")
    failure = '<failure message="File /home/someone/env/torch/cuda.py: someone@tower cannot reach 10.0.0.7:80"/>'
    outcomes = {"a": "", "b": failure, "c": failure, "d": '<skipped message="needs 4 CUDA devices"/>'}
    tests = "".join(f'<testcase name="{name}">{outcome}</testcase>' for name, outcome in outcomes.items())
    bench_gpu.print_tests(ElementTree.fromstring(f"<testsuite>{tests}</testsuite>"))
    assert capsys.readouterr().out.splitlines() == [
        "1 passed, 2 failed, 1 skipped",
        "",
        "- 1 skipped: needs 4 CUDA devices",
        "",
        "`b`, `c`",
        "```",
        "File .../cuda.py: USER@HOST cannot reach ADDRESS:80",
        "```",
    ]


@pytest.mark.slow
@pytest.mark.dist
@pytest.mark.timeout(400)
@needs_emulator
def test_the_gpu_report_says_that_its_device_is_emulated(capsys):
    require_devices()
    status = bench_gpu.main(["--device", "emulated", "--processes", "2", "--tests", "keeps_the_rules_of_cuda"])
    report = capsys.readouterr().out
    assert status == 0, report
    for part in ("devices are emulated", "1 passed, 0 failed", "### Virtual nodes", "| DDP |", "| `mix()` | 2.0 |"):
        assert part in report
    assert report.count("| yes | yes |") == 6
    for way in ("PowerSGD", "hook, 4 bits", "gossip, 8 bits"):
        assert way in report


@pytest.mark.slow
@pytest.mark.dist
@pytest.mark.parametrize("device", ["cpu", pytest.param("emulated", marks=needs_emulator)])
def test_virtual_nodes_need_little_more_than_their_state(device):
    rows = bench_virtual.measure_peaks(device, 128, ["SGD", "AdamW, corrected"], ["float32"])
    assert [row["case"] for row in rows] == ["SGD", "AdamW, corrected"]
    assert all(1 <= row["peak over needed"] <= 1.35 for row in rows), rows


@pytest.mark.slow
@pytest.mark.dist
def test_few_large_nodes_need_at_most_ten_more_models():
    (row,) = bench_virtual.measure_peaks("cpu", 8, ["SGD"], ["float32"])
    needed_models = 2 * 8  # the parameters and the gradients
    assert needed_models <= row["peak over needed"] * needed_models <= needed_models + 10


@pytest.mark.slow
@pytest.mark.dist
def test_ranks_measure_their_memory():
    steps, memory = bench_gpu.measure_ranks("cpu", 2, ["mlp-8"], turns=1, values=4_000_000)
    assert list(steps["mlp-8"]) == [bench_gpu.LABELS[way] for way in bench_gpu.WAYS]
    kept = {place: [models for models, _ in operations.values()] for place, operations in memory.items()}
    assert kept["on a CPU"] == pytest.approx([0, 0, 0, 0, 2], abs=0.3), "slow weights and momentum of outer steps"
    # A row, and what a peer sends. Outer steps receive in blocks, so they keep a row, slow weights and momentum.
    assert kept["laid out as on a GPU"] == pytest.approx([2, 2, 2, 2, 3], abs=0.3)
