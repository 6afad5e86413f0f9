"""Spectra against closed forms, and every method against plain numpy."""

from math import cos, log, log2, pi, sin, sqrt

import networkx as nx
import numpy as np
import pytest
from scipy import sparse
from scipy.special import betainc

from topokit import topologies as graphs
from topokit.convergence.proofs.numerical import contraction_norm
from topokit.errors import ConvergenceError, InputError
from topokit.graphs.adjacency import as_csr
from topokit.matrix import MixingMatrix
from topokit.spectral import (
    beta,
    centred,
    eigenvalues,
    fiedler_value,
    iterative_norm,
    laplacians,
    one_matrix,
    period_product,
    periods,
    slem,
    spectrum,
)
from topokit.spectral.groups import translation_group_shape
from topokit.spectral.intervals import Interval
from topokit.spectral.lanczos import LanczosSettings, lanczos
from topokit.spectral.laplacians import prove_eigenvalue_floor
from topokit.spectral.periods import norm_of_long_product
from topokit.topologies import one_peer_exponential, one_peer_hypercube
from topokit.weights import max_degree_weights, metropolis_hastings_weights, uniform_weights

GRAPHS = {
    "path": graphs.path_graph(30),
    "star": graphs.star_graph(12),
    "grid": graphs.grid_graph(36),
    "ring": graphs.ring_graph(25),
    "torus": graphs.torus_graph(30),
    "tree": nx.balanced_tree(2, 3),
    "random": graphs.erdos_renyi_graph(40, seed=3),
}


def permutations(nodes, seed, count=3):
    """A mean of random permutations: doubly stochastic, neither symmetric nor normal."""
    rng = np.random.default_rng(seed)
    return sum(share * np.eye(nodes)[rng.permutation(nodes)] for share in rng.dirichlet(np.ones(count)))


MATRICES = {name: metropolis_hastings_weights(graph).to_dense() for name, graph in GRAPHS.items()} | {
    "odd ring that nearly swaps sides": max_degree_weights(nx.cycle_graph(51)).to_dense(),
    "ring that swaps sides": max_degree_weights(nx.cycle_graph(8)).to_dense(),
    "in two parts": sparse.block_diag([np.full((3, 3), 1 / 3), np.full((4, 4), 0.25)]).toarray(),
    "exact": np.full((20, 20), 0.05),
    "permutations": permutations(40, 0),
    "two permutations": permutations(40, 1, 2),
    "negative weights": np.eye(30) - 0.9 * nx.laplacian_matrix(nx.cycle_graph(30)).toarray(),
    "only rows sum to 1": (A := permutations(30, 2) * np.arange(1, 31)) / A.sum(axis=1, keepdims=True),
    "off by rounding": np.array([[0.1, 0.9], [0.9 + 9e-13, 0.1 - 9e-13]]),
}


@pytest.fixture(params=["as usual", "Lanczos", "factorised"])
def method(request, monkeypatch):
    """Each way to a spectrum, on matrices of any size."""
    if request.param != "as usual":
        for module in (one_matrix, laplacians):
            monkeypatch.setattr(module, "DENSE_LIMIT", 1)
            monkeypatch.setattr(module, "translation_group_shape", lambda W: None)
        monkeypatch.setattr(laplacians, "has_small_separators", lambda L: request.param == "factorised")
    return request.param


@pytest.mark.parametrize("name", MATRICES)
def test_every_spectral_method_matches_numpy(name, method):
    W = MATRICES[name]
    n = len(W)
    norm = np.linalg.norm(W - 1 / n, 2)
    result = spectrum(sparse.csr_array(W))
    assert result.bounds.lower - 1e-13 <= norm <= result.bounds.upper + 1e-13
    assert result.bounds.width <= max(1.01e-3 * abs(1 - norm), 1e-8)
    assert result.beta == pytest.approx(norm, abs=1e-9)
    if name in ("in two parts", "ring that swaps sides"):
        assert (result.slem, result.bounds.failure) == (1, 0)
        assert result.sentence().startswith("SLEM 1.000000: ")
    normal = np.abs(W @ W.T - W.T @ W).max() < 1e-11
    assert result.normal == normal == one_matrix.is_normal(W)
    assert one_matrix.is_symmetric(W) == (np.abs(W - W.T).max() < 1e-12)
    assert result.slem == (result.beta if normal else pytest.approx(np.abs(np.linalg.eigvals(W - 1 / len(W))).max()))
    if result.ends is not None:
        values = np.sort(np.linalg.eigvalsh(W))
        assert result.ends == pytest.approx((values[-2], values[0]), abs=1e-12 if method == "as usual" else 1e-3)


