"""Learned sequences against exhaustive search, rational arithmetic, dense products and predicted seconds."""

from functools import reduce
from itertools import combinations, permutations, product

import networkx as nx
import numpy as np
import pytest

from topokit.constructions.kronecker import kronecker_with_identities
from topokit.convergence.averaging import prove_exact_averaging
from topokit.errors import InputError
from topokit.learned.sequences import period_fit
from topokit.learned.sequences.anneal import best_circulant_shifts, directed_rounds
from topokit.learned.sequences.learned_sequence import least_rounds
from topokit.learned.sequences.period_fit import (
    error_norms,
    incidence_matrices,
    matrices_from_edges,
    partial_products,
    refine_to_exact_weights,
)
from topokit.learned.sequences.sequences import learn_sequence
from topokit.network import Network
from topokit.topologies import base_graph, one_peer_exponential
from topokit.topologies.euclid import euclid_sequence

from support.oracles.fraction_products import dense_norm, wrong_entries


def matchings(nodes):
    """All matchings, the empty one too."""
    choices = (pairs for k in range(nodes // 2 + 1) for pairs in combinations(combinations(range(nodes), 2), k))
    return [pairs for pairs in choices if len(set(sum(pairs, ()))) == 2 * len(pairs)]


def averaging(nodes: int, pairs: list[tuple[int, int]]) -> np.ndarray:
    W = np.eye(nodes)
    for a, b in pairs:
        W[np.ix_([a, b], [a, b])] = 0.5
    return W


class TestFit:
    def test_products_and_norms_are_those_of_dense_matrices(self):
        rng = np.random.default_rng(0)
        edges, w = rng.integers(6, size=(3, 4, 5, 2)), rng.uniform(-1, 1, (3, 4, 5))
        D = incidence_matrices(edges, np.ones(w.shape), 6)
        before, after = partial_products(D, w)
        for c in range(3):
            rounds = [W.to_dense() for W in matrices_from_edges(6, edges[c], w[c].tolist())]
            P = reduce(lambda P, W: W @ P, rounds)
            assert np.allclose(before[-1][c], P)
            assert np.allclose(after[1][c] @ rounds[1] @ before[1][c], P)
            assert np.isclose(error_norms(before[-1])[c], np.linalg.norm(P - 1 / 6, 2))

    def test_families_of_solutions_become_simple_fractions(self):
        # The second exchange of the same pair is idle: its weight is free.
        edges = np.array([[[0, 1], [2, 3]], [[0, 2], [1, 3]], [[0, 2], [1, 3]]])
        start = np.array([[0.5, 0.5], [0.5, 0.5], [0.2345, 0.7654]]) + 0.01
        _, found = refine_to_exact_weights(edges, np.ones((3, 2)), start, 4, True, np.inf)
        assert found is not None
        assert max(w.denominator for row in found for w in row) <= 6
        rounds = matrices_from_edges(4, edges, found)
        assert not wrong_entries(rounds)


class TestBounds:
    @pytest.mark.parametrize(("nodes", "rounds"), [(2, 1), (3, 3), (4, 2), (5, 4), (6, 3)])
    def test_no_shorter_sequence_than_the_bound_reaches_all_nodes(self, nodes, rounds):
        assert least_rounds(nodes, 1) == rounds
        choices = [pairs for pairs in matchings(nodes) if len(pairs) == nodes // 2]  # to exchange more never hurts
        everything = ((1 << nodes) - 1,) * nodes
        known = {tuple(1 << i for i in range(nodes))}
        for _ in range(rounds):
            assert everything not in known
            after = set()
            for state, pairs in product(known, choices):
                heard = list(state)
                for a, b in pairs:
                    heard[a] = heard[b] = heard[a] | heard[b]
                after.add(tuple(heard))
            known = after
        assert everything in known


class TestSequences:
    @pytest.mark.parametrize(("nodes", "period"), [(4, 2), (5, 3)])
    def test_pairwise_means_match_exhaustive_search(self, nodes, period):
        all_rounds = np.stack([averaging(nodes, pairs) for pairs in matchings(nodes)])
        states = np.eye(nodes)[None]
        for _ in range(period):
            states = (all_rounds[:, None] @ states[None]).reshape(-1, nodes, nodes)
        best = np.linalg.norm(states - 1 / nodes, 2, axis=(1, 2)).min()
        found = learn_sequence(nodes, period=period, weights="equal", steps=150)
        assert found.contraction == pytest.approx(best, abs=1e-9)
        assert found.period == period

    @pytest.mark.parametrize(
        ("nodes", "degree", "rounds", "method"),
        [(6, 1, 3, "euclid"), (9, 1, 5, "euclid"), (5, 2, 2, "search"), (10, 2, 3, "product of 2 x 5")],
    )
    def test_exact_in_fewer_rounds_than_base(self, nodes, degree, rounds, method):
        found = learn_sequence(nodes, degree=degree)
        assert found.exact
        assert found.period == rounds == found.bound < len(base_graph(nodes, peers=degree))
        assert (found.stopped, found.method) == ("bound", method)
        assert not wrong_entries(found.rounds)
        for W in found.rounds:
            assert W.in_degree.max() <= degree
            assert W.weight.min() >= 0
            assert np.array_equal(W.to_dense(), W.to_dense().T)
        assert found.amplification <= 1 + 1e-12

    def test_kronecker_products(self):
        for W in one_peer_exponential(5):
            assert np.array_equal(
                kronecker_with_identities(3, W, 2).to_dense(), reduce(np.kron, (np.eye(3), W.to_dense(), np.eye(2)))
            )

    def test_a_period_too_short_is_close_to_the_bound(self):
        found = learn_sequence(6, period=2, steps=50)
        assert (1 / 4 - 1 / 6) ** 0.5 - 1e-12 <= found.contraction <= 0.5 + 1e-9  # a row has four entries at most
        assert found.contraction == pytest.approx(dense_norm(found.rounds))
        assert not found.exact
        assert found.per_round == found.contraction**0.5

    @pytest.mark.parametrize(("nodes", "rounds"), [(5, 4), (6, 3)])
    def test_the_search_finds_sequences_without_a_known_construction(self, nodes, rounds):
        mask = np.ones((nodes, nodes), dtype=bool)
        mask[0, 1] = mask[1, 0] = False
        found = learn_sequence(nodes, allowed=mask)
        assert found.method == "search"
        assert found.exact
        assert found.period == rounds
        assert not wrong_entries(found.rounds)
        assert all(W.to_dense()[0, 1] == 0 for W in found.rounds)

    @pytest.mark.parametrize(
        ("options", "words"),
        [
            ({"nodes": 1}, "at least 2 nodes"),
            ({"nodes": 4, "degree": 0}, "degree must be at least 1"),
            ({"nodes": 4, "period": 0}, "period must be at least 1"),
            ({"nodes": 4, "weights": "half"}, "expected 'free' or 'equal'"),
            ({"nodes": 4, "allowed": np.ones((3, 3), dtype=bool)}, "shape"),
            ({"nodes": 4, "allowed": np.triu(np.ones((4, 4), dtype=bool))}, "not symmetric"),
            ({"nodes": 4, "network": Network.uniform(4, 1.0)}, "message_bytes"),
            ({"nodes": 4, "directed": True}, "pass a period"),
            ({"nodes": 4, "network": Network.uniform(5, 1.0), "message_bytes": 1}, "the same number"),
        ],
    )
    def test_invalid_arguments_are_refused(self, options, words):
        with pytest.raises(InputError, match=words):
            learn_sequence(**options)


class TestDirected:
    @pytest.mark.parametrize(("nodes", "degree", "period"), [(5, 1, 3), (4, 2, 2)])
    def test_circulant_shifts_match_exhaustive_search(self, nodes, degree, period):
        shifts = best_circulant_shifts(nodes, degree, period, np.random.default_rng(0))
        own = np.arange(nodes)

        def norm(each: np.ndarray) -> float:
            return dense_norm(directed_rounds((own + each[:, :, None]) % nodes))

        every = [np.array(s).reshape(period, degree) for s in product(range(nodes), repeat=degree * period)]
        assert norm(shifts) == pytest.approx(min(map(norm, every)))

    def test_directed_rounds_match_exhaustive_search(self):
        own = np.arange(4)
        every = [np.array([[p], [q]]) for p in permutations(own) for q in permutations(own)]
        best = min(dense_norm(directed_rounds(each)) for each in every)
        assert learn_sequence(4, period=2, directed=True, weights="equal", steps=50).contraction == pytest.approx(best)


class TestEuclid:
    @pytest.mark.parametrize("nodes", [2, 3, 7, 10, 16, 24, 101])
    def test_exact_and_never_longer_than_base(self, nodes):
        rounds = euclid_sequence(nodes)
        assert prove_exact_averaging(rounds).status == "proved"
        assert least_rounds(nodes, 1) <= len(rounds) <= len(base_graph(nodes))
        for W in rounds:
            assert W.in_degree.max() == 1
            assert W.weight.min() >= 1 / nodes
            assert np.array_equal(W.to_dense(), W.to_dense().T)

    def test_the_number_of_cuts_is_minimal(self):
        # Prime rings are cut at once: count the subtractions from every start.
        def subtractions(x: int, y: int) -> int:
            return 0 if x == y else 1 + subtractions(max(x, y) - min(x, y), min(x, y))

        for ring in (5, 7, 11, 13, 61, 97):
            fewest = min(subtractions(x, ring - x) for x in range(1, ring))
            assert len(euclid_sequence(ring)) == fewest + 2 == len(euclid_sequence(2 * ring))


@pytest.mark.parametrize(
    ("rows", "degree", "period", "options"),
    [
        (2, 1, 4, {"steps": 60}),
        (2, 1, 4, {"steps": 60, "directed": True}),
        (4, 1, None, {"deadline": 0.0}),
        (4, 2, 5, {"deadline": 0.0}),
    ],
)
def test_on_a_grid_there_is_always_a_sequence_that_mixes(rows, degree, period, options):
    grid = nx.to_numpy_array(nx.grid_2d_graph(rows, 4)) > 0
    found = learn_sequence(4 * rows, degree=degree, period=period, allowed=grid, **options)
    assert period in (None, found.period)
    assert found.contraction < 0.999
    for W in found.rounds:
        dense = W.to_dense()
        assert not (dense[~grid & ~np.eye(len(grid), dtype=bool)] != 0).any()
        assert ((dense > 0).sum(axis=1) <= degree + 1).all()
        assert dense.min() >= 0
        np.testing.assert_allclose(dense.sum(axis=0), 1)


def test_no_weights_are_fitted_after_the_deadline(monkeypatch):
    monkeypatch.setattr(period_fit, "_normal_equations", lambda *_: pytest.fail("a fit began after the deadline"))
    allowed = ~np.eye(12, dtype=bool)
    allowed[0, 1] = allowed[1, 0] = False  # so that no exact sequence is known
    found = learn_sequence(12, degree=4, period=4, allowed=allowed, deadline=0)
    assert (found.stopped, found.period) == ("time", 4)
    assert found.contraction < 1


def test_large_periods_get_the_same_weights_one_at_a_time(monkeypatch):
    edges = np.random.default_rng(0).permuted(np.tile(np.arange(6), (3, 2, 1)), axis=2).reshape(3, 2, 3, 2)
    every = np.ones((3, 2, 3), dtype=bool)
    arguments = period_fit.incidence_matrices(edges, every, 6), 0.3 * every, every, True, 3
    together = period_fit.fit_weights(*arguments)
    monkeypatch.setattr(period_fit, "MAX_BATCHED_WEIGHTS", 0)
    for apart, expected in zip(period_fit.fit_weights(*arguments), together, strict=True):
        assert apart == pytest.approx(expected)
