"""Zeros of symbols against Fourier transforms, and proofs for circulant rounds with irrational weights."""

from dataclasses import replace
from fractions import Fraction

import numpy as np
import pytest
from hypothesis import assume, given, settings
from hypothesis import strategies as st

from topokit.convergence.averaging import prove_exact_averaging
from topokit.convergence.proofs.exact import CirculantProducts
from topokit.matrix import MixingMatrix
from topokit.matrix.null_filter import NullFilter
from topokit.topologies.null_cascade import null_cascade

from support.oracles.fraction_products import dense_norm, dense_product, from_rows


@settings(max_examples=10, deadline=None)
@given(st.integers(2, 24), st.integers(0))
def test_removed_modes_are_the_zeros_of_the_fourier_transform(nodes, seed):
    rng = np.random.default_rng(seed)
    # Products of factors that vanish at some roots of unity, times something that mostly does not.
    symbol = np.fft.fft(rng.integers(-2, 3, nodes))
    for p in rng.choice([2, 3, 4, 5, 6], size=2):
        factor = np.zeros(nodes)
        np.add.at(factor, rng.integers(1, nodes) * np.arange(p) % nodes, 1)
        symbol *= np.fft.fft(factor)
    row = np.rint(np.fft.ifft(symbol).real).astype(int)
    assume(row.any())
    W = from_rows([np.roll(row, i).astype(object) * Fraction(1, 6) for i in range(nodes)])
    [removed], [row_sum] = CirculantProducts.of([W])
    values = np.abs(np.fft.fft(row))
    assert (removed[1:] == (values[1:] < 1e-9)).all()
    assert not removed[0]
    assert row_sum == Fraction(int(row.sum()), 6)


@pytest.mark.parametrize("nodes", [5, 8, 9, 12])
def test_null_filters_remove_the_modes_that_they_report(nodes):
    for shift in range(1, (nodes + 1) // 2):
        for turn in {Fraction(k, q) for q in range(2, 13) for k in range(1, q // 2 + 1)}:
            W = MixingMatrix.from_filter(nodes, NullFilter(shift, turn))
            assert (CirculantProducts.of([W]).removed == (np.abs(np.fft.fft(W.to_dense()[0])) < 1e-9)).all()


@pytest.mark.parametrize("peers", [2, 3, 4])
def test_null_cascades_are_proved(peers):
    for nodes in range(2, 20):
        rounds = null_cascade(nodes, peers)
        proof = prove_exact_averaging(rounds)
        assert (proof.status, proof.contraction, proof.witness) == ("proved", 0.0, None)
        if len(rounds) > 1:
            proof = prove_exact_averaging(rounds[1:])
            assert proof.status == "false"
            assert proof.contraction == pytest.approx(dense_norm(rounds[1:]), rel=1e-6)


def test_rational_rounds_beside_filters_are_decided_by_their_zeros():
    rounds = mean, *filters = null_cascade(14)  # a moving average of 2, and filters for the prime 7
    proof, expected = prove_exact_averaging(filters), dense_product(filters)
    assert proof.status == "false"
    w = proof.witness
    assert w.value == pytest.approx(expected[w.target, w.source], abs=1e-15)
    assert abs(w.value - 1 / 14) > 1e-3
    # A float of few binary digits is a fraction; its period average sums to 1/2, and doubling makes up for it.
    halved = MixingMatrix.from_matrix(mean.to_dense() / 2)
    doubled = from_rows(np.eye(14, dtype=int) * 2)
    assert prove_exact_averaging([*rounds, halved]).status == "false"
    assert prove_exact_averaging([*rounds, halved, doubled]).status == "proved"


@settings(max_examples=8, deadline=None)
@given(st.integers(0), st.sampled_from([1e-15, -1e-15, 3e-15]))
def test_a_filter_with_one_weight_changed_proves_nothing(seed, change):
    rounds = list(null_cascade(14))
    rng = np.random.default_rng(seed)
    t = int(rng.integers(1, 4))
    W = rounds[t]
    weight = W.weight.copy()
    weight[rng.integers(weight.size)] += change
    assert not np.array_equal(weight, W.weight)
    rounds[t] = MixingMatrix.from_entries(W.nodes, W.target, W.source, weight)
    assert prove_exact_averaging(rounds).status == "numerical"
    rounds[t] = replace(rounds[t], filter=W.filter)  # a claim that the weights do not keep
    assert prove_exact_averaging(rounds).status == "numerical"
