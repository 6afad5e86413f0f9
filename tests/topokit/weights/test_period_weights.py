"""Weights of a whole period, against closed forms, published optima of one round, and other weights."""

import pickle
from functools import reduce
from itertools import count

import networkx as nx
import numpy as np
import pytest

from topokit import design
from topokit.compat.pickles import load_pickle
from topokit.convergence.averaging import prove_exact_averaging
from topokit.errors import GraphError, InputError
from topokit.graphs.matchings import decompose_into_matchings
from topokit.matrix import MixingMatrix
from topokit.topologies import one_peer_exponential, one_peer_hypercube
from topokit.weights.optimal import optimal_weights
from topokit.weights.optimal.period import period_norm, period_weights
from topokit.weights.optimal.period_descent import soft_log_norm
from topokit.weights.optimal.period_problem import PeriodProblem

EIGHT = np.array(
    [(0, 1), (1, 2), (2, 3), (0, 4), (1, 7), (1, 3), (4, 5), (4, 6), (2, 6), (3, 7), (5, 6), (6, 7), (1, 6)]
)


def norm_of(rounds):
    n = len(rounds[0])
    return np.linalg.norm(reduce(lambda product, W: W @ product, rounds, np.eye(n)) - 1 / n, 2)


@pytest.mark.parametrize("rounds", [one_peer_exponential(16), one_peer_hypercube(8), design("base-3", 6)])
def test_an_exact_period_is_left_unchanged(rounds):
    found = period_weights(rounds)
    assert (found.stopped, found.steps, found.norm_before) == ("exact", 0, found.norm)
    assert all(W.is_exact for W in found.rounds)
    assert "already averages exactly" in found.sentence()


@pytest.mark.parametrize(
    ("rounds", "nonnegative"),
    [
        ([nx.petersen_graph()] * 2, False),  # the Laplacian has the eigenvalues 2 and 5: (I - L/2)(I - L/5) = J
        ([nx.cycle_graph(6)] * 3, False),  # found from the start of Chebyshev, not from equal weights
        (decompose_into_matchings(nx.cycle_graph(8)) * 2, True),  # as many rounds as the diameter
        pytest.param(decompose_into_matchings(nx.random_regular_graph(4, 8, seed=1)), True, marks=pytest.mark.slow),
        ([np.array([[0, 1]]), np.array([[1, 2]]), np.array([[0, 1]])], True),  # 1/2, 2/3, 1/2
    ],
)
def test_exact_averaging_is_found(rounds, nonnegative):
    found = period_weights(rounds, nonnegative=nonnegative)
    assert found.exact
    assert found.norm_before > 0.1
    assert prove_exact_averaging(found.rounds).status == "numerical"
    assert not nonnegative or min(W.weight.min() for W in found.rounds) >= 0


@pytest.mark.parametrize(("nonnegative", "slem"), [(True, 0.6809606766), (False, 0.6433314028)])
def test_a_period_of_one_round_is_the_plain_problem(nonnegative, slem):
    found = period_weights([EIGHT], nonnegative=nonnegative, tolerance=1e-8)
    assert (found.norm, found.bounds[0]) == pytest.approx((slem, slem), abs=1e-7)


def random_matchings(nodes, rounds, seed=0):
    rng = np.random.default_rng(seed)
    return [rng.permutation(nodes).reshape(-1, 2) for _ in range(rounds)]


def connected_graph(nodes, probability, seed):
    draws = (nx.gnp_random_graph(nodes, probability, seed=seed + k) for k in range(99))
    return next(filter(nx.is_connected, draws))


@pytest.mark.parametrize(
    ("rounds", "nonnegative"),
    [
        ([nx.path_graph(4)] * 3, False),  # equal weights are a saddle point
        ([nx.diamond_graph()] * 2, True),  # at the limits of the self weights
        ([nx.convert_node_labels_to_integers(nx.hypercube_graph(3))] * 3, True),
        (decompose_into_matchings(nx.path_graph(6)) * 3, True),
        ([nx.DiGraph([(0, 1), (1, 0), (2, 3), (3, 2)]), nx.cycle_graph(4, nx.DiGraph)] * 2, True),
    ],
)
def test_exact_weights_are_found_where_the_gradient_alone_misses_them(rounds, nonnegative):
    found = period_weights(rounds, nonnegative=nonnegative)
    assert found.exact
    assert norm_of([W.to_dense() for W in found.rounds]) < 1e-10
    assert not nonnegative or min(W.weight.min() for W in found.rounds) >= 0


