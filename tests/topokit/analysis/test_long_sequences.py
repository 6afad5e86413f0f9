"""Metrics of products that are far below rounding errors, against closed forms and 400 digits."""

import json
from fractions import Fraction

import networkx as nx
import numpy as np
import pytest

import topokit
from topokit import MixingMatrix, Report, Schedule, design
from topokit.convergence import push_sum
from topokit.convergence.proofs import numerical, windows
from topokit.kinds import Cyclic
from topokit.spectral.products import reversible_eigenvalues, spectrum_per_round

from support.cases.every_kind import exchange
from support.cases.traces import FAMILIES, trace
from support.oracles.fraction_products import dense_norm, floats, from_rows, renumbered, to_rows
from support.oracles.long_products import modulus_per_round, norm_per_round


@pytest.mark.integration
@pytest.mark.parametrize("family", FAMILIES)
@pytest.mark.parametrize("length", [150, pytest.param(1200, marks=pytest.mark.slow)])
def test_the_gap_agrees_with_high_precision(family, length):
    rounds = trace(family, 5, length)
    mixing = family if family.endswith("stochastic") else "doubly-stochastic"
    rate = modulus_per_round(rounds, mixing) if mixing == family else norm_per_round(rounds)
    for given in (rounds, map(floats, rounds)):
        report = Report.of(Cyclic(given, mixing=mixing))
        assert report.spectral_gap == pytest.approx(1 - rate, rel=1e-10)
        assert not report.exact_averaging


@pytest.mark.integration
def test_iterative_solvers_agree_with_high_precision(monkeypatch):
    monkeypatch.setattr(numerical, "DENSE_LIMIT", 0)
    monkeypatch.setattr("topokit.spectral.periods.DENSE_LIMIT", 0)
    rounds = trace("directed", 14, 150)
    assert numerical.contraction_of(rounds).per_round == pytest.approx(norm_per_round(rounds), rel=1e-10)
    rounds = trace("column-stochastic", 14, 150)
    assert push_sum.asymptotic_rate(rounds) == pytest.approx(modulus_per_round(rounds, "column-stochastic"), rel=1e-10)


@pytest.mark.parametrize("length", [100, pytest.param(3000, marks=pytest.mark.slow)])
@pytest.mark.parametrize("change", [list, lambda rounds: renumbered(rounds, 0), lambda rounds: [floats(rounds[0])]])
def test_a_repeated_torus_keeps_its_gap(change, length):
    schedule = Schedule.cyclic(change(design("torus", 16).rounds) * length)
    report = topokit.analyze(schedule)
    assert report.spectral_gap == pytest.approx(0.4, rel=1e-12)
    assert topokit.compare([schedule], columns=["gap"]).rows[0]["gap_per_round"] == report.spectral_gap
    assert np.abs(spectrum_per_round(schedule.rounds)[1]).max() == pytest.approx(0.6)
    assert [report.contraction, report.windows.contraction] == pytest.approx(
        [max(0.6**length, 1e-300)] * 2, abs=0, rel=1e-9
    )
    assert (report.exact_averaging.status, report.mixing_time.method) == ("false", "norm of a period")
    assert "0.0625" not in json.loads(json.dumps(report.to_dict()))["exact_averaging"]["sentence"]


def test_a_simulation_follows_the_error_below_rounding():
    distances = topokit.simulate_consensus("ring", 500, nodes=4)
    assert distances[-1] / distances[0] == pytest.approx(3.0**-500, rel=1e-9, abs=0)


def two_groups(length):
    """Two paths of three nodes mix separately for a long time, and then average once with each other."""
    path = to_rows(design("path", 3, weights="metropolis-hastings").rounds[0]) * Fraction(6, 7) + np.eye(
        3, dtype=int
    ) * Fraction(1, 7)
    across = np.kron(np.full((2, 2), Fraction(1, 2)), np.eye(3, dtype=int))
    return [from_rows(np.kron(np.eye(2, dtype=int), path))] * length + [from_rows(across)]


def test_a_round_that_cancels_the_largest_error_reveals_the_tiny_ones(monkeypatch):
    rounds = two_groups(150)
    gap = 1 - norm_per_round(rounds)
    assert topokit.spectral_gap(rounds) == pytest.approx(gap, rel=1e-12)
    assert not topokit.prove_exact_averaging([floats(W) for W in rounds])
    monkeypatch.setattr(numerical, "MAX_EXACT_WORK", 0)
    with pytest.warns(RuntimeWarning, match="may be larger"):
        assert 0 < topokit.spectral_gap(rounds) < gap


