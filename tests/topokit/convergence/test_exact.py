"""Proofs of exact averaging, and the products behind them, against products of fractions."""

from fractions import Fraction
from unittest.mock import patch

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from scipy import sparse

from topokit.convergence.averaging import prove_exact_averaging
from topokit.convergence.proofs import exact
from topokit.convergence.proofs.exact import ExactProducts, _equal_rows_modulo, as_exact_rounds
from topokit.convergence.proofs.numerical import first_column_beyond_tolerance
from topokit.errors import ConvergenceError
from topokit.matrix import MixingMatrix
from topokit.topologies import base_graph, ceca_1p, ceca_2p, hyper_hypercube, one_peer_exponential, one_peer_hypercube

from support.oracles.fraction_products import (
    dense_product,
    floats,
    from_rows,
    product,
    random_rounds,
    renumbered,
    to_rows,
    wrong_entries,
)

HALF, TINY = Fraction(1, 2), Fraction(1, 10**15)
EXACT = {
    "one-peer exponential": (one_peer_exponential(8), 1),
    "one-peer hypercube": (one_peer_hypercube(8), 1),
    "hyper-hypercube": (hyper_hypercube(6, 2), 1),
    "base-2 of 5": (base_graph(5, 1), 1),
    "base-3 of 7": (base_graph(7, 2), 1),
    "ceca-2p of 5": (ceca_2p(5).rounds, 2),
    "ceca-1p of 6": (ceca_1p(6).rounds, 2),
}