@pytest.mark.integration
@pytest.mark.parametrize("max_fit_edges", [3000, 0], ids=["fit", "descent alone"])
def test_a_large_period_becomes_exact(monkeypatch, max_fit_edges):
    monkeypatch.setattr("topokit.weights.optimal.period_descent.MAX_FIT_EDGES", max_fit_edges)
    lazy = [MixingMatrix.from_matrix(0.6 * W.to_dense() + 0.4 * np.eye(128)) for W in one_peer_hypercube(128)]
    assert period_weights(lazy).exact


@pytest.mark.parametrize("nodes", [12, 70], ids=["dense", "sparse"])
def test_the_soft_maximum_and_its_gradient_agree_with_singular_values(nodes):
    graphs = [connected_graph(nodes, 4 / nodes, 0), nx.cycle_graph(nodes, nx.DiGraph), nx.star_graph(nodes - 1)]
    problem = PeriodProblem(period_weights(graphs, time_limit=1e-9).rounds, nonnegative=False)
    rng = np.random.default_rng(0)
    weights = problem.initial_weights * rng.uniform(0.5, 1, problem.initial_weights.size)
    direction = rng.normal(size=weights.size)

    def by_singular_values(step):
        product = np.linalg.multi_dot([W.to_dense() for W in problem.matrices(weights + step * direction)][::-1])
        return np.log(np.sum(np.linalg.svd(product - 1 / nodes, compute_uv=False) ** 18)) / 18

    value, by_error = soft_log_norm(problem.error(weights), 3)
    assert value == pytest.approx(by_singular_values(0), abs=1e-5)
    slope = (by_singular_values(1e-6) - by_singular_values(-1e-6)) / 2e-6
    assert problem.gradient(by_error) @ direction == pytest.approx(slope, rel=1e-3)


@pytest.mark.parametrize("objective", ["fdla", "fmmc"])
@pytest.mark.parametrize("graph", [nx.barabasi_albert_graph(30, 2, seed=0), nx.lollipop_graph(6, 10)])
def test_the_gap_of_one_round_is_within_a_thousandth_of_the_proved_optimum(graph, objective):
    found = period_weights([graph], nonnegative=objective == "fmmc")
    assert 1 - found.norm == pytest.approx(1 - optimal_weights(graph, objective).lower, rel=1e-3)


@pytest.mark.integration
def test_a_period_that_agrees_at_once_is_not_refined():
    found = period_weights(random_matchings(60, 18), nonnegative=False, tolerance=1e-8)
    assert found.norm < 1e-3 < found.norm_before
    assert found.steps < 250  # one stage and one fit


@pytest.mark.integration
def test_a_further_start_is_not_refined_if_the_best_weights_agree_at_once(monkeypatch):
    monkeypatch.setattr("topokit.weights.optimal.period_descent.MAX_STAGE_STEPS", 10)
    found = period_weights(design("chebyshev", 100), nonnegative=False)
    assert found.norm <= found.norm_before < 1e-3
    assert found.steps <= 20  # one stage for each start


def test_bounds_are_computed_when_they_are_read(monkeypatch):
    with monkeypatch.context() as patch:
        patch.delattr("topokit.weights.optimal.period.follow_central_path")
        found = period_weights(random_matchings(10, 3))
        assert "bounds" not in repr(found) + str(found.provenance())
        stored = pickle.dumps(found)
    assert pickle.loads(stored).bounds == pytest.approx(found.bounds)
    assert found.bounds == pytest.approx([found.norm] * 3, rel=1e-3)


def test_a_pickle_with_computed_bounds_opens(tmp_path):
    """Up to 0.17, the state was a plain tuple of bounds, and `stopped` had another word."""
    stored = period_weights(random_matchings(10, 3))
    vars(stored).update(bounds=(0.1, 0.2, 0.3), stopped="optimum of every round")
    (tmp_path / "old.pickle").write_bytes(pickle.dumps(stored))
    loaded = load_pickle(tmp_path / "old.pickle")
    assert (loaded.bounds, loaded.stopped, loaded.norm) == ((0.1, 0.2, 0.3), "optimum of every round", stored.norm)


