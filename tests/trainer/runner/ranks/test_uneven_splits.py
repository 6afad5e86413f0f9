"""Ranks that hold different numbers of nodes give the results of one process."""

from fractions import Fraction

import networkx as nx
import numpy as np
import pytest

from topokit import as_schedule, design
from topokit.kinds.trees import Tree, Trees
from topokit.schedule import Schedule
from topokit_trainer import TrainConfig
from topokit_trainer.common.ranks.node_split import NodeSplit
from topokit_trainer.runner.config.catalog import ALGORITHMS

from support.cases.algorithms import CASES, cases_by_node
from support.cases.own_schedules import ASYNCHRONOUS
from support.cases.problems import batch_norm, blobs, linear, settings
from support.processes.ranks import run_ranks
from support.runner.workers import search_here, tokens_of_all

MODEL = {"model": linear, "data": blobs(1000)}
USUAL = {"steps": 6, "eval_every": 3, "perturb": 0.1, "momentum": 0.9, "partition": "sorted"}
DEPENDS_ON_RANKS = ("seconds", "bytes_on_the_wire")


def assert_equal_runs(alone, on_ranks, names, tolerance=1e-10):
    """Compare every node's parameters and all metrics. `on_ranks` has each rank's results of all runs."""
    for name, (rows, metrics), *of_ranks in zip(names, alone, *on_ranks, strict=True):
        found = {node: row for own, _ in of_ranks for node, row in own.items()}
        assert found.keys() == rows.keys(), name
        assert max(np.abs(found[node] - rows[node]).max() for node in rows) < tolerance, name
        for expected, row in zip(metrics, of_ranks[0][1], strict=True):
            for key in expected.keys() - DEPENDS_ON_RANKS:
                if isinstance(expected[key], float | int):
                    assert row[key] == pytest.approx(expected[key], rel=100 * tolerance, abs=tolerance), (name, key)


def test_the_split_is_numpys_and_stays_so_without_some_ranks():
    for nodes in range(1, 12):
        for ranks in range(1, nodes + 1):
            split = NodeSplit(nodes, ranks)
            parts = [part.tolist() for part in np.array_split(range(nodes), ranks)]
            assert [list(split.nodes_of(rank)) for rank in range(ranks)] == parts
            assert [parts[rank][row] for rank, row in zip(split.rank_of, split.row_of, strict=True)] == [*range(nodes)]
            sizes = [len(part) for part in parts[::2]]
            assert NodeSplit(sum(sizes), len(sizes)).sizes.tolist() == sizes


@pytest.mark.dist
@pytest.mark.parametrize(
    "ranks", [pytest.param(3, marks=pytest.mark.integration), pytest.param(8, marks=pytest.mark.slow)]
)
def test_a_hundred_nodes_equal_one_process(ranks):
    squarm = {"compressor": "top-k:0.3", "trigger": "constant:100", "consensus_step": "0.3"}
    runs = [
        (design("one-peer-exponential", 100), settings(**USUAL, algorithm="dsgd")),
        (design("teleportation", 100, active=[10], inner="ring"), settings(**USUAL, algorithm="teleportation")),
        (design("torus", 100), settings(**USUAL, **squarm, algorithm="squarm-sgd")),
    ]
    on_ranks = run_ranks(tokens_of_all, ranks, runs, MODEL)
    assert_equal_runs(tokens_of_all(runs, MODEL), on_ranks, [config.algorithm for _, config in runs])


@pytest.mark.dist
@pytest.mark.parametrize(
    "names",
    [
        pytest.param([name for name in CASES if name in ALGORITHMS], marks=pytest.mark.integration, id="first cases"),
        pytest.param([name for name in CASES if name not in ALGORITHMS], marks=pytest.mark.slow, id="other cases"),
    ],
)
def test_every_synchronous_algorithm_equals_one_process(names):
    assert_equal_runs(cases_by_node(names), run_ranks(cases_by_node, 3, names), names)


@pytest.mark.dist
@pytest.mark.integration
def test_clocks_trees_and_buffers_equal_one_process():
    path = as_schedule(nx.path_graph(5))
    outer = {"algorithm": "diloco", "local_steps": 2}
    sparse = outer | {"algorithm": "sparseloco"}
    runs = {name: (design("pairwise", 5), {"algorithm": name, "clock": "simulated"}) for name in ASYNCHRONOUS} | {
        "8 bits": (path, {"message_dtype": "int8", "order": "awc"}),
        "test shares": (path, {"split_eval": True}),
        "4 bits along given links": (path, outer | {"outer_compressor": "int:4"}),
        "stars, whose last root is alone on its rank": (design("ring", 5), outer | {"outer_compressor": "int:5"}),
        "sparse along given links": (path, sparse),
        "sparse along trees": (Schedule.of(Trees([Tree(Fraction(1), (-1, 0, 1, 2, 3))])), sparse),
    }
    configured = [(schedule, settings(**USUAL, **more)) for schedule, more in runs.values()]
    parts = {"model": batch_norm, "data": blobs()}
    on_ranks = run_ranks(tokens_of_all, 3, configured, parts)
    assert_equal_runs(tokens_of_all(configured, parts), on_ranks, runs, tolerance=1e-6)  # 4-bit means add in float32


@pytest.mark.dist
@pytest.mark.integration
def test_a_problem_and_a_search_equal_one_process():
    runs = [(design("ring", 7), TrainConfig(problem="quadratic:sigma=1,zeta=3", lr=0.001, steps=6, eval_every=3))]
    assert_equal_runs(tokens_of_all(runs, {}), run_ranks(tokens_of_all, 3, runs, {}), ["quadratic"])
    search = design("teleportation", 7, active=[1]), settings(steps=4, search_active=True)
    found = run_ranks(search_here, 3, *search)[0]
    assert [one.loss for one in found] == pytest.approx([one.loss for one in search_here(*search)], rel=1e-8)


@pytest.mark.dist
@pytest.mark.integration
def test_a_run_resumes_on_any_number_of_ranks(tmp_path):
    def runs(steps, folder):
        more = {"steps": steps, "checkpoint_every": 3, "consensus_step": "0.3"}
        squarm = settings(**USUAL | more, algorithm="squarm-sgd", out=folder / "squarm")
        tokens = settings(**USUAL | {"steps": steps}, checkpoint_every=3, out=folder / "tokens")
        return [(design("base-2", 7), squarm), (design("teleportation", 7, active=[3]), tokens)]

    run_ranks(tokens_of_all, 3, runs(3, tmp_path), MODEL)
    tokens_of_all(runs(6, tmp_path), MODEL)
    resumed = run_ranks(tokens_of_all, 2, runs(9, tmp_path), MODEL)
    assert_equal_runs(tokens_of_all(runs(9, tmp_path / "whole"), MODEL), resumed, ["squarm", "tokens"])
