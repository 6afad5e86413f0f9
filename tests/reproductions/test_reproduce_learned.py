"""Learned topologies in training: what the full results are, and what they show."""

import networkx as nx
import numpy as np
import pytest
import reproduce_learned
from reproduce_learned import BEST, LAPLACIAN, LATTICE, RANDOM, RESULTS, RIVAL, SAME_GRAPH, SPARSE, TRAINED, Case, Line
from training_runs import Result, Results, edges_in, schedule_of


def test_a_graph_is_learned_once(tmp_path, monkeypatch):
    monkeypatch.setattr(reproduce_learned, "SEARCHES", 1)
    path, case = tmp_path / "results.jsonl", Case("5 nodes, 5 edges", 5, edges=5)
    reproduce_learned.search(path, case, "laplacian", 0)
    (record,) = reproduce_learned.learned(path).values()
    assert case.limits.broken(edges_in(record["edges"])) is None
    monkeypatch.setattr(reproduce_learned, "learn", None)
    reproduce_learned.search(path, case, "laplacian", 0)
    assert len(reproduce_learned.learned(path)) == 1


@pytest.mark.parametrize("case", dict.fromkeys(case for case, _ in TRAINED))
def test_graphs_keep_the_limits(case):
    assert case.limits.broken(case.graph(RANDOM, 0)) is None
    assert not np.array_equal(case.graph(RANDOM, 0), case.graph(RANDOM, 1))
    lattice = nx.Graph(case.graph(LATTICE, 0).tolist())
    assert case.near or nx.is_isomorphic(lattice, nx.circulant_graph(case.nodes, range(1, (case.degree or 2) // 2 + 1)))


def test_gains_by_hand():
    better, worse = (
        Line(SPARSE, "sorted", BEST, tuple(Result({}, {"node_accuracy_mean": [x]}, {}, [], 0.0, "") for x in values))
        for values in ((0.9, 0.8), (0.7, 0.64))
    )
    assert reproduce_learned.gain(better, worse) == "+18.00 ± 25.41"  # 12.706 standard errors of 2


@pytest.mark.slow
def test_the_results_are_the_planned_runs_on_their_edges():
    keys = {run.key for seed in range(3) for _, _, run in reproduce_learned.planned(RESULTS, seed)}
    assert keys == Results(RESULTS).found.keys()
    for _, (kind, weights), run in reproduce_learned.planned(RESULTS, 0):
        W = schedule_of(run).round(0).to_dense()
        assert np.array_equal(np.argwhere(np.triu(W, 1)), edges_in(run.parameters["edges"])), (kind, weights)


@pytest.mark.slow
def test_what_the_results_show():
    """Learned graphs mix faster, and Laplacian weights make better models where degrees differ."""
    found = {(line.case, line.deal, line.method): line for line in reproduce_learned.lines(Results(RESULTS), range(3))}
    for case, deal in TRAINED:
        slems = {method: line.speeds[:, 0] for (*where, method), line in found.items() if where == [case, deal]}
        assert (slems[BEST] < np.minimum(slems[LATTICE, LAPLACIAN], slems[RANDOM, LAPLACIAN])).all()
        assert (slems[BEST] <= slems[SAME_GRAPH] + 1e-9).all()
    for deal in ("dirichlet", "sorted"):
        for rival in (SAME_GRAPH, RIVAL):
            gain = reproduce_learned.gain(found[SPARSE, deal, BEST], found[SPARSE, deal, rival])
            mean, error = map(float, gain.split(" ± "))
            assert mean > error
