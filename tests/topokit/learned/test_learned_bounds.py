"""Lower bounds against all small graphs, and against graphs that are known to be the best."""

import networkx as nx
import numpy as np
import pytest
from scipy import optimize

from topokit.learned import Limits
from topokit.learned.cost_bounds import _solve_by_pivots, _SpectrumLinearPrograms, lower_bound, slem_bound_from_balls
from topokit.learned.objectives import OBJECTIVES, SPECTRAL_OBJECTIVES, objective_by_name
from topokit.weights.optimal import optimal_weights

from support.oracles.small_graphs import figures, small_graphs

PETERSEN = nx.petersen_graph()


def limits_of(graph):
    """What graphs like this one keep: the same largest degree, and where degrees differ as many edges."""
    most = max(degree for _, degree in graph.degree)
    regular = 2 * graph.size() == most * len(graph)
    return Limits(len(graph), max_degree=most, edges=None if regular else graph.size())


@pytest.mark.parametrize("nodes", [4, pytest.param(5, marks=pytest.mark.slow)])
def test_no_small_graph_beats_the_lower_bound(nodes):
    bounds = {}
    for graph, costs in small_graphs(nodes):
        limits = limits_of(graph)
        for objective, cost in costs.items():
            key = objective, limits.max_degree, limits.edges
            if key not in bounds:
                bounds[key] = lower_bound(objective_by_name(objective), limits)
            assert bounds[key].cost <= cost + 1e-9, bounds[key]


@pytest.mark.slow
@pytest.mark.parametrize("objective", SPECTRAL_OBJECTIVES)
def test_the_petersen_graph_is_the_best(objective):
    found = lower_bound(objective_by_name(objective), limits_of(PETERSEN))
    assert found.name == "linear programming"
    assert found.cost == pytest.approx(figures(PETERSEN)[objective], rel=2e-6)


@pytest.mark.parametrize("graph", [nx.cycle_graph(9), nx.complete_graph(6)])
def test_the_only_graph_of_its_degree_is_the_best(graph):
    for objective, cost in figures(graph).items():
        assert lower_bound(objective_by_name(objective), limits_of(graph)).cost == pytest.approx(cost, abs=1e-9)


@pytest.mark.parametrize(
    ("degree", "low", "high", "nodes"), [(3, -2, 1, 10), (7, -3, 2, 50), (3, -3, 2**0.5, 14), (4, -2, 1, 9)]
)
def test_linear_programs_allow_known_spectra_and_rule_out_two_more_nodes(degree, low, high, nodes):
    assert not _SpectrumLinearPrograms(nodes, degree).rules_out_interval(low, high)
    assert _SpectrumLinearPrograms(nodes + 2, degree).rules_out_interval(low, high)


def test_optimal_weights_do_not_beat_the_lower_bound():
    for graph in (PETERSEN, nx.star_graph(8), nx.complete_bipartite_graph(2, 7)):
        for name in ("fdla", "fmmc"):
            slem = optimal_weights(graph, name).slem
            assert lower_bound(objective_by_name(name), limits_of(graph)).cost <= slem + 1e-9


def test_the_bound_from_balls_matches_closed_forms_and_approaches_alon_boppana():
    assert slem_bound_from_balls(10, 9, 45)[0] == 0
    # Squares of cubic weights on 10 nodes sum to 10/4 at least.
    assert slem_bound_from_balls(10, 3, 15)[0] == pytest.approx(np.sqrt(1.5 / 9))
    for degree in (3, 8):  # Alon and Boppana: 2 sqrt(d - 1)/d in the limit
        slems = [slem_bound_from_balls(10**power, degree, 10**power * degree // 2)[0] for power in (2, 8, 64)]
        assert slems == sorted(slems)
        assert 0.99 < slems[-1] / (2 * np.sqrt(degree - 1) / degree) < 1


def test_every_objective_has_a_bound_that_limits_raise():
    for name in OBJECTIVES:
        tight, loose = (lower_bound(objective_by_name(name), limits) for limits in (Limits(30, edges=60), Limits(30)))
        assert tight.cost > loose.cost


@pytest.mark.parametrize("seed", range(3))
def test_pivots_reach_the_solution_of_the_solver(seed):
    rng = np.random.default_rng(seed)
    costs = rng.uniform(1, 2, 4)
    # The first four rows are x >= 0, whose vertex is optimal until the other rows are added.
    rows = -np.vstack((np.eye(4), rng.random((30, 4))))
    upper = np.append(np.zeros(4), -rng.random(30))
    expected = optimize.linprog(costs, A_ub=rows, b_ub=upper).x
    np.testing.assert_allclose(_solve_by_pivots(costs, rows, upper, np.arange(4)), expected, atol=1e-7)
    assert _solve_by_pivots(-costs, rows, upper, np.arange(4)) is None  # unbounded
    assert _solve_by_pivots(costs, rows, upper, np.array([0, 0, 1, 2])) is None  # no vertex
