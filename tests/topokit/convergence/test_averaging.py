"""Proofs of exact averaging against brute force with fractions; counts of rounds against stepping and the tables."""

from fractions import Fraction
from math import ceil, pi

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from topokit import design
from topokit import topologies as graphs
from topokit.convergence import consensus
from topokit.convergence.averaging import Witness, one_peer_exponential_contraction, prove_exact_averaging
from topokit.convergence.consensus import simulate_consensus, simulated_rounds, worst_case_rounds
from topokit.convergence.proofs.exact import ExactProducts
from topokit.convergence.proofs.windows import exact_after, worst_window
from topokit.errors import ConvergenceError, InputError
from topokit.matrix import MixingMatrix
from topokit.topologies import base_graph, one_peer_exponential, one_peer_hypercube
from topokit.weights import laplacian_weights, metropolis_boyd_weights, metropolis_hastings_weights, uniform_weights

from support.oracles.fraction_products import dense_norm, floats, from_rows, random_rounds


def test_proof_status_of_floating_point_weights():
    dyadic = [floats(W) for W in one_peer_exponential(8)]
    assert prove_exact_averaging(dyadic).status == "proved"
    thirds = MixingMatrix.from_matrix(np.full((3, 3), 1 / 3))
    proof = prove_exact_averaging([thirds])
    assert proof.status == "numerical"
    assert proof.contraction < 1e-15
    assert proof.sentence().startswith("exact after 1 round up to rounding")
    rounded = MixingMatrix.from_matrix(np.full((3, 3), 1 / 3) + 1e-7 * (np.eye(3) - np.roll(np.eye(3), 1, axis=1)))
    proof = prove_exact_averaging([rounded])
    assert (proof.status, proof.witness.target, proof.witness.source) == ("false", 0, 0)
    assert proof.witness.value == pytest.approx(1 / 3 + 1e-7, abs=1e-15)
    assert "node 0 holds 1/3 + 1e-07 of node 0's value instead of 1/3" in proof.sentence()


def test_a_witness_from_the_second_copy():
    n = 3
    J = np.full((n, n), Fraction(1, n))
    trace = np.full((n, n), Fraction(0))
    trace[1, 2] = Fraction(1, 7)
    rounds = [from_rows(np.block([[J, trace], [J, J]]))]
    proof = prove_exact_averaging(rounds, copies=2)
    assert proof.witness == Witness(1, 2, Fraction(1, 7), Fraction(0), copy=1)
    assert proof.sentence() == (
        "not exact after 1 round: node 1 holds 1/7 of node 2's second value instead of 0; each period multiplies "
        "the error by at most 0.1429"
    )
    assert prove_exact_averaging([floats(rounds[0])], copies=2).witness == Witness(1, 2, 1 / 7, Fraction(0), copy=1)


def test_a_period_is_refuted_within_any_limit_of_work():
    rounds = base_graph(1200, 1)
    assert prove_exact_averaging(rounds, max_work=1e8).status == "proved"
    with pytest.raises(ConvergenceError, match="exact arithmetic would take about"):
        prove_exact_averaging(rounds, max_work=1e4)
    proof = prove_exact_averaging(rounds[1:], max_work=5e5)
    assert (proof.status, proof.contraction) == ("false", None)
    assert proof.sentence().endswith(f"instead of {proof.witness.expected}")
    column = ExactProducts(rounds[1:]).column(range(len(rounds) - 1), proof.witness.source)
    assert proof.witness.value == column[proof.witness.target] != Fraction(1, 1200)
    assert prove_exact_averaging(rounds[1:]).contraction > 0.01


@pytest.mark.parametrize("n", [*range(2, 10), 12, 16, 31, 33, 100, 256])
def test_closed_form_of_the_one_peer_exponential(n):
    rounds = one_peer_exponential(n)
    assert one_peer_exponential_contraction(n) == pytest.approx(dense_norm(rounds), abs=1e-13)
    proof = prove_exact_averaging(rounds)
    assert proof.closed_form == one_peer_exponential_contraction(n)
    assert (proof.status == "proved") == (n & (n - 1) == 0)


@pytest.mark.parametrize(
    ("n", "ring", "torus", "exponential", "one_peer"),
    [
        (16, 133, 14, 14, 4),
        (24, 301, 31, 18, 24),
        (25, 327, 22, 11, 24),
        (32, 536, 56, 18, 5),
        (64, 2149, 56, 21, 6),
        (100, 5248, 87, 25, 34),
    ],
)
def test_reference_rounds_to_shrink_a_thousandfold(n, ring, torus, exponential, one_peer):
    for name, expected in (("ring", ring), ("torus", torus), ("exponential", exponential)):
        assert worst_case_rounds(design(name, n).rounds) == expected
    assert worst_case_rounds(one_peer_exponential(n)) == one_peer


def step_by_step(rounds, factor, cap=3000):
    n = rounds[0].nodes
    product = np.eye(n)
    for t in range(cap):
        product = rounds[t % len(rounds)].to_dense() @ product
        if np.linalg.norm(product - 1 / n, 2) <= (1 + 1e-9) / factor:
            return t + 1
    return None


@settings(max_examples=6, deadline=None)
@given(st.integers(3, 9), st.integers(0, 10**6), st.sampled_from([1.5, 10, 1000]))
def test_worst_case_rounds_match_round_by_round_products(nodes, seed, factor):
    rounds = random_rounds(nodes, seed)
    assert worst_case_rounds(rounds, factor) == step_by_step(rounds, factor)