def test_ctrl_c_within_a_stage_keeps_its_steps(monkeypatch):
    calls = count()

    def interrupt_the_sixth(*arguments):
        if next(calls) == 5:
            raise KeyboardInterrupt
        return soft_log_norm(*arguments)

    monkeypatch.setattr("topokit.weights.optimal.period_descent.soft_log_norm", interrupt_the_sixth)
    found = period_weights([nx.barabasi_albert_graph(30, 2, seed=0)])
    assert found.stopped == "interrupt"
    assert found.norm < found.norm_before


def test_one_node_averages_exactly():
    assert period_weights([nx.empty_graph(1)]).exact


def test_the_summary_mentions_the_time_limit():
    assert "stopped at the time limit" in period_weights([EIGHT], time_limit=1e-9).sentence()


def test_directed_rounds():
    found = period_weights(one_peer_exponential(6))
    assert found.norm == pytest.approx(period_norm(one_peer_exponential(6)), abs=1e-6)  # 1/2 is optimal
    # The shift by 2 of 6 nodes is two cycles of three, each with a weight of its own.
    rounds = one_peer_exponential(6)
    shift = np.diag([0.7, 0.4] * 3) @ (rounds[1].to_dense() * 2 - np.eye(6))
    again = period_weights([rounds[0], MixingMatrix.from_matrix(np.diag([0.3, 0.6] * 3) + shift), rounds[2]])
    assert again.norm_before > again.norm == pytest.approx(found.norm, abs=1e-6)


@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.slow) for seed in (1, 2))])
@pytest.mark.parametrize("nonnegative", [True, False])
def test_no_other_weights_are_below_the_bounds(seed, nonnegative):
    rng = np.random.default_rng(seed)
    graph = nx.compose(nx.gnp_random_graph(6, 0.3, seed=seed), nx.path_graph(6))
    edges = np.array(sorted((min(e), max(e)) for e in graph.edges))
    where = rng.integers(3, size=len(edges))
    rounds = [edges[where == t] for t in range(3)]
    found = period_weights(rounds, nodes=6, nonnegative=nonnegative)
    matrices = [W.to_dense() for W in found.rounds]
    assert found.norm == pytest.approx(norm_of(matrices), abs=1e-12)
    assert found.lower <= found.norm <= found.norm_before
    for t, W in enumerate(matrices):
        np.testing.assert_allclose(W, W.T, atol=1e-14)
        np.testing.assert_allclose(W.sum(axis=1), 1, atol=1e-12)
        assert not nonnegative or W.min() >= -1e-14
        outside = W - np.diag(np.diag(W))
        outside[tuple(rounds[t].T)] = outside[tuple(rounds[t][:, ::-1].T)] = 0
        assert not outside.any()
        for size in (0.1, 0.01):
            moved = np.clip(W[tuple(rounds[t].T)] + size * rng.normal(size=len(rounds[t])), 0, None)
            moved /= max(1, np.bincount(rounds[t].ravel(), np.repeat(moved, 2), minlength=6).max(initial=0))
            other = np.zeros((6, 6))
            other[tuple(rounds[t].T)] = moved
            other += other.T
            other += np.diag(1 - other.sum(axis=1))
            assert norm_of([*matrices[:t], other, *matrices[t + 1 :]]) >= found.bounds[t] - 1e-12


@pytest.mark.parametrize(
    ("rounds", "error", "words"),
    [
        ([], InputError, "at least one round"),
        (
            [np.array([[0, 1]]), np.array([[2, 3]])],
            GraphError,
            "no weights can make these rounds converge: over all rounds, the",
        ),
        ([design("exponential", 8).round(0)], GraphError, "round 0 is directed, and node 0 has in-degree 3"),
        (
            [MixingMatrix.from_matrix(np.array([[0.5, 0.5], [0.25, 0.75]]))],
            InputError,
            "cannot be used as initial weights",
        ),
        ([MixingMatrix.from_matrix(np.array([[-0.5, 1.5], [1.5, -0.5]]))], InputError, "nonnegative=False"),
        ([nx.path_graph(3), nx.path_graph(4)], InputError, "round 1 has 4 nodes"),
        ([np.array([[0, -1]])], InputError, "round 0 is not an array of edges"),
        (design("ceca-2p", 7), InputError, "doubly stochastic rounds that repeat"),
    ],
)
def test_bad_rounds(rounds, error, words):
    with pytest.raises(error, match=words):
        period_weights(rounds)