@pytest.mark.parametrize("name", GRAPHS)
def test_laplacian_bounds_match_numpy(name, method):
    values = np.linalg.eigvalsh(nx.laplacian_matrix(GRAPHS[name]).toarray().astype(float))
    found = laplacians.laplacian_bounds(GRAPHS[name])
    for end, value in ((found.fiedler, values[1]), (found.largest, values[-1])):
        assert end.lower - 1e-12 <= value <= end.upper + 1e-12
        assert end.width <= 1.01e-3 * value


@pytest.mark.parametrize("n", [4, 5, 16, 100, 2000])
def test_closed_forms(n):
    ring = spectrum(uniform_weights(graphs.ring_graph(n)))
    assert (ring.method, ring.gap) == ("circulant", pytest.approx(2 / 3 * (1 - cos(2 * pi / n)), rel=1e-9))
    path = spectrum(metropolis_hastings_weights(graphs.path_graph(n))).gap
    assert path == pytest.approx(2 / 3 * (1 - cos(pi / n)), rel=1e-5)
    assert spectrum(metropolis_hastings_weights(graphs.star_graph(n))).gap == pytest.approx(1 / n, rel=1e-9)
    assert spectrum(uniform_weights(graphs.complete_graph(min(n, 100)))).gap == pytest.approx(1, abs=1e-12)
    size = 2 ** int(log2(n))
    assert spectrum(uniform_weights(graphs.hypercube_graph(size))).gap == pytest.approx(2 / (1 + log2(size)), abs=1e-12)
    assert spectrum(uniform_weights(graphs.exponential_graph(size))).gap == pytest.approx(2 / (1 + log2(size)))


@pytest.mark.parametrize(
    ("graph", "expected"),
    [(nx.path_graph(5), 2 - 2 * cos(pi / 5)), (nx.star_graph(1500), 1), (nx.Graph([(0, 1), (2, 3)]), 0)],
)
def test_fiedler_values(graph, expected):
    graph.add_edge(0, 0)  # loops and weights do not count
    nx.set_edge_attributes(graph, 7, "weight")
    assert fiedler_value(graph) == pytest.approx(expected, abs=1e-10)
    assert fiedler_value(nx.to_scipy_sparse_array(graph)) == pytest.approx(expected, abs=1e-10)