def test_the_gap_with_two_copies_agrees_with_high_precision():
    rounds = [from_rows(np.kron([[1, 0], [1, 0]], to_rows(W))) for W in trace("symmetric", 4, 120)]
    report = Report.of(Cyclic(rounds, copies=2, mixing="row-stochastic"))
    assert report.spectral_gap == pytest.approx(1 - norm_per_round(rounds, 2), rel=1e-10)


@pytest.mark.parametrize("rounds", [[exchange(10**17 + 1, 2 * 10**17)], [floats(exchange(50_001, 100_000))] * 3])
def test_nearly_exact_is_not_exact(rounds):
    report = Report.of(Cyclic(rounds))
    assert not report.exact_averaging
    assert 0.9999 < report.spectral_gap < 1


@pytest.mark.parametrize(("change", "status"), [(lambda W: W, "proved"), (floats, "numerical")])
def test_an_exact_round_counts_after_the_error_has_become_tiny(change, status):
    rounds = [*trace("symmetric", 5, 100), *design("complete", 5).rounds]
    report = Report.of(Cyclic(map(change, rounds)))
    assert (report.exact_averaging.status, report.spectral_gap) == (status, 1)


@pytest.mark.parametrize("exact_parts", [0, 1, 2])
def test_the_worst_start_round_equals_that_of_an_exhaustive_search(monkeypatch, exact_parts):
    rounds = trace("symmetric", 5, 17)
    for place in (12, 3)[:exact_parts]:
        rounds[place:place] = design("base-2", 5).rounds
    monkeypatch.setattr(windows, "MAX_SEPARATE_STARTS", 100)
    tried = windows.worst_window(rounds)
    monkeypatch.setattr(windows, "MAX_SEPARATE_STARTS", 0)
    monkeypatch.setattr(windows, "LONG_PERIOD_ROUNDS", 0)
    found = windows.worst_window(rounds)
    assert (found.rounds_to_exact, found.start) == (tried.rounds_to_exact, tried.start)
    at_start = dense_norm(rounds[found.contraction_start :] + rounds[: found.contraction_start])  # starts can tie
    assert [found.contraction, at_start] == pytest.approx([tried.contraction] * 2, rel=1e-9, abs=1e-15)


def test_the_work_grows_linearly(monkeypatch):
    products, multiply, counts = [], MixingMatrix.__matmul__, []
    monkeypatch.setattr(MixingMatrix, "__matmul__", lambda W, x: products.append(1) or multiply(W, x))
    for length in (70, 280):
        products.clear()
        assert topokit.analyze(trace("symmetric", 5, length)).windows.contraction > 0
        counts.append(len(products))
    assert counts[1] <= 4 * counts[0]


@pytest.mark.integration
@pytest.mark.parametrize("length", [60, 500])
@pytest.mark.parametrize("change", [lambda W: W, floats])
@pytest.mark.parametrize("graph", [nx.path_graph(4), nx.cycle_graph(4)])
def test_a_diverging_product_does_not_overflow(graph, change, length):
    W = from_rows(np.eye(4, dtype=int) - nx.laplacian_matrix(graph).toarray() * Fraction(7, 3))
    report = topokit.analyze(Schedule.cyclic([change(W)] * length))
    assert report.spectral_gap == pytest.approx(1 - np.linalg.norm(W.to_dense(), 2))
    assert "may diverge" in json.dumps(report.to_dict(), allow_nan=False)


def test_the_report_names_one_number_of_exact_rounds():
    report = topokit.analyze(design("one-peer-exponential", 8).rounds * 2)
    assert dict(report.lines())["exact averaging"] == "exact after 3 rounds, proved"


def test_the_mean_over_neighbours_has_a_spectrum():
    links = nx.to_numpy_array(nx.lollipop_graph(4, 3)) + np.eye(7)
    W = links / links.sum(axis=1, keepdims=True)
    report, expected = topokit.analyze(W), np.sort(np.linalg.eigvals(W).real)[::-1]
    assert report.eigenvalues == pytest.approx(expected)
    assert (report.slem, 1 - report.spectral_gap) == pytest.approx((expected[1],) * 2)
    W[0, :2] += 0.1, -0.1
    assert reversible_eigenvalues([MixingMatrix.from_matrix(W)]) is None
