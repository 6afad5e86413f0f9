"""The solvers of optimal weights: their algebra against dense matrices, their accuracy, and the choice between them."""

from dataclasses import replace
from itertools import count
from math import cos, pi

import networkx as nx
import numpy as np
import pytest
from scipy import linalg, sparse

from topokit import Schedule, design, steady_distance
from topokit.system.search import Search
from topokit.weights.optimal import affine, central_path, first_order, methods, optimal_weights, sdp, weight_problem
from topokit.weights.optimal.certificate import SolverIterate
from topokit.weights.optimal.recheck import check_optimality

integration = pytest.mark.integration
DENSE = nx.gnp_random_graph(20, 0.6, seed=1)


def width_proved_by_file(found):
    text = Schedule.cyclic([found.matrix], provenance={"optimality": found.provenance()}).dumps()
    proof = check_optimality(Schedule.loads(text))
    return (proof.slem - proof.lower) / (1 - proof.slem)


def random_definite_matrix(rng, rows):
    factor = rng.standard_normal((rows, 2 * rows))
    return factor @ factor.T


@pytest.mark.parametrize("num_groups", [4, 15])
def test_sparse_operations_equal_their_definitions(monkeypatch, num_groups):
    monkeypatch.setattr(affine, "MAX_BLOCK_ENTRIES", 0)
    monkeypatch.setattr(affine, "MIN_BLOCK_ROWS", 6)
    rng = np.random.default_rng(0)
    problem = weight_problem(nx.petersen_graph(), "fdla")
    groups = rng.permutation(15) % num_groups
    no_sums = sparse.csr_array((0, num_groups))
    limits = central_path.LinearConstraints(np.zeros(num_groups), np.ones(num_groups), no_sums, np.zeros(0))
    program = affine.LaplacianProgram(problem, limits, groups, both_ends=True)
    laplacians = np.array([problem.laplacian(1.0 * (groups == group)) for group in range(num_groups)])
    A = np.array([[np.eye(10) - 0.1, *(sign * laplacians)] for sign in (1, -1)])
    X, Y = (np.array([random_definite_matrix(rng, 10) for _ in range(2)]) for _ in range(2))
    X = A[0, 0] @ X @ A[0, 0] + 0.1  # commutes with J, as the inverse of a constraint matrix does
    Z = rng.standard_normal((2, 10, 10))
    step = rng.standard_normal(1 + num_groups)

    terms = np.einsum("i,kiab->kab", step, A)
    np.testing.assert_allclose(program.linear_terms(step[0], step[1:]), terms)
    np.testing.assert_allclose(program.multiply_linear_terms(step[0], step[1:], Y), terms @ Y)
    np.testing.assert_allclose(program.apply_adjoint_to_products(X, Z), np.einsum("kiab,kab->i", A, X @ Z))
    system = np.einsum("kiab,kjba->ij", A @ X[:, None], A @ Y[:, None])
    np.testing.assert_allclose(np.triu(program.newton_matrix(X, Y)), np.triu(system))


@pytest.mark.parametrize("scale", [0.01, 0.3, 1, 100])
def test_trial_factors_find_the_step_that_eigenvalues_allow(scale):
    rng = np.random.default_rng(0)
    matrices = [random_definite_matrix(rng, 6) for _ in range(2)]
    directions = [-scale * random_definite_matrix(rng, 6) for _ in range(2)]
    exact = min(-1 / linalg.eigvalsh(D, S)[0] for D, S in zip(directions, matrices, strict=True))
    for limit in (np.inf, 0.3):
        expected = max(length for length in central_path.STEP_LENGTHS if length <= min(exact, limit))
        for guess in central_path.STEP_LENGTHS:
            assert central_path._find_step_length(matrices, directions, limit, guess) == expected


@integration
@pytest.mark.parametrize("objective", ["fdla", "fmmc"])
def test_small_gaps_are_proved_to_the_width(objective):
    path = optimal_weights(nx.path_graph(200), objective, method="interior-point")
    assert 1 - path.slem == pytest.approx(1 - cos(pi / 200), rel=1e-6)
    assert width_proved_by_file(path) <= 1e-6
    assert width_proved_by_file(optimal_weights(nx.barbell_graph(10, 30), objective, width=1e-8)) <= 1e-8


@pytest.mark.parametrize("objective", ["fdla", "fmmc"])
@pytest.mark.parametrize(
    "limits",
    [{}, pytest.param({"upper": 0.1}, marks=integration), pytest.param({"self_loops": False}, marks=integration)],
)
def test_admm_agrees_with_the_interior_point_method(objective, limits):
    found = optimal_weights(DENSE, objective, method="admm", **limits)
    other = optimal_weights(DENSE, objective, method="interior-point", **limits)
    assert found.slem == pytest.approx(other.slem, abs=1e-6)
    assert found.lower <= other.slem
    assert width_proved_by_file(found) <= 1e-6


