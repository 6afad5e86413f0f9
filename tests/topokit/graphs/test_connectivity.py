"""The largest algebraic connectivity within limits, against closed forms and a general solver."""

from math import cos, pi, sqrt

import networkx as nx
import numpy as np
import pytest
from scipy import sparse

from topokit.convergence.acid import acid_constants_of
from topokit.errors import GraphError, InputError
from topokit.topologies.pairwise import pairwise_topology
from topokit.weights.optimal import fastest_mixing_process, optimal_rates
from topokit.weights.optimal.connectivity import ConnectivityProblem, maximal_connectivity

from support.oracles.small_graphs import laplacian

PAW = nx.Graph([(0, 1), (1, 2), (0, 2), (2, 3)])


def connected(nodes, probability, seed):
    return nx.compose(nx.gnp_random_graph(nodes, probability, seed=seed), nx.path_graph(nodes))


def random_problem(nodes, seed, rows=4):
    """Groups of edges within random limits, the first of which is one to all of them."""
    rng = np.random.default_rng(seed)
    edges = np.array(sorted((min(e), max(e)) for e in connected(nodes, 0.4, seed).edges))
    count = int(rng.integers(1, len(edges) + 1))
    groups = rng.permutation(np.concatenate((np.arange(count), rng.integers(0, count, len(edges) - count))))
    limits = rng.uniform(0.1, 3, (rows, count)) * (rng.random((rows, count)) < 0.5)
    limits[0] = rng.uniform(0.1, 3, count)
    return ConnectivityProblem(nodes, edges, sparse.csr_array(limits), rng.uniform(0.5, 2, rows), groups)


@pytest.mark.parametrize("seed", range(4))
def test_optimal_rates_match_a_general_solver(seed):
    cp = pytest.importorskip("cvxpy")
    problem = random_problem(5 + seed, seed)
    best = maximal_connectivity(problem)
    assert best.values.min() >= 0
    assert (problem.limits @ best.values <= problem.bounds).all()
    L = laplacian(problem.nodes, problem.edges, best.weights)
    assert best.mu2 == pytest.approx(np.linalg.eigvalsh(L)[1], rel=1e-9)
    assert best.mu2 <= best.bound <= best.mu2 * (1 + 1e-7)
    n, x, t = problem.nodes, cp.Variable(problem.count, nonneg=True), cp.Variable()
    parts = [laplacian(n, problem.edges, (problem.groups == k).astype(float)) for k in range(problem.count)]
    S = sum(x[k] * part for k, part in enumerate(parts)) - t * (np.eye(n) - 1 / n) + 1 / n
    stated = cp.Problem(cp.Maximize(t), [S >> 0, problem.limits @ x <= problem.bounds])
    assert best.mu2 == pytest.approx(stated.solve(solver="CLARABEL"), rel=1e-6)
    # Whatever the dual point, its bound holds.
    rng = np.random.default_rng(seed)
    for _ in range(10):
        factor, prices = rng.standard_normal((n, 2)), rng.normal(0.5, 1, 4) * 10 ** rng.uniform(-3, 3)
        assert problem.bound(factor, prices) >= best.mu2 * (1 - 1e-9)


@pytest.mark.parametrize(
    ("graph", "weights", "value"),
    [
        (nx.path_graph(5), [0.8, 1.2, 1.2, 0.8], 0.4),  # M. Fiedler, "Absolute algebraic connectivity of trees", 1990
        (nx.star_graph(4), 1, 1),
        (nx.cycle_graph(7), 1, 2 - 2 * cos(2 * pi / 7)),
        (nx.petersen_graph(), 1, 2),
        (nx.convert_node_labels_to_integers(nx.hypercube_graph(4)), 1, 2),
    ],
)
def test_the_absolute_algebraic_connectivity(graph, weights, value):
    best = fastest_mixing_process(graph, budget=graph.number_of_edges())
    assert best.mu2 == pytest.approx(value, abs=5e-7)
    assert 0 <= best.width <= 1e-8
    np.testing.assert_allclose(best.weights, weights, rtol=1e-6)


