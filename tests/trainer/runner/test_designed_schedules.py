"""Whatever `design` makes trains about as well as the default weights, or is refused with the way out.

The task is a linear regression. Its curvature is known, and an unstable run explodes.
"""

import re
from functools import cache, partial
from math import inf

import networkx as nx
import numpy as np
import pytest
import torch
from torch import nn
from torch.utils.data import TensorDataset

from topokit import Schedule, as_schedule, design, with_failures
from topokit.errors import InputError
from topokit.learned import Limits, host_sequence, learn_for_data, learn_sequence, sequence_schedule
from topokit.network import Network
from topokit.registry import WEIGHTS
from topokit_trainer import Data, train
from topokit_trainer.runner.config.catalog import ALGORITHMS

from support.cases.problems import settings

NODES = 6
ONE_WAY = nx.DiGraph([(0, 1), (1, 2), (2, 3), (3, 4), (4, 5), (5, 0), (0, 3), (4, 1)])
HOSTS = Network.uniform(NODES, "1Gbit/s", nodes_per_host=3, inside_bandwidth="10Gbit/s")

SCHEDULES = {rule: partial(design, "path", NODES, weights=rule) for rule in WEIGHTS} | {
    "uniform": lambda: design("ring", NODES, weights="uniform"),
    "given": lambda: as_schedule(nx.Graph([(k, k + 1, {"weight": 0.49}) for k in range(NODES - 1)]), weights="given"),
    "negative": lambda: design("star", NODES, weights="fdla"),
    "one-way": lambda: as_schedule(ONE_WAY),
    "one-way-fdla": lambda: as_schedule(ONE_WAY, weights="fdla"),
    "complex-eigenvalues": lambda: as_schedule("d-equistatic:shifts=2", 11),
    "learned-graph": lambda: as_schedule("learned:degree=2", 8),
    "learned-for-data": lambda: learn_for_data(Limits(NODES, max_degree=2), 90 * np.tile(np.eye(3, dtype=int), (2, 1))),
    "learned-sequence": lambda: sequence_schedule(learn_sequence(NODES)),
    "directed-sequence": lambda: sequence_schedule(learn_sequence(NODES, period=2, directed=True, steps=10)),
    "negative-sequence": lambda: sequence_schedule(host_sequence(HOSTS, "100MB", steps=20)),
    "optimal-period": lambda: design("one-peer-exponential", NODES, weights="fdla"),
    "matcha": lambda: design("matcha", NODES),
    "failures": lambda: with_failures(design("path", NODES, weights="fmmc"), link_failures=0.05),
}
METHODS = {
    "sgd": {},
    "local": {"momentum": 0.9},
    "mixed": {"momentum": 0.9, "momentum_mixing": "mixed"},
    "quasi-global": {"momentum": 0.9, "momentum_mixing": "quasi-global"},
    "corrected": {"momentum": 0.9, "correct_drift": True},
    "corrected-adamw": {"optimizer": "adamw", "correct_drift": True},
    "adamw": {"optimizer": "adamw"},
    "int8": {"momentum": 0.9, "momentum_mixing": "mixed", "message_dtype": "int8"},
}
ORDERS = [pytest.param("awc", marks=pytest.mark.integration)]
ORDERS += [pytest.param(order, marks=pytest.mark.slow) for order in ("atc", "cta")]
OTHERS = [name for name, facts in ALGORITHMS.items() if facts.averaging == "round" and name != "dsgd"]
WAY_OUT = re.compile(r"--weights |--algorithm |the algorithm '|topolog|; use |; omit ")


@cache
def schedule_of(name):
    if name == "sdp":
        pytest.importorskip("cvxpy")
    return SCHEDULES[name]()


@cache
def regression():
    """The loss has the curvature 2 in all directions, and falls from about 4 to 0.25."""
    rng = np.random.default_rng(0)
    x = torch.from_numpy(rng.standard_normal((1000, 4)))
    y = x.sum(1, keepdim=True) + 0.5 * torch.from_numpy(rng.standard_normal((1000, 1)))
    return Data(TensorDataset(x[100:], y[100:]), TensorDataset(x[:100], y[:100]))


@cache
def run(schedule, **changes):
    """Return the training loss of the nodes' own models in the second half of a run, and the run's notes."""
    lines = []
    config = settings(**{"steps": 80, "eval_every": 40, "lr": 0.07, "batch_size": 32, "gradients": "vmap"} | changes)
    parts = {"model": partial(nn.Linear, 4, 1), "data": regression(), "loss": nn.functional.mse_loss}
    loss = train(schedule, config, report=lines.append, **parts).final["train_loss"]
    return loss or inf, [line for line in lines if line.startswith("note")]