@pytest.mark.parametrize(
    ("graph", "objective", "optimum"),
    [(nx.complete_graph(5), "fdla", 0), (nx.star_graph(5), "fmmc", 4 / 5), (nx.barbell_graph(4, 0), "fdla", 0.75**0.5)],
)
def test_admm_finds_known_optima(graph, objective, optimum):
    found = optimal_weights(graph, objective, method="admm")
    assert (found.lower, found.slem) == pytest.approx((optimum, optimum), abs=1e-6)


@pytest.mark.parametrize("method", ["interior-point", "admm"])
@pytest.mark.parametrize("objective", ["fdla", "fmmc"])
def test_edges_that_are_alike_get_equal_weights(objective, method):
    W = optimal_weights(nx.barbell_graph(6, 0), objective, method=method).matrix.to_dense()
    np.testing.assert_allclose(W, W[::-1, ::-1], atol=1e-6)
    assert np.ptp(W[np.triu_indices(5, 1)]) < 1e-6


@integration
def test_admm_chooses_an_optimum_that_averages_noise_well():
    graph = nx.gnp_random_graph(36, 0.85, seed=1)
    found, centre = (optimal_weights(graph, "fmmc", method=method).matrix for method in ("admm", "interior-point"))
    assert steady_distance(found) <= 1.01 * steady_distance(centre)


@pytest.mark.parametrize(
    ("graph", "objective", "width"),
    [
        (nx.complete_multipartite_graph(2, *[1] * 18), "fmmc", 1e-6),
        (nx.gnp_random_graph(10, 0.9, seed=10), "fdla", 1e-6),
        (nx.karate_club_graph(), "fdla", 1e-3),
        (nx.barabasi_albert_graph(10, 2, seed=10), "fdla", 1e-2),
    ],
)
def test_cheap_steps_keep_the_steady_distance_of_exact_steps(graph, objective, width):
    found = optimal_weights(graph, objective, width=width)
    iterates = methods.interior_point_iterates(found.problem, exact_steps=True)
    exact = next(iterate for iterate in iterates if iterate.width <= width)
    assert steady_distance(found.matrix) <= 1.01 * steady_distance(found.problem.matrix(exact.weights))
    assert width_proved_by_file(found) <= width


def test_edges_that_the_optimum_does_not_use_send_no_messages():
    found = optimal_weights(nx.karate_club_graph(), "fmmc")
    assert not found.weights.all()
    assert found.weights[found.weights > 0].min() > 1e-5
    assert width_proved_by_file(found) <= 1e-6


@pytest.mark.parametrize("method", ["interior-point", "admm"])
@pytest.mark.parametrize("width", [1e-2, 1e-6])
def test_progress_claims_no_more_than_the_certificate_proves(method, width):
    messages = []
    found = optimal_weights(DENSE, method=method, width=width, progress=messages.append)
    assert 0 < max(message.lower for message in messages) <= found.lower


def test_a_bound_of_zero_is_not_called_a_proof():
    options = {"method": "interior-point", "time_limit": 1e-9}
    schedule = design(nx.lollipop_graph(8, 1), weights="fmmc", weight_options=options)
    proof = replace(check_optimality(schedule), lower=0.0)
    assert proof.sentence() == "no lower bound on the SLEM was found (interior-point); stopped at the time limit"


def test_admm_stops_early_with_feasible_weights_and_a_true_bound():
    def interrupt(_):
        raise KeyboardInterrupt

    optimum = optimal_weights(DENSE, "fmmc").slem
    for stopped, options in (("time", {"time_limit": 1e-9}), ("interrupt", {"progress": interrupt})):
        found = optimal_weights(DENSE, "fmmc", method="admm", **options)
        assert found.stopped == stopped
        assert found.lower < optimum < found.slem < 1
        assert found.matrix.to_dense().min() >= 0


def test_admm_reaches_the_width_if_its_start_is_optimal():
    found = optimal_weights(nx.cycle_graph(4), method="admm")
    assert found.stopped == "width"
    assert found.slem == pytest.approx(1 / 3)


def test_a_named_schedule_keeps_its_released_optimum():
    released = [0.6434059, 0.5163774, 0.4366988, 0.399472, 0.5454404, 0.3269776]  # self weights in topokit 0.12
    assert design("chebyshev", 12).round(0).to_dense().diagonal()[:6] == pytest.approx(released, abs=1e-6)


def methods_used_by_auto(monkeypatch, graph, width, pace):
    """Return the method of each iteration, if the interior-point method ends at once and the others have a `pace`."""

    def iterates(*_):
        return (SolverIterate(None, 0.5, 0.5 - 0.5 * pace**k, None) for k in count())

    monkeypatch.setattr(methods, "MAX_CLOSED_FORM_NODES", 0)
    monkeypatch.setattr(methods, "admm_iterates", iterates)
    monkeypatch.setattr(methods, "first_order_iterates", iterates)
    monkeypatch.setattr(methods, "interior_point_iterates", lambda _: [SolverIterate(None, 0.5, 0.5, None)])
    used = []
    for method, iterate in methods.solver_iterates(weight_problem(graph, "fdla"), "auto", Search(), width):
        used.append(method)
        if iterate.width <= width:
            break
    return used


