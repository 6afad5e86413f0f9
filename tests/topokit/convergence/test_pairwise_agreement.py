"""The rounds and the steady distance of pairs, against their exact second moment."""

import networkx as nx
import numpy as np
import pytest

from topokit import InputError, compare, design
from topokit.convergence.pairwise import agreement, moments
from topokit.convergence.pairwise.agreement import pairwise_agreement
from topokit.convergence.pairwise.clocks import AcidPairs, simulate_errors_by_step
from topokit.errors import ConvergenceError
from topokit.kinds import Pairwise
from topokit.skew import as_label_counts, steady_distance
from topokit.skew.disagreement import bias_gram_matrix

from support.oracles.pairs import ExactPairs

GRAPHS = [nx.path_graph(2), nx.cycle_graph(3), nx.star_graph(4), nx.path_graph(5), nx.lollipop_graph(4, 2)]
with_and_without_acid = pytest.mark.parametrize("acid", [False, True])


def uneven_pairs(graph, acid, seed=0):
    rates = np.random.default_rng(0).uniform(0.2, 1.5, len(graph.edges)).tolist()
    return (AcidPairs if acid else Pairwise)(len(graph), list(graph.edges), rates, seed)


@with_and_without_acid
@pytest.mark.parametrize("graph", GRAPHS, ids=str)
def test_rounds_and_gap_are_exact(graph, acid):
    rule = uneven_pairs(graph, acid)
    for factor in (3, 1000):
        exact = ExactPairs(rule, acid)
        found = pairwise_agreement(rule, factor)
        assert (found.rounds, found.method, found.acid) == (exact.rounds(factor), "exact", acid)
        error = exact.worst_error(found.steps)
        assert error == pytest.approx(1 / factor, rel=1e-4)
        assert (1 - found.gap_per_step) ** found.steps == pytest.approx(error, rel=1e-4)


@pytest.mark.parametrize(
    ("graph", "nodes", "rate", "steps", "gap"),
    [
        ("path", 2, 0.1, 139, 0.0488),
        ("complete", 3, 1, 19, 0.313),
        ("complete", 4, 1, 21, 0.283),
        ("ring", 4, 1, 23, 0.261),
        ("ring", 16, 1, 185, 0.0368),
    ],
)
def test_steps_with_few_averagings_slow_few_nodes_down(graph, nodes, rate, steps, gap):
    schedule = design("pairwise", nodes, graph=graph, rate=rate)
    (row,) = compare([schedule], goal="agreement", columns=["gap"]).rows
    assert (row["steps_to_agree"], row["gap_per_step"]) == (steps, pytest.approx(gap, rel=3e-3))


@with_and_without_acid
@pytest.mark.parametrize("graph", GRAPHS, ids=str)
def test_the_steady_distance_is_exact(graph, acid):
    rule = uneven_pairs(graph, acid)
    exact = ExactPairs(rule, acid)
    assert steady_distance(rule) == pytest.approx(exact.distance(0.9), rel=1e-4)
    counts = as_label_counts(np.random.default_rng(0).integers(1, 50, (len(graph), 3)))
    expected = exact.distance(0.5, bias_gram_matrix(counts))
    assert steady_distance(rule, counts, memory=0.5) == pytest.approx(expected, rel=1e-4)


@with_and_without_acid
@pytest.mark.parametrize(
    "graph",
    [
        *GRAPHS[2:],
        *(pytest.param(nx.barabasi_albert_graph(40, 1 + k % 3, k), marks=pytest.mark.slow) for k in range(12)),
        *(
            pytest.param(nx.connected_watts_strogatz_graph(40, 4, k / 20, seed=k), marks=pytest.mark.slow)
            for k in range(8)
        ),
    ],
    ids=str,
)
def test_the_bounds_for_large_graphs_hold(graph, acid, monkeypatch):
    rule = uneven_pairs(graph, acid)
    exact = pairwise_agreement(rule)
    monkeypatch.setattr(moments, "MAX_NODES", 0)
    monkeypatch.setattr(agreement, "MAX_ACID_ROUNDS", 0)
    bound = pairwise_agreement(rule)
    assert exact.method == "exact"
    assert "bound" in bound.method
    assert exact.rounds <= bound.rounds <= 1.7 * exact.rounds
    assert exact.steps <= bound.steps <= 1.7 * exact.steps
    assert bound.gap_per_step <= exact.gap_per_step


def test_a_slow_graph_has_a_close_bound_and_a_huge_one_that_of_one_round(monkeypatch):
    rule = design("pairwise", 64).rule
    exact = pairwise_agreement(rule)
    monkeypatch.setattr(moments, "MAX_NODES", 0)
    close = pairwise_agreement(rule)
    assert close.method == "close bound"
    assert exact.rounds <= close.rounds <= 1.002 * exact.rounds
    assert exact.steps <= close.steps <= 1.002 * exact.steps
    monkeypatch.setattr(agreement, "MAX_NODES_TIMES_EDGES", 0)
    loose = pairwise_agreement(design("pairwise", 16).rule)
    assert (loose.rounds, loose.method) == (2898, "bound")


@with_and_without_acid
@pytest.mark.integration
def test_simulated_runs_have_the_exact_mean_square(acid):
    rules = [uneven_pairs(nx.path_graph(6), acid, seed) for seed in range(200)]
    runs = np.array([simulate_errors_by_step(rule, 6, seed=rule.seed) for rule in rules])
    squares = (runs[:, -1] / runs[:, 0]) ** 2
    assert squares.mean() == pytest.approx(ExactPairs(rules[0], acid).mean_square(6), rel=0.1)


def test_high_rates_do_not_hide_a_slow_edge():
    rule = Pairwise(5, [(0, 1), (1, 2), (2, 3), (3, 4)], [3000, 1, 3000, 3000], 0)
    assert steady_distance(rule) == pytest.approx(ExactPairs(rule, acid=False).distance(0.9), rel=1e-4)
    assert steady_distance(design("pairwise", 6, rate=1000)) == 0


def test_what_cannot_be_computed_is_refused():
    with pytest.raises(ConvergenceError, match="too slowly"):
        pairwise_agreement(Pairwise(3, [(0, 1), (1, 2)], [1, 1e-30], 0))
    with pytest.raises(InputError, match="the limit is 5 steps"):
        simulate_errors_by_step(design("pairwise", 4, rate=1e6).rule, 10)
    with pytest.raises(InputError, match="omit rounds_per_step"):
        steady_distance(design("pairwise", 4), rounds_per_step=2)
