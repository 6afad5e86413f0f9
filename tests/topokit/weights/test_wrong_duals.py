"""No dual point proves a false bound, whether it comes from a solver that went wrong or from an edited file.

Random points prove next to nothing, so they would miss a fault. These tests search for the point that proves the most.
"""

from dataclasses import replace

import networkx as nx
import numpy as np
import pytest
from scipy import optimize, sparse

from topokit import design_graph
from topokit.errors import ScheduleError
from topokit.learned.cost_bounds import _evaluate_orthonormal_polynomials, _SpectrumLinearPrograms
from topokit.learned.fiedler import MAX_BOUND_NODES, _EdgeAdditionProblem
from topokit.network import Network
from topokit.network.capacities import Capacities
from topokit.schedule import Schedule
from topokit.trees.time_bounds import price_bound
from topokit.weights.optimal import Certificate, optimal_weights
from topokit.weights.optimal.connectivity import ConnectivityProblem
from topokit.weights.optimal.recheck import check_optimality

from support.oracles.small_graphs import laplacian

STAR = nx.star_graph(4)
EIGHT_NODES = nx.Graph({0: [1, 4], 1: [2, 3, 6, 7], 2: [3, 6], 3: [7], 4: [5, 6], 5: [6], 6: [7]})
PAW = nx.Graph([(0, 1), (0, 2), (1, 2), (2, 3)])


def climb(function, start, steps=400):
    """Return the largest value that a random search finds. Each step changes one entry, by a small or large amount."""
    rng = np.random.default_rng(0)
    point = np.array(start, dtype=np.float64)
    best = function(point)
    for _ in range(steps):
        trial = point.copy()
        trial[rng.integers(trial.size)] += rng.normal() * 10 ** rng.uniform(-3, 0.5)
        value = function(trial)
        if value > best:
            point, best = trial, value
    return best


@pytest.mark.parametrize(
    ("graph", "options"),
    [
        pytest.param(STAR, {"objective": "fmmc"}, id="nonnegative self weights"),
        pytest.param(STAR, {"objective": "fdla"}, id="any self weights"),
        pytest.param(nx.wheel_graph(6), {"objective": "fmmc", "self_loops": False}, id="no self weights"),
        pytest.param(PAW, {"objective": "fmmc", "upper": 0.3}, id="limited weights"),
        pytest.param(EIGHT_NODES, {"objective": "fdla"}, id="negative edge weights"),
        pytest.param(nx.DiGraph([(0, 1), (1, 2), (2, 3), (3, 0), (0, 2)]), {"objective": "fmmc"}, id="directed"),
    ],
)
def test_no_dual_point_proves_a_norm_above_that_of_feasible_weights(graph, options):
    found = optimal_weights(graph, **options)
    n = len(graph)
    achieved = np.linalg.norm(found.matrix.to_dense() - 1 / n, 2)
    right = found.certificate

    def with_prices(prices):
        return replace(right, prices=prices).bound(achieved)

    def with_everything(values):
        prices, potentials, *factors = np.split(values, [n, 2 * n, 2 * n + right.left.size])
        left_factor, right_factor = (factor.reshape(n, -1) for factor in factors)
        return Certificate(right.problem, left_factor, right_factor, prices, potentials).bound(achieved)

    potentials = np.zeros(n) if right.potentials is None else right.potentials
    everything = np.concatenate((right.prices, potentials, right.left.ravel(), right.right.ravel()))
    assert achieved - 1e-5 < climb(with_prices, right.prices) <= achieved + 1e-12
    assert achieved - 1e-5 < climb(with_everything, everything) <= achieved + 1e-12


@pytest.mark.parametrize("graph", [STAR, EIGHT_NODES], ids=["negative self weight", "negative edge weight"])
def test_the_certificate_of_nonnegative_weights_proves_nothing_false_about_all_weights(graph):
    free = optimal_weights(graph, "fdla")
    achieved = np.linalg.norm(free.matrix.to_dense() - 1 / len(graph), 2)
    nonnegative = optimal_weights(graph, "fmmc")
    assert nonnegative.lower > achieved + 0.01
    for problem in (free.problem, replace(free.problem, self_weights="nonnegative")):
        best = achieved if problem is free.problem else optimal_weights(problem).slem
        assert replace(nonnegative.certificate, problem=problem).bound(best) <= best + 1e-12