def test_auto_starts_with_the_method_that_suits_the_graph(monkeypatch):
    for graph, width, method in (
        (nx.full_rary_tree(2, 1000), 1e-6, "interior-point"),
        (nx.barabasi_albert_graph(1000, 2, seed=1), 1e-3, "interior-point"),
        (nx.random_regular_graph(4, 1000, seed=1), 1e-3, "first-order"),
        (nx.random_regular_graph(4, 1000, seed=1), 1e-6, "first-order"),
        (nx.gnp_random_graph(200, 0.3, seed=1), 1e-6, "admm"),
        (nx.barbell_graph(101, 10), 1e-6, "first-order"),
    ):
        assert set(methods_used_by_auto(monkeypatch, graph, width, pace=0.9)) == {method}


def test_the_first_order_method_takes_over_if_admm_stalls(monkeypatch):
    first = next(methods.admm_iterates(weight_problem(DENSE, "fdla")))
    monkeypatch.setattr(methods, "MAX_INTERIOR_POINT_EDGES", 0)
    monkeypatch.setattr(methods, "admm_iterates", lambda *_: [first])
    messages = []
    found = optimal_weights(DENSE, width=0.05, progress=messages.append)
    assert messages[0].text.startswith("admm")
    assert (found.method, found.stopped) == ("first-order", "width")


def test_every_path_gets_the_closed_form():
    assert {optimal_weights(nx.path_graph(nodes), "fmmc").method for nodes in range(3, 20)} == {"closed-form"}


def test_an_optimal_start_is_kept():
    assert optimal_weights(nx.complete_graph(5), "fmmc", method="interior-point").slem < 1e-14


@pytest.mark.parametrize("pace", [0.99, 1.0])
def test_auto_soon_leaves_a_slow_method(monkeypatch, pace):
    *tried, last = methods_used_by_auto(monkeypatch, nx.random_regular_graph(4, 1000, seed=1), 1e-3, pace)
    assert last == "interior-point"
    assert 0 < len(tried) < 150


@integration
def test_cvxpy_solves_a_small_dense_graph_with_scs_and_agrees_with_admm(monkeypatch):
    pytest.importorskip("cvxpy")
    monkeypatch.delattr(sdp, "_solve_with_clarabel")
    graph = nx.gnp_random_graph(50, 0.5, seed=1)
    oracle = optimal_weights(graph, method="sdp")
    assert oracle.certificate_width <= 1e-6
    assert optimal_weights(graph, method="admm").slem == pytest.approx(oracle.slem, abs=1e-6)


@pytest.mark.slow
def test_the_allowance_for_rounding_leaves_a_long_path_its_width():
    path = optimal_weights(nx.path_graph(400), "fmmc", method="interior-point")
    assert path.lower <= cos(pi / 400)
    assert width_proved_by_file(path) <= 1e-6


@pytest.mark.slow
def test_25000_edges_reach_the_default_width():
    assert width_proved_by_file(optimal_weights(nx.gnp_random_graph(500, 0.2, seed=1))) <= 1e-6


def test_edges_that_are_alike_get_equal_weights_without_self_loops():
    W = optimal_weights(nx.barbell_graph(6, 3), "fmmc", self_loops=False).matrix.to_dense()
    inside_clique = W[np.triu_indices(5, 1)]
    assert np.ptp(inside_clique) < 0.005


def test_a_time_limit_during_the_pruning_steps_is_reported(monkeypatch):
    def run_out_of_time(*_):
        monkeypatch.setattr("topokit.system.search.Search.timed_out", True)
        return True

    monkeypatch.setattr("topokit.weights.optimal.solve._can_prune_more", run_out_of_time)
    found = optimal_weights(nx.barbell_graph(4, 1), "fmmc", method="interior-point")
    assert found.stopped == "time"
    assert found.slem - found.lower <= 1e-6 * (1 - found.slem)


def test_a_time_limit_stops_the_search_for_the_eigenvectors_of_a_repeated_eigenvalue(monkeypatch):
    block_sizes = []
    orthonormalise = first_order._centre_and_orthonormalise

    def record_size(block):
        block_sizes.append(block.shape[1])
        return orthonormalise(block)

    monkeypatch.setattr(first_order, "_centre_and_orthonormalise", record_size)
    found = optimal_weights(nx.star_graph(300), "fmmc", method="first-order", time_limit=1e-9)
    assert max(block_sizes) < 100  # the eigenvalue has 299 eigenvectors
    assert found.stopped == "time"
    assert found.lower <= 1 - 1 / 300 == pytest.approx(found.slem)