def fault_of(name, **changes):
    """Return what is wrong with one cell of the table, or None."""
    try:
        loss, _ = run(schedule_of(name), **changes)
    except InputError as error:
        return None if WAY_OUT.search(str(error)) else str(error)
    usual, _ = run(design("path", NODES), **changes)
    return None if loss < 1.25 * usual < 1 else f"the loss is {loss:.3g}, and {usual:.3g} with the default weights"


@pytest.mark.parametrize("order", ORDERS)
@pytest.mark.parametrize("name", SCHEDULES)
def test_every_schedule_trains_with_dsgd(name, order):
    faults = {method: fault_of(name, order=order, **changes) for method, changes in METHODS.items()}
    if name == "negative-sequence" and order != "awc":
        del faults["local"]  # it trains worse, and the next test checks its warning
    assert {cell: fault for cell, fault in faults.items() if fault} == {}


@pytest.mark.integration
def test_rounds_that_amplify_the_error_get_one_note():
    _, notes = run(schedule_of("negative-sequence"), lr=0.02, **METHODS["local"])
    assert sum("single rounds of this schedule amplify" in note for note in notes) == 1


@pytest.mark.slow
@pytest.mark.parametrize("name", SCHEDULES)
def test_every_schedule_trains_with_the_other_algorithms(name):
    faults = {algorithm: fault_of(name, algorithm=algorithm) for algorithm in OTHERS}
    if name in ("one-way-fdla", "complex-eigenvalues", "learned-for-data"):
        for algorithm in ("gasloc", "noloco"):  # they can diverge here, and name an algorithm that trains
            del faults[algorithm]
            _, notes = run(schedule_of(name), algorithm=algorithm)
            assert "--algorithm gossip-diloco" in notes[0]
    assert {cell: fault for cell, fault in faults.items() if fault} == {}


@pytest.mark.slow
def test_optimal_weights_reach_the_usual_accuracy_on_digits():
    config = settings(steps=200, batch_size=32, dtype="float32", gradients="vmap", order="awc", **METHODS["mixed"])
    grids = [design("grid", 12, weights=rule) for rule in ("metropolis", "laplacian", "fdla")]
    usual, *optimal = (train(grid, config).final["accuracy"] for grid in grids)
    assert min(optimal) > usual - 0.02 > 0.9


def test_overlapped_runs_scale_the_weights_and_say_so_once():
    path = schedule_of("laplacian")
    loss, (note,) = run(path, order="awc", **METHODS["mixed"])
    assert re.search("smallest eigenvalue -0.866, .* 0.29 I . 0.71 W; --scale-weights no", note)
    by_hand = Schedule.cyclic([0.29 * np.eye(NODES) + 0.71 * path.round(0).to_dense()])
    assert run(by_hand, order="awc", **METHODS["mixed"]) == (pytest.approx(loss), [])
    assert loss < 0.4


def test_blocking_runs_keep_their_weights():
    assert run(schedule_of("laplacian")) == run(schedule_of("laplacian"), scale_weights="no")


def test_a_run_that_diverges_names_the_eigenvalue_only_if_it_is_a_likely_cause():
    loss, (first, note, last) = run(schedule_of("laplacian"), order="awc", scale_weights="no", **METHODS["mixed"])
    assert loss > 100
    assert "diverge with --scale-weights no" in first
    assert "a likely cause is that path-6 has the smallest eigenvalue -0.866" in note
    assert re.search("has diverged .* smallest eigenvalue -0.866", last)
    _, (note,) = run(design("path", NODES), lr=1e9)
    assert "the likely cause is too high a learning rate" in note


def test_a_directed_trace_gets_notes_on_its_weights_and_unused_rounds(tmp_path):
    trace = tmp_path / "radio.csv"
    trace.write_text("time,sender,receiver\n" + "".join(f"{t},{t // 15},{(t // 15 + 1) % 6}\n" for t in range(90)))
    _, (rounds, *others) = run(as_schedule(trace))
    assert re.search("only the first 80 of the 90 rounds of .*; --steps 90 uses all", rounds)
    assert sum("--weights neighbour-mean" in note for note in others) == 3  # at the start, as it grows, and at its end
    loss, notes = run(as_schedule(trace, weights="neighbour-mean"), algorithm="dsgd", steps=90)
    assert loss < 0.4
    assert not any("only the first" in note for note in notes)
