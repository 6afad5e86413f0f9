"""Runs of rounds, from the first one and from any: when they are exact, by fractions, and what else they leave."""

from fractions import Fraction

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from topokit import topologies as graphs
from topokit.convergence.proofs import numerical, windows
from topokit.convergence.proofs.numerical import contraction_norm
from topokit.convergence.proofs.windows import Windows, exact_after, worst_window
from topokit.matrix import MixingMatrix
from topokit.topologies import base_graph, ceca_1p, ceca_2p, de_bruijn, one_peer_exponential, one_peer_hypercube
from topokit.weights import uniform_weights

from support.oracles.fraction_products import dense_norm, from_rows, product, random_rounds, renumbered, wrong_entries

HALF = Fraction(1, 2)


def run(rounds, start, length):
    return [rounds[t % len(rounds)] for t in range(start, start + length)]


def check(rounds, limit, copies=1):
    """Hold the answers against products of fractions of every start and length, and against singular values."""
    starts = range(len(rounds))
    exact = [{t for t in range(1, limit + 1) if not wrong_entries(run(rounds, s, t), copies)} for s in starts]
    length = min(set.intersection(*exact), default=None)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(windows, "MIN_SEARCHED_ROUNDS", limit)
        found = worst_window(rounds, copies=copies)
    assert found.rounds_to_exact == length
    assert length in (None, 1) or length - 1 not in exact[found.start]
    norms = [dense_norm(run(rounds, s, len(rounds)), copies) for s in starts]
    assert (found.contraction, norms[found.contraction_start]) == pytest.approx((max(norms),) * 2, rel=1e-9, abs=1e-14)
    assert exact_after(rounds, copies=copies, limit=limit) == min(exact[0], default=None)
    return length, min(exact[0], default=None)


@pytest.mark.parametrize(
    ("rounds", "copies"),
    [(base_graph(3), 1), (base_graph(5), 1), (base_graph(6), 1), (base_graph(5, 2), 1), (ceca_2p(6).rounds, 2)],
)
def test_exact_periods_need_more_rounds_from_other_start_rounds(rounds, copies):
    anywhere, from_the_start = check(rounds, 2 * len(rounds), copies)
    assert from_the_start == len(rounds) != anywhere


@pytest.mark.parametrize(
    "rounds", [one_peer_exponential(16), one_peer_hypercube(16), graphs.hyper_hypercube(24, 2), graphs.null_cascade(30)]
)
@pytest.mark.parametrize("seed", [None, 0])
def test_commuting_rounds_are_exact_from_every_start_round(rounds, seed):
    if seed is not None and all(W.is_exact for W in rounds):
        rounds = renumbered(rounds, seed)
    period = len(rounds)
    assert worst_window(rounds) == Windows(period, period, 0, 0.0, 0)
    assert worst_window(rounds).sentence() == f"any {period} consecutive rounds are exact, proved"


def test_runs_longer_than_needed_are_exact_only_where_sums_are_one():
    J = from_rows([[HALF, HALF], [HALF, HALF]])
    doubled = from_rows([[2, 0], [0, 2]])
    halved = from_rows([[HALF, 0], [0, HALF]])
    assert check([J, doubled, halved], 6) == (3, 1)
    # No length does: whoever starts with J has doubled at lengths 2, 5, ..., and ends too small otherwise.
    assert worst_window([J, doubled]).rounds_to_exact is None


@settings(max_examples=4, deadline=None)
@given(st.integers(2, 4), st.integers(0, 10**6))
def test_windows_of_random_rounds_match_brute_force(nodes, seed):
    check(random_rounds(nodes, seed), 12)


@pytest.mark.parametrize(("base", "power"), [(2, 3), (2, 5), (3, 2), (3, 3), (4, 2), (2, 7)])
def test_a_power_of_a_de_bruijn_matrix_averages_exactly(base, power):
    W = de_bruijn(base**power, base)
    assert exact_after([W]) == power
    assert exact_after([W], limit=power - 1) is None
    assert worst_window([W]).rounds_to_exact == power
    assert worst_window([W]).contraction == pytest.approx(1)
    if base**power < 30:
        assert (product([W] * power) == Fraction(1, base**power)).all()


def test_powers_of_normal_matrices():
    assert exact_after([uniform_weights(graphs.ring_graph(9))]) is None
    assert exact_after([uniform_weights(graphs.hypercube_graph(8))]) is None
    assert exact_after([one_peer_exponential(8)[0]], limit=1000) is None
    # The one square root of J that is symmetric and not J.
    assert exact_after([from_rows([[-HALF, -HALF], [-HALF, -HALF]])]) == 2
    assert exact_after([uniform_weights(graphs.complete_graph(5))]) == 1
    # Exact to within rounding is not exact.
    e = Fraction(1, 10**18)
    assert exact_after([from_rows([[HALF, HALF + e], [HALF, HALF - e]])]) is None


def test_only_exact_weights_prove_a_window():
    thirds = MixingMatrix.from_matrix(np.full((3, 3), 1 / 3))
    assert exact_after([thirds]) is None
    found = worst_window([thirds, thirds])
    assert (found.rounds_to_exact, found.start) == (None, None)
    assert found.contraction < 1e-15
    assert worst_window(renumbered(graphs.null_cascade(15), 0)).rounds_to_exact is None


ANY = MixingMatrix.from_matrix(np.random.default_rng(0).standard_normal((12, 12)))
ANY_CIRCULANT = MixingMatrix.from_matrix(np.array([np.roll(ANY.weight[:12], i) for i in range(12)]))
CASES = {
    "circulant": (one_peer_exponential(12), 1),
    "hypercube": (one_peer_hypercube(16)[:2], 1),
    "no symmetry": (base_graph(25, 1)[2:], 1),
    "two copies": (ceca_2p(13).rounds[:3], 2),
    "two copies, shift by 2": (ceca_1p(14).rounds[1:], 2),
    "two copies, no symmetry": (renumbered(ceca_2p(13).rounds[1:], 0, copies=2), 2),
    "one round": (random_rounds(9, 1)[:1], 1),
    "exact": (base_graph(25, 1), 1),
    **{f"any sums, circulant, {copies}": ([ANY_CIRCULANT] * 2, copies) for copies in (1, 2)},
    **{f"any sums, {copies}": ([ANY, ANY_CIRCULANT, ANY], copies) for copies in (1, 2)},
}


@pytest.mark.parametrize("path", ["modes", "small", "formed", "applied"])
def test_every_contraction_method_matches_singular_values(path, monkeypatch):
    if path != "modes":
        monkeypatch.setattr(numerical, "squared_fourier_moduli", lambda rounds: None)
    if path == "formed":
        monkeypatch.setattr(numerical, "MAX_SVD_ROWS", 0)
    if path == "applied":
        monkeypatch.setattr(numerical, "DENSE_LIMIT", 0)
        monkeypatch.setattr("topokit.spectral.periods.DENSE_LIMIT", 0)
    for case, (rounds, copies) in CASES.items():
        assert contraction_norm(rounds, copies=copies) == pytest.approx(
            dense_norm(rounds, copies), rel=1e-9, abs=1e-14
        ), case


def test_a_norm_that_takes_too_long_is_left_out(monkeypatch):
    monkeypatch.setattr(numerical, "DENSE_LIMIT", 0)
    monkeypatch.setattr("topokit.spectral.periods.DENSE_LIMIT", 0)
    assert contraction_norm(base_graph(25, 1)[1:], max_work=1000) is None