def test_groups_are_recognised_by_their_entries():
    torus = uniform_weights(graphs.torus_graph(144)).to_csr()
    assert translation_group_shape(torus) == (12, 12)
    torus.data[7] *= 1 + 1e-12
    assert translation_group_shape(torus) is None
    number = np.random.default_rng(0).permutation(144)
    assert translation_group_shape(as_csr(torus[number][:, number])) is None
    # A stored zero does not stand in for an entry that the other rows have.
    W = MixingMatrix.from_entries(4, np.arange(8) // 2, [0, 1, 1, 2, 2, 0, 3, 0], [0.5] * 5 + [0.0, 0.5, 0.5])
    assert periods.squared_fourier_moduli([W, W]) is None


def ends_of(values, seed, failure):
    """The bounds after the first eight steps."""
    within = Interval(min(values) - 5, max(values) + 5)
    return lanczos(
        lambda x: values * x, len(values), within, lambda *_: False, 1, LanczosSettings(failure=failure, seed=seed)
    )


def test_bounds_fail_with_the_probability_stated():
    # The bound is sharp where the other eigenvalues are as many as the steps: it fails if the mass at 1.01 is small.
    values = np.append(np.resize(np.linspace(-1, 1, 8), 49), 1.01)
    wrong = sum(ends_of(values, seed, 0.5).high.upper < 1.01 for seed in range(200))
    mass = 0.25**2 * pi / 100  # the square of a component is Beta(1/2, (n - 1)/2)
    expected = 200 * betainc(0.5, 24.5, mass)
    assert 10 < expected < 50
    assert abs(wrong - expected) < 4 * sqrt(expected)
    soft = np.cos(np.linspace(0, pi, 300))
    sure = [ends_of(soft, seed, 1e-9)[:2] for seed in range(25)]
    assert all(low.lower <= -1 < low.upper and high.lower < 1 <= high.upper for low, high in sure)
    assert max(high.width for _, high in sure) < log(1e9) ** 2 / 8**2


def test_a_weak_link_between_expanders(monkeypatch):
    """Its gap of 1e-6 is one that a small residual would not see."""
    half = metropolis_hastings_weights(nx.random_regular_graph(4, 200, seed=1)).to_dense()
    W = sparse.block_diag([half, half]).toarray()
    W[[0, 200], [200, 0]] += 1e-4
    W[[0, 200], [0, 200]] -= 1e-4
    gap = 1 - np.linalg.eigvalsh(W)[-2]
    monkeypatch.setattr(one_matrix, "DENSE_LIMIT", 1)
    assert gap < 1e-6
    assert spectrum(W).gap == pytest.approx(gap, rel=1e-3)


@pytest.mark.integration
@pytest.mark.parametrize("weights", [metropolis_hastings_weights, max_degree_weights])
def test_the_bounds_of_a_long_path_are_proved(weights):
    W = weights(graphs.path_graph(5000))
    result = spectrum(W)
    gap = 4 * W.to_csr()[0, 1] * sin(pi / 10_000) ** 2
    assert (result.method, result.bounds.failure) == ("inertia", 0.0)
    assert result.bounds.lower <= 1 - gap <= result.bounds.upper
    assert result.relative_width <= 1e-3


@pytest.mark.parametrize("name", GRAPHS)
def test_pivots_prove_true_bounds_and_no_others(name):
    L = as_csr(nx.laplacian_matrix(GRAPHS[name]).astype(float))
    values = np.linalg.eigvalsh(L.toarray())
    for exceptions in (0, 1, 2, 7):
        value = values[exceptions]
        assert value - 2e-5 < prove_eigenvalue_floor(L, value - 1e-5, exceptions) < value - 1e-5
        for beyond in (1e-15, 1e-12, 1e-5, 0.3):
            floor = prove_eigenvalue_floor(L, value + beyond, exceptions)
            assert floor is None or floor <= value + 1e-14


@pytest.mark.integration
def test_spectrum_sentence_describes_the_bounds_and_their_method():
    W = metropolis_hastings_weights(nx.random_regular_graph(4, 3000, seed=0))
    said = spectrum(W, tolerance=0.01, failure=1e-200).sentence()  # whose square is 0 in floating point
    assert said.startswith("SLEM 0.8")
    assert "lower bound from a Rayleigh quotient, upper bound from a random start (" in said
    assert said.endswith("with a failure probability of 1e-200")
    result = spectrum(W, max_seconds=1e-9)
    assert "wider than the 0.001 requested" in result.reason
    assert result.reason in result.sentence()


def test_period_product_contraction_and_eigenvalues():
    A, B = (MixingMatrix.from_matrix(permutations(6, seed)) for seed in (1, 2))
    product = B.to_dense() @ A.to_dense()  # round 0 acts first
    np.testing.assert_allclose(period_product([A, B]), product, atol=1e-15)
    assert contraction_norm([A, B]) == pytest.approx(np.linalg.norm(product - 1 / 6, 2), abs=1e-13)
    assert eigenvalues([A, B]) is None
    rounds = one_peer_exponential(12)
    values = np.linalg.eigvals(period_product(rounds))
    np.testing.assert_allclose(np.sort(np.abs(eigenvalues(rounds))), np.sort(np.abs(values)), atol=1e-12)
    assert contraction_norm(one_peer_hypercube(2048)) < 1e-13
    assert contraction_norm(one_peer_hypercube(2048)[:-1]) == pytest.approx(1, abs=1e-12)


def test_an_eigensolver_that_does_not_converge_raises(monkeypatch):
    monkeypatch.setattr(periods, "MAX_ARPACK_RESTARTS", 1)
    W = metropolis_hastings_weights(graphs.path_graph(3000))
    with pytest.raises(ConvergenceError, match="did not converge on 3000 nodes"):
        iterative_norm(*centred([W]), 3000)
    assert contraction_norm([W, W], max_work=1e7) is None


@pytest.mark.parametrize(
    ("call", "message"),
    [
        (lambda: slem(np.eye(3) * 0.5), "this is not a mixing matrix"),
        (lambda: spectrum(np.eye(3), tolerance=0), "tolerance must lie between"),
        (lambda: fiedler_value(nx.DiGraph([(0, 1)])), "this one is directed"),
        (lambda: fiedler_value(sparse.csr_array(np.triu(np.ones((3, 3))))), "not symmetric"),
        (lambda: beta(np.ones((2, 3))), "square"),
        (lambda: spectrum([["a"]]), "a square array of real numbers"),
        (lambda: period_product([]), "at least one round"),
        (lambda: period_product(one_peer_exponential(2001)), "pass limit=2001"),
    ],
)
def test_bad_input(call, message):
    with pytest.raises(InputError, match=message):
        call()


@pytest.mark.parametrize("power", [1, 30], ids=["clustered", "separated"])
def test_the_norm_of_a_long_product_is_that_of_numpy(power):
    A = np.linalg.matrix_power(np.random.default_rng(0).normal(size=(300, 300)) / 300**0.5, power)
    products = []

    def apply(x):
        products.append(x)
        return A @ x

    norm, vector = norm_of_long_product(apply, lambda x: A.T @ x, 300)
    assert norm == pytest.approx(np.linalg.norm(A, 2), rel=1e-10)
    assert np.linalg.norm(A @ vector) == pytest.approx(norm, rel=1e-10)
    assert (len(products) < 20) == (power > 1)