def test_worst_case_rounds_by_every_method(monkeypatch):
    rounds = [metropolis_hastings_weights(graphs.erdos_renyi_graph(30, seed=s)) for s in range(3)]
    rounds.append(uniform_weights(graphs.exponential_graph(30)))
    expected = step_by_step(rounds, 1e4)
    assert worst_case_rounds(rounds, 1e4) == expected
    assert worst_case_rounds(rounds, 1 + 1e-10) == 1
    monkeypatch.setattr("topokit.spectral.periods.DENSE_LIMIT", 5)
    assert worst_case_rounds(rounds, 1e4) == expected
    assert worst_case_rounds(rounds, 1 + 1e-10) == 1
    # A round that enlarges errors, followed by one that mends them.
    enlarging = MixingMatrix.from_matrix(np.eye(3) * 2.2 - 0.4)
    shrinking = metropolis_hastings_weights(graphs.star_graph(3))
    assert worst_case_rounds([enlarging, shrinking]) is None
    strong = laplacian_weights(graphs.complete_graph(3))
    assert worst_case_rounds([enlarging, shrinking, strong]) == 3


def test_schedules_that_never_converge(monkeypatch):
    monkeypatch.setattr(consensus, "MAX_SIMULATED_ROUNDS", 500)
    swapping = metropolis_boyd_weights(graphs.ring_graph(6))
    assert worst_case_rounds([swapping]) is None
    assert simulated_rounds([swapping]) is None
    pairs = MixingMatrix.from_matrix(np.kron(np.eye(3), np.full((2, 2), 0.5)))
    assert worst_case_rounds([pairs, pairs]) is None
    assert simulated_rounds([pairs, pairs]) is None
    diverging = MixingMatrix.from_matrix(np.eye(4) * 3 - 0.5)
    assert worst_case_rounds([diverging]) is None
    assert simulated_rounds([diverging]) is None


def test_worst_case_rounds_of_a_large_ring_match_the_closed_form():
    n = 2000
    slem = 1 - 2 / 3 * (1 - np.cos(2 * pi / n))
    assert worst_case_rounds([uniform_weights(graphs.ring_graph(n))]) == ceil(np.log(1e-3) / np.log(slem))


@pytest.mark.parametrize(
    "rounds",
    [
        [uniform_weights(graphs.ring_graph(16))],
        [metropolis_hastings_weights(graphs.grid_graph(20))],
        [uniform_weights(graphs.torus_graph(30))],
        one_peer_exponential(24),
        [*one_peer_hypercube(8)[:2], metropolis_hastings_weights(graphs.path_graph(8))],
    ],
    ids=["circulant", "symmetric", "torus", "circulant sequence", "stepped"],
)
def test_simulations(rounds):
    count = simulated_rounds(rounds, 100, dim=5, seed=2)
    distances = simulate_consensus(rounds, count, dim=5, seed=2)
    assert distances[-1] <= distances[0] / 100 < distances[-2]
    assert count <= worst_case_rounds(rounds, 100)
    X = np.random.default_rng(2).standard_normal((rounds[0].nodes, 5))
    for t in range(count):
        assert distances[t] == pytest.approx(np.linalg.norm(X - X.mean(axis=0)) / np.sqrt(len(X)), rel=1e-9)
        X = rounds[t % len(rounds)].to_dense() @ X


@pytest.mark.parametrize(
    ("call", "message"),
    [
        (lambda: worst_case_rounds(one_peer_exponential(4), 1), "must be above 1, got 1"),
        (lambda: worst_case_rounds([]), "at least one round"),
        (lambda: exact_after([]), "at least one round"),
        (lambda: worst_window(one_peer_exponential(5), copies=3), "copies is 3; expected 1 or 2"),
        (lambda: prove_exact_averaging(one_peer_exponential(5), copies=2), "5 rows, which is not a multiple of 2"),
        (lambda: worst_case_rounds(one_peer_exponential(5), copies=0), "copies is 0; expected 1 or 2"),
        (lambda: worst_case_rounds([from_rows([[2]])]), "round 0 is not doubly stochastic: its row"),
        (lambda: simulate_consensus(one_peer_exponential(4), -1), "must not be negative"),
        (lambda: simulate_consensus(one_peer_exponential(4), 1, start=np.ones(3)), "one row for each of the 4 nodes"),
        (lambda: one_peer_exponential_contraction(1), "at least 2 nodes"),
    ],
)
def test_bad_input(call, message):
    with pytest.raises(InputError, match=message):
        call()


@pytest.mark.parametrize("repeats", [1, 9, 40, 400])
def test_floats_that_converge_are_not_called_exact(repeats):
    W = laplacian_weights(graphs.star_graph(4))
    assert not W.is_exact
    proof = prove_exact_averaging([W] * repeats)
    assert proof.status == "false"
    assert proof.contraction == pytest.approx(0.6**repeats, abs=1e-14)


def test_a_witness_of_hundreds_of_digits_is_shown_short():
    shares = [Fraction(k, 10**6 + k) for k in range(1, 40)]
    rounds = [from_rows([[p, 1 - p], [1 - p, p]]) for p in shares]
    sentence = prove_exact_averaging(rounds).sentence()
    assert len(sentence) < 200
    assert "instead of 1/2" in sentence


def test_floats_whose_error_vanishes_in_one_round_are_numerical():
    thirds = [floats(W) for W in base_graph(12, peers=2)]
    for period in (thirds, [*thirds, *thirds]):
        assert prove_exact_averaging(period).status == "numerical"
