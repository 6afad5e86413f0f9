"""Benchmarks run at tiny sizes, and say what they need."""

import json
from importlib import import_module

import bench_gpu
import pytest
import torch
from timing import emulated_hosts, show

QUICK = {
    "bench_virtual": ["--nodes", "4", "--batches", "2", "--turns", "1"],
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
    with pytest.raises(SystemExit, match="no CUDA; --device cpu runs without"):
        bench_gpu.main([])


@pytest.mark.slow
@pytest.mark.dist
def test_ranks_measure_their_memory():
    steps, memory = bench_gpu.measure_ranks("cpu", 2, ["mlp-8"], turns=1, values=4_000_000)
    assert list(steps["mlp-8"]) == ["local", "DDP", "GossipMixer, mix", "GossipMixer, start and finish"]
    kept = {place: [models for models, _ in operations.values()] for place, operations in memory.items()}
    assert kept["on a CPU"] == pytest.approx([0, 0, 0, 0, 2], abs=0.3), "slow weights and momentum of outer steps"
    # A row, and what a peer sends. Outer steps receive in blocks, so they keep a row, slow weights and momentum.
    assert kept["laid out as on a GPU"] == pytest.approx([2, 2, 2, 2, 3], abs=0.3)
