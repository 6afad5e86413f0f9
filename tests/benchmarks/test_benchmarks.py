"""Benchmarks run in small, and what docs/benchmarks.md says of them holds."""

import json
from functools import partial
from importlib import import_module
from math import inf, log

import bench_async
import bench_compression
import bench_gpu
import bench_mixing
import bench_outer
import bench_packing
import bench_stragglers
import bench_virtual
import pytest
import torch
from timing import show, time_training

from support.processes.hosts import namespaces_allowed
from support.processes.ranks import run_ranks

QUICK = {
    "bench_virtual": ["--nodes", "4", "--batches", "2", "--turns", "1"],
    "bench_mixing": ["--nodes", "8", "--values", "8000", "--turns", "1"],
    "bench_packing": ["--columns", "3000", "--turns", "1"],
    "bench_async": ["--nodes", "4", "--events", "20"],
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


@pytest.mark.dist
@pytest.mark.parametrize(
    "names", [["dsgd", "squarm"], pytest.param(bench_compression.SUBJECTS, marks=pytest.mark.slow)]
)
def test_subjects_take_their_turns_on_ranks(names):
    configs = bench_compression.configs(names)
    found, _ = run_ranks(time_training, 2, configs, "ring", 1, partial(bench_compression.make, 3000, 2), timeout=100)
    assert found.keys() == configs.keys()
    assert all(one["seconds"] > 0 for one in found.values())


@pytest.mark.parametrize("steps", [300, 450, 600, 1000, 2700])
def test_steps_to_a_loss_are_interpolated(steps):
    """The interpolation is exact for a loss that falls linearly in the logarithm of the steps."""
    assert bench_outer.steps_to(10 - log(steps), lambda length: 10 - log(length)) == pytest.approx(steps)


def test_steps_to_a_loss_are_not_extrapolated():
    assert bench_outer.steps_to(0.0, lambda length: 10 - log(length)) == inf
    assert bench_outer.steps_to(9.0, lambda length: 10 - log(length)) == min(bench_outer.LENGTHS)


def test_what_a_benchmark_needs_is_said(monkeypatch):
    monkeypatch.setattr("timing.namespaces_allowed", lambda: False)
    with pytest.raises(SystemExit, match="may not make network namespaces"):
        bench_compression.main(["--only", "ddp"])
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


# About twice what an idle machine measures: times over those of a copy, of encoding and of adding.
PACKING = {"bf16": (4, 4), "sign": (6, 4), "qsgd:4": (30, 15), "top-k:0.01": (8, 1.5), "rand-k:0.01": (6, 4)}
# Times as fast as D-SGD at 50 Mbit/s, a third or less of what was seen on two busy cores.
GAINS = {"choco-bf16": 1.2, "choco-sign": 2.0, "choco-top-k": 4.0, "squarm": 8.0, "power-gossip": 8.0}


def packing(text):
    row = bench_packing.measure(text, 5_000_000, "cpu", turns=5)
    return row["encode over a copy"] <= PACKING[text][0] and row["add over a copy"] <= PACKING[text][1]


def compression():
    if not namespaces_allowed():
        pytest.skip("this machine or user may not make network namespaces")
    rows = {row["subject"]: row for row in bench_compression.compare(50.0, 3, list(GAINS), 1_000_000, turns=3)}
    model = 4 * sum(p.numel() for p in bench_compression.mlp(1_000_000).parameters()) / 1e3
    assert model < rows["dsgd"]["kB on a link"] < 1.05 * model, "with the headers of its packets"
    return all(rows[name]["times faster than D-SGD"] > least for name, least in GAINS.items())


CLAIMS = {
    "a step of 64 virtual nodes": lambda: bench_virtual.measure("mlp", 64, 128, "cpu", 9)["time over one model"] < 1.6,
    "mixing": lambda: bench_mixing.measure("ring", 64, 32_000_000, "cpu", 7)["mixing over a copy"] < 1.5,
    **{f"packing by {text}": partial(packing, text) for text in PACKING},
    **{
        f"events of {name}": lambda name=name: bench_async.measure(name, 64, 5000)["s for 100,000"] < bench_async.LIMIT
        for name in bench_async.VARIANTS
    },
    **{
        f"a straggler beside {name}": lambda name=name: (
            bench_stragglers.measure(name, "sleep", 100, 1)["ratio"] > bench_stragglers.LIMIT
        )
        for name in ("asynchronous gossip", "A2CiD2", "AD-PSGD")
    },
    "a straggler in rounds": lambda: bench_stragglers.measure("D-SGD, in rounds", "burn", 40, 1)["ratio"] < 0.5,
    "compressed gossip": compression,
}


@pytest.mark.slow
@pytest.mark.dist
@pytest.mark.timeout(1200)
@pytest.mark.parametrize("claim", CLAIMS)
@pytest.mark.timed
def test_it_is_as_fast_as_the_documentation_says(claim):
    assert any(CLAIMS[claim]() for _ in range(3)), "in none of three tries; other programs may get in the way"