def check(rounds, copies=1):
    """Hold a proof, and the products that it rests on, against fractions; say whether the period is exact."""
    wrong, P, run = wrong_entries(rounds, copies), product(rounds), range(len(rounds))
    proof, products = prove_exact_averaging(rounds, copies=copies), ExactProducts(rounds, copies)
    assert proof.status == ("false" if wrong else "proved")
    assert products.averages_exactly(run) == (not wrong)
    assert products.wrong_column(run) == (wrong[0][1] if wrong else None)
    rows = P[: len(P) // copies]
    assert products.has_equal_rows(run) == (rows == rows[0]).all()
    with patch.object(exact, "MAX_PYTHON_INTEGER_WORK", 0):  # the way of large products
        assert products.has_equal_rows(run) == (rows == rows[0]).all()
    if not wrong:
        assert (proof.witness, proof.contraction) == (None, 0.0)
        return True
    i, j, value = wrong[0]
    copy, source = divmod(j, proof.nodes)
    w = proof.witness
    assert (w.target, w.source, w.copy, w.value) == (i, source, copy, value)
    assert w.expected == (Fraction(1, proof.nodes) if copy == 0 else 0)
    assert (products.column(run, j), products.row(run, i)) == (P[:, j].tolist(), P[i].tolist())
    return False


@settings(max_examples=15, deadline=None)
@given(st.integers(2, 7), st.integers(0, 10**6), st.sampled_from([3, 30, 10**6]))
def test_exact_products_of_random_rounds_match_fractions(nodes, seed, largest):
    check(random_rounds(nodes, seed, largest))


@pytest.mark.parametrize("name", EXACT)
def test_exact_families(name):
    rounds, copies = EXACT[name]
    assert check(rounds, copies)
    assert check(renumbered(rounds, 1, copies), copies)
    assert not check(rounds[1:], copies)


@settings(max_examples=8, deadline=None)
@given(st.sampled_from(sorted(EXACT)), st.integers(0), st.integers(0, 3))
def test_exact_products_match_fractions_after_a_tiny_change(name, seed, moves):
    """An entry, its row, or its row and column are changed in the 15th digit, or two edges swap their sources."""
    rng, (rounds, copies) = np.random.default_rng(seed), EXACT[name]
    t = int(rng.integers(len(rounds)))
    rows = to_rows(rounds[t])
    n = len(rows)
    i, k = rng.choice(n, 2, replace=False)
    j, other = rng.choice(n, 2, replace=False)
    if moves == 3:
        rows[i, j], rows[i, other] = rows[i, other], rows[i, j]
    for row, column, sign in ((i, j, 1), (i, other, -1), (k, j, -1), (k, other, 1))[: (1, 2, 4, 0)[moves]]:
        rows[row, column] += sign * TINY
    check([*rounds[:t], from_rows(rows), *rounds[t + 1 :]], copies)


@pytest.mark.parametrize(
    "rounds",
    [
        [[[Fraction(-1, 2), Fraction(3, 2)], [Fraction(3, 2), Fraction(-1, 2)]]] * 2,  # of any sign
        [np.eye(4, dtype=int) * 2, np.full((4, 4), Fraction(1, 4)), np.eye(4, dtype=int) * HALF],  # sums other than 1
        [[[HALF, 1], [HALF, 0]]] * 2,
        [[[0, 1], [0, 0]], [[HALF, HALF], [HALF, HALF]]],  # a node that hears nothing
        [np.full((3, 3), Fraction(1, 2**61 - 1))],
        [[[1]]],
    ],
)
def test_exact_products_accept_arbitrary_matrices(rounds):
    check([from_rows(rows) for rows in rounds])


def test_averaging_over_both_copies_is_not_exact_averaging():
    check([from_rows(np.full((6, 6), Fraction(1, 6)))], 2)


def test_differences_that_primes_divide():
    first = ExactProducts([from_rows([[1]])]).prime
    e = Fraction(first, 1 << 40)
    assert not check([from_rows([[HALF + e, HALF - e], [HALF - e, HALF + e]])])
    e = Fraction(1, first)
    assert ExactProducts([from_rows([[e]])]).prime < first
    check([from_rows([[HALF, HALF], [3 * e, 1 - 3 * e]])] * 2)


def test_a_difference_that_each_round_hides_from_another_prime():
    """Each round averages modulo one of the largest primes, so the proof needs more primes than any single round."""
    primes = [
        p for p in range(exact.PRIME_UPPER_BOUND, exact.PRIME_UPPER_BOUND - 100, -1) if all(p % np.arange(2, 1025))
    ]
    assert len(primes) > 4
    shifts = [Fraction(p, 1 << 22) for p in primes]
    assert not check([from_rows([[HALF + e, HALF - e], [HALF - e, HALF + e]]) for e in shifts])


def test_many_different_denominators():
    rng, J = np.random.default_rng(0), np.full((5, 5), Fraction(1, 5))
    rows = J.copy()
    for i in range(5):
        e = Fraction(1, int(rng.integers(2**55, 2**57)))
        rows[i, 0], rows[i, 1] = rows[i, 0] + e, rows[i, 1] - e
    assert check([from_rows(J), from_rows(rows)])  # whose rows sum to 1, and columns do not
    assert not check([from_rows(rows), from_rows(J)])


def test_different_rows_with_the_same_hash_are_not_merged(monkeypatch):
    class Constant:
        integers = staticmethod(lambda high, size: np.ones(size, dtype=np.int64))

    monkeypatch.setattr(exact.np.random, "default_rng", lambda seed: Constant)
    monkeypatch.setattr(exact, "MAX_PYTHON_INTEGER_WORK", 0)
    rounds = [from_rows(rows) for rows in ([[1, 0], [0, 1]], [[HALF, HALF], [HALF, HALF]])]
    assert ExactProducts(rounds).has_equal_rows([0, 1])
    assert not ExactProducts(rounds).has_equal_rows([0])


def test_work_is_limited():
    rounds = renumbered(ceca_2p(300).rounds, 0, copies=2)
    period = range(len(rounds))
    assert ExactProducts(rounds, 2, max_work=1e9).wrong_column(period) is None
    with pytest.raises(ConvergenceError, match=r"would take about .* multiplications, more than the 1\.0e\+04 allowed"):
        ExactProducts(rounds, 2, max_work=1e4).wrong_column(period)
    # What is wrong is shown by random vectors, which the limit does not concern.
    assert ExactProducts(rounds[1:], 2, max_work=1e4).wrong_column(period[:-1]) == 0


def test_short_binary_fractions_are_exact():
    assert as_exact_rounds([MixingMatrix.from_matrix(np.full((3, 3), 1 / 3))]) is None
    [W] = as_exact_rounds([MixingMatrix.from_matrix(np.array([[0.75, 0.25], [0.25, 0.75]]))])
    assert W.fractions() == [Fraction(3, 4), Fraction(1, 4), Fraction(1, 4), Fraction(3, 4)]
    assert as_exact_rounds([MixingMatrix.from_matrix(np.array([[0.5 + 2**-21]]))]) is None


@pytest.mark.parametrize("copies", [1, 2])
def test_floating_point_products_are_probed(copies):
    rounds = [floats(W) for W in (base_graph(45, 1) if copies == 1 else ceca_2p(45).rounds)]
    assert first_column_beyond_tolerance(rounds, 1e-9 / 45, copies=copies) is None
    W = rounds[2]
    rounds[2] = MixingMatrix.from_entries(W.nodes, W.target, W.source, W.weight + 1e-7 * (np.arange(W.nonzeros) == 7))
    P = dense_product(rounds)[:45]
    J = np.hstack([np.full((45, 45), 1 / 45), np.zeros((45, P.shape[1] - 45))])
    column = first_column_beyond_tolerance(rounds, 1e-9 / 45, copies=copies)
    assert column == (abs(P - J) > 1e-9 / 45).any(axis=0).argmax()
    witness = prove_exact_averaging(rounds, copies=copies).witness
    assert witness.value == pytest.approx(P[witness.target, column], abs=1e-15)


@pytest.mark.parametrize("block", [1, 7, 1000])
def test_rows_are_compared_in_every_block_of_columns(monkeypatch, block):
    monkeypatch.setattr("topokit.convergence.proofs.exact.MAX_BLOCK_ENTRIES", block)
    first = np.arange(15).reshape(3, 5)
    equal = sparse.csr_array(np.ones((3, 3), dtype=np.int64))
    assert _equal_rows_modulo([sparse.csr_array(first), equal], 11)
    for column in range(5):
        rows = np.tile(first[0], (3, 1))
        rows[2, column] += 11
        assert _equal_rows_modulo([sparse.csr_array(rows)], 11)
        assert not _equal_rows_modulo([sparse.csr_array(rows)], 13)