@pytest.mark.parametrize(
    ("graph", "rate", "value"),
    [
        (nx.path_graph(4), 1 / 2, (2 - sqrt(2)) / 2),
        (nx.star_graph(7), 1 / 7, 1 / 7),
        (nx.complete_graph(6), 1 / 5, 6 / 5),
        (nx.petersen_graph(), 1 / 3, 2 / 3),
    ],
)
def test_rates_are_equal_on_edge_transitive_graphs_or_at_tight_node_limits(graph, rate, value):
    best = optimal_rates(graph, limit=0.3)
    np.testing.assert_allclose(best.weights, 0.3 * rate, rtol=1e-6)
    assert best.mu2 == pytest.approx(0.3 * value, rel=1e-8)


def test_optimal_rates_respect_upper_bounds_and_groups():
    path = optimal_rates(nx.path_graph(6))
    best = optimal_rates(nx.cycle_graph(6), upper=[1, 0, 1, 1, 1, 1])
    assert (best.edges[1].tolist(), best.weights[1]) == ([0, 5], 0)
    assert best.mu2 == pytest.approx(path.mu2, rel=1e-8)
    np.testing.assert_allclose(optimal_rates(nx.cycle_graph(4), upper=[0.1, 1, 1, 1], groups=[0] * 4).weights, 0.1)
    graph = nx.barbell_graph(5, 2)
    free = fastest_mixing_process(graph)
    tied = fastest_mixing_process(graph, groups=np.unique(free.weights.round(5), return_inverse=True)[1])
    assert tied.values.size < len(free.edges) / 2  # edges that a symmetry interchanges have the same weight already
    np.testing.assert_allclose(tied.weights, free.weights, atol=1e-5)


def test_the_time_limit_returns_a_feasible_result_with_a_bound():
    graph = connected(40, 0.1, 3)
    some, best = (fastest_mixing_process(graph, time_limit=limit) for limit in (1e-9, 60))
    assert some.iterations == 0
    assert 0 < some.mu2 < best.mu2 <= best.bound <= some.bound
    assert some.weights.sum() == pytest.approx(1)


@pytest.mark.parametrize(
    ("call", "arguments", "error", "message"),
    [
        (fastest_mixing_process, {"graph": nx.empty_graph(1)}, InputError, "at least 2 nodes, got 1"),
        (fastest_mixing_process, {"graph": nx.Graph([(0, 1), (2, 3)])}, GraphError, "disconnected"),
        (fastest_mixing_process, {"budget": 0}, InputError, "budget must be a positive number, got 0"),
        (fastest_mixing_process, {"costs": [1, 0, 1]}, InputError, "cost of edge 1-2 is 0; expected a positive number"),
        (fastest_mixing_process, {"groups": [0, 2, 2]}, InputError, "numbered 0 to K - 1"),
        (fastest_mixing_process, {"tolerance": 0}, InputError, "tolerance must be a positive number, got 0"),
        (optimal_rates, {"limit": [1, 1]}, InputError, "one for each of the 4 nodes"),
        (optimal_rates, {"upper": [1, 0, 1]}, GraphError, "without the edges whose rate is bounded by 0, the graph is"),
    ],
)
def test_unsolvable_problems_are_refused(call, arguments, error, message):
    with pytest.raises(error, match=message):
        call(**{"graph": nx.path_graph(4), **arguments})


@pytest.mark.parametrize("graph", [PAW, nx.barbell_graph(4, 2), nx.balanced_tree(2, 3)])
def test_pairwise_gossip_uses_the_optimal_rates(graph):
    nodes = len(graph)
    kinds = {
        r: pairwise_topology(nodes, graph=graph, rate=0.5, rates=r) for r in ("degrees", "optimal", "optimal-mean")
    }
    chi1 = {name: acid_constants_of(kind).chi1 for name, kind in kinds.items()}
    assert chi1["optimal"] == pytest.approx(1 / optimal_rates(graph, limit=0.5).mu2, rel=1e-4)
    assert chi1["optimal-mean"] < chi1["degrees"]
    assert sum(kinds["optimal-mean"].rates) == pytest.approx(nodes / 4, rel=1e-4)