def test_a_file_cannot_prove_worse_weights_optimal_with_negative_prices():
    # The weight 1/5 on each link of the star gives the SLEM 0.8, and the weight 1/4 gives the optimum 0.75.
    optimal = design_graph(STAR, "fmmc")
    worse = design_graph(STAR, "metropolis-hastings")
    certificate = optimal_weights(STAR, "fmmc").certificate
    # If the leaves' prices counted, this point would prove more than 0.8.
    forged = replace(certificate, prices=certificate.prices + np.array([0.05, -0.05, -0.05, -0.05, -0.05]))
    claim = optimal.provenance["optimality"] | {"slem": 0.8, "lower": 0.8, "certificate": forged.to_dict()}
    file = Schedule.of(worse.rule, provenance={"optimality": claim}).dumps()
    with pytest.raises(ScheduleError, match=r"below 0\.8, but the certificate proves only 0\.7"):
        check_optimality(Schedule.loads(file))


def test_no_prices_prove_a_connectivity_below_that_of_feasible_weights():
    # Each node's weights sum to at most 1. Only the hub reaches that limit, with 1/4 on each link, so mu_2 is 1/4.
    limits = sparse.csr_array(nx.incidence_matrix(STAR))
    problem = ConnectivityProblem(5, np.array(STAR.edges), limits, np.ones(5), np.arange(4))
    factor = np.vstack((np.zeros(4), np.eye(4) - 1 / 4))
    lowest = -climb(lambda prices: -problem.bound(factor, prices), np.zeros(5))
    assert 1 / 4 <= lowest < 0.26


def test_no_prices_prove_that_added_edges_gain_less_than_the_best_ones():
    # One more edge turns the path into a ring, whose mu_2 is 2. The other four ends of edges stay unused.
    path = np.array([[0, 1], [1, 2], [2, 3]])
    assert np.linalg.eigvalsh(laplacian(4, [*path, (0, 3)]))[1] == pytest.approx(2)
    problem = _EdgeAdditionProblem(path, 4, 1, None, 3, MAX_BOUND_NODES)
    factor = np.array([[1.0, 0], [0, 1], [-1, 0], [0, -1]])

    def negated_bound(values):
        bound, _ = problem.bound_from_dual(path[:0], np.zeros(0), values[4:].reshape(4, 2), values[:4])
        return -bound.value

    assert 2 <= -climb(negated_bound, [0, 0, 0, 0, *factor.ravel()]) < 2.5


def test_no_prices_prove_that_trees_take_longer_than_a_ring_all_reduce():
    # A file with a negative price is refused before its bound is computed; see `test_tree_schedules.py`.
    capacities = Capacities(Network.uniform(4, 1e6))
    seconds_per_byte = 2 * (3 / 4) / 1e6
    # The largest bound comes from equal prices on the network cards. Their scale must not matter.
    start = [3.0 * (limit.part == "card") for limit in capacities.limits]
    highest = climb(lambda prices: price_bound(capacities, np.abs(prices)), start)
    assert 0.9 * seconds_per_byte < highest <= seconds_per_byte * (1 + 1e-12)


def test_no_polynomial_rules_out_the_spectrum_of_the_petersen_graph(monkeypatch):
    programs = _SpectrumLinearPrograms(10, 3)
    rng = np.random.default_rng(0)
    monkeypatch.setattr(programs, "_solve_linear_program", lambda points: rng.normal(size=programs.terms))
    assert not any(programs.rules_out_interval(-2, 1) for _ in range(300))


def test_no_polynomial_with_negative_coefficients_rules_out_the_spectrum_of_the_paley_graph(monkeypatch):
    # This graph has 9 nodes of degree 4, and the further eigenvalues -2 and 1.
    programs = _SpectrumLinearPrograms(9, 4)

    def solve_without_signs(points):
        values = _evaluate_orthonormal_polynomials(4, programs.terms, points)
        return optimize.linprog(programs.at_degree[1:], values[:, 1:], -values[:, 0], bounds=(-10, 10)).x

    monkeypatch.setattr(programs, "_solve_linear_program", solve_without_signs)
    assert not programs.rules_out_interval(-2, 1)
