"""The SLEM from the eigenvalues near 1, against closed forms and all eigenvalues from LAPACK."""

import networkx as nx
import numpy as np
import pytest
from scipy import sparse

import topokit
from topokit.spectral import not_normal
from topokit.spectral.near_one import radii_near_one


def circulant(nodes, weights):
    return sparse.csr_array(sum(weight * np.roll(np.eye(nodes), hop, axis=0) for hop, weight in weights.items()))


def ring_with_shortcuts(nodes, shortcuts, weights):
    rng = np.random.default_rng(shortcuts)
    sources = rng.integers(nodes, size=shortcuts)
    targets = (sources + rng.integers(2, 7, size=shortcuts)) % nodes
    graph = nx.cycle_graph(nodes, nx.DiGraph)
    graph.add_edges_from(zip(sources.tolist(), targets.tolist(), strict=True))
    return topokit.design(graph, weights=weights).round(0).to_csr()


def dense_slem(W):
    return np.abs(np.linalg.eigvals(W.toarray() - 1 / W.shape[0])).max()


@pytest.mark.parametrize("weights", ["balanced", "push-sum"])
@pytest.mark.parametrize("shortcuts", [5, 40])
def test_the_slem_of_a_ring_with_shortcuts_is_that_of_all_eigenvalues(shortcuts, weights):
    W = ring_with_shortcuts(200, shortcuts, weights)
    assert radii_near_one(W, 0 * W) == pytest.approx([dense_slem(W)] * 2, abs=1e-12)


def test_the_second_radius_is_that_of_the_transpose_with_noise():
    W = ring_with_shortcuts(200, 20, "balanced")
    noise = 1e-8 * circulant(200, {0: -1, 70: 1})
    radius, perturbed = radii_near_one(W, noise)
    assert perturbed - radius == pytest.approx(dense_slem(W.T + noise) - radius, rel=1e-3)


def test_a_largest_eigenvalue_near_minus_one_is_not_missed():
    W = circulant(200, {0: 1e-5, 1: 0.5, 3: 0.5 - 1e-5})  # the eigenvalue 2e-5 - 1 belongs to alternating signs
    assert radii_near_one(W, 0 * W) is None


@pytest.mark.parametrize("weights", [{1: 0.5, 2: 0.5}, {0: 0.6, 1: 0.5, 2: -0.1}, {0: 0.5, 2: 0.5}])
def test_the_method_needs_self_weights_no_negative_weights_and_connected_nodes(weights):
    W = circulant(200, weights)
    assert radii_near_one(W, 0 * W) is None


def test_a_large_slow_matrix_needs_no_powers(monkeypatch):
    monkeypatch.setattr(not_normal, "_estimate_iteratively", lambda *_, **__: pytest.fail("took powers"))
    estimate = not_normal.estimate_slem(circulant(1001, {0: 0.5, 1: 0.5}))
    assert estimate.is_accurate
    assert estimate.value == pytest.approx(np.cos(np.pi / 1001), abs=1e-13)
