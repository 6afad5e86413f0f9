"""The gap of one directed matrix is 1 - SLEM, or a note says what is shown instead."""

import re
from collections import Counter
from decimal import Decimal, localcontext

import networkx as nx
import numpy as np
import pytest
from scipy import sparse

import topokit
from topokit import InputError, Report, design
from topokit.analysis.lines import main_lines
from topokit.spectral import not_normal, spectrum

from support.cases.directed_graphs import with_jordan_block

TRIANGLE = nx.DiGraph([(0, 1), (1, 2), (2, 0), (0, 2)])


def random_graph(nodes, seed):
    """Return a cycle with random chords. Every fifth graph is regular."""
    rng = np.random.default_rng(seed)
    graph = nx.cycle_graph(nodes, nx.DiGraph)
    if seed % 5 == 0:
        receivers = range(nodes)
        while any(u == v or graph.has_edge(u, v) for u, v in enumerate(receivers)):
            receivers = rng.permutation(nodes).tolist()
        graph.add_edges_from(enumerate(receivers))
    else:
        chords = rng.integers(nodes, size=(1 + int(nodes * rng.choice([0.1, 0.5, 1, 3])), 2)).tolist()
        graph.add_edges_from((u, v) for u, v in chords if u != v)
    return graph


def slem_by_squaring(matrix):
    """Return ||(W - J)^k||^(1/k) for k = 2^44, which needs no eigensolver. Small matrices get 300 digits."""
    with localcontext(prec=300):
        power = matrix.to_dense() - 1 / matrix.nodes
        if matrix.nodes <= 16:
            power = np.full(power.shape, -Decimal(1) / matrix.nodes)
            weights = matrix.fractions() or matrix.weight.tolist()
            ratios = [weight.as_integer_ratio() for weight in weights]
            power[matrix.target, matrix.source] += [Decimal(top) / bottom for top, bottom in ratios]
        radius = 1.0
        for squarings in range(45):
            size = np.abs(power).max()
            if size == 0:
                return 0.0
            radius *= float(size) ** (0.5**squarings)
            power = power / size
            power = power @ power
    return radius


def lazy_de_bruijn(nodes):
    """Return a matrix with the SLEM 1/2, in Jordan blocks of up to log2(nodes) rows."""
    return (np.eye(nodes) + design("de-bruijn", nodes).round(0).to_dense()) / 2


def test_the_triangle_has_its_slem_everywhere():
    report = topokit.analyze(TRIANGLE)
    data = report.to_dict()
    (first,) = data["rounds"]
    slems = [topokit.slem(TRIANGLE), spectrum(design(TRIANGLE).round(0)).slem, data["slem"], first["slem"]]
    assert slems == pytest.approx([1 / 3] * 4)
    gaps = [topokit.spectral_gap(TRIANGLE), data["spectral_gap"], data["gap_per_round"], first["spectral_gap"]]
    assert gaps == pytest.approx([2 / 3] * 4)
    assert (report.worst_case_rounds, report.notes) == (7, ())
    lines = dict(main_lines(report))
    assert (lines["SLEM"][:6], lines["beta"][:6]) == ("0.3333", "0.6667")
    assert data["spectrum"]["sentence"].startswith("beta 0.666667")
    assert "beta" not in dict(main_lines(topokit.analyze("directed-ring", 5)))


@pytest.mark.parametrize("weights", ["balanced", "push-sum", "neighbour-mean"])
def test_reported_eigenvalues_have_the_traces_of_the_powers(weights):
    schedule = design(nx.gnp_random_graph(20, 0.4, seed=1, directed=True), weights=weights)
    report = Report.of(schedule.rule)
    assert report.slem == report.rounds[0].slem == pytest.approx(slem_by_squaring(schedule.round(0)), abs=1e-10)
    for k in range(5):
        trace = np.linalg.matrix_power(schedule.round(0).to_dense(), k).trace()
        assert np.sum(np.array(report.eigenvalues) ** k) == pytest.approx(trace)


@pytest.mark.parametrize("nodes", [4, 8, 16, 64])
def test_small_defective_matrices_are_resolved_exactly(nodes):
    assert topokit.slem(lazy_de_bruijn(nodes)) == pytest.approx(0.5, abs=1e-13)


@pytest.mark.parametrize(("nodes", "base"), [(8, 2), (243, 3), (1024, 2)])
def test_de_bruijn_has_the_slem_zero_in_any_order(nodes, base):
    order = np.random.default_rng(0).permutation(nodes)
    assert topokit.slem(design("de-bruijn", nodes, base=base).round(0).to_csr()[order][:, order]) == 0


def test_small_repeated_eigenvalues_do_not_hide_the_slem():
    report = topokit.analyze(np.kron([[0.9, 0.1], [0.1, 0.9]], lazy_de_bruijn(16)))
    assert (report.slem, report.eigenvalues) == (pytest.approx(0.8, abs=1e-12), None)


def test_a_sensitive_slem_is_declined_and_the_other_rate_is_named():
    W = with_jordan_block(19, nodes=64)
    report = topokit.analyze(W)
    rounds = report.worst_case_rounds
    rate = np.linalg.norm(np.linalg.matrix_power(W - 1 / 64, rounds), 2) ** (1 / rounds)
    assert (report.slem, report.spectral_gap) == (None, pytest.approx(1 - rate))
    assert "mean rate of the first rounds" in report.notes[0]
    assert report.notes[0] in topokit.compare([W], columns=["gap"]).left_out[0]
    with pytest.raises(topokit.ConvergenceError, match="only known to lie between") as error:
        topokit.spectral_gap(W)
    lower, upper = map(float, re.findall(r"between (\S+) and (\S+);", str(error.value))[0])
    assert lower == pytest.approx(1 - rate, abs=1e-4)
    assert lower < 2 / 3 <= upper
    with pytest.raises(InputError, match="rounding errors may move"):
        topokit.slem(W)


def test_a_slem_with_few_digits_still_gives_the_gap():
    report = topokit.analyze(np.kron(lazy_de_bruijn(4), np.full((5, 5), 0.2)))
    assert (report.slem, report.spectral_gap) == (None, pytest.approx(0.5, abs=1e-6))
    assert "four digits" in report.notes[0]


def test_a_disconnected_matrix_has_the_gap_zero():
    report = topokit.analyze(np.kron(np.eye(2), lazy_de_bruijn(4)))
    assert (report.slem, report.spectral_gap) == (1, 0)


@pytest.mark.integration
@pytest.mark.parametrize("weights", ["balanced", "push-sum", "neighbour-mean"])
def test_the_iterative_solver_agrees_with_the_oracle(weights, monkeypatch):
    monkeypatch.setattr(not_normal, "DENSE_LIMIT", 10)
    for seed in range(4):
        W = design(random_graph(150, seed), weights=weights).round(0)
        assert topokit.slem(W) == pytest.approx(slem_by_squaring(W), abs=1e-9)
    assert not not_normal.estimate_slem(with_jordan_block(7, nodes=128)).determines_gap


@pytest.mark.slow
@pytest.mark.timeout(900)
@pytest.mark.filterwarnings("ignore:.*but balanced weights only")
def test_200_directed_graphs_agree_with_the_oracle():
    errors = []
    declined = Counter()
    for seed, nodes in enumerate(np.geomspace(3, 300, 200).round().astype(int).tolist()):
        rules = ["balanced", "push-sum", "neighbour-mean"]
        if seed % 5 == 0:
            rules.append("uniform")
        if nodes <= 30:  # larger optimal weights take too long
            rules += ["fdla", "fmmc"]
        for rule in rules:
            schedule = design(random_graph(nodes, seed), weights=rule)
            report = Report.of(schedule.rule)
            if report.slem is None:
                declined[rule, nodes] += 1
                continue
            errors.append(abs(report.slem - slem_by_squaring(schedule.round(0))))
            assert errors[-1] <= 1e-8, (seed, rule)
            assert report.spectral_gap == pytest.approx(1 - report.slem, abs=1e-12)
    print(f"{len(errors)} agree to {max(errors):.1g}; declined: {dict(declined)}")
    assert declined.total() <= 0.02 * len(errors)


def ring_with_popular_nodes(nodes):
    """Many nodes have the same large self weight, so the largest eigenvalues lie at the edge of a cluster."""
    rng = np.random.default_rng(5)
    popularity = 1 / np.arange(1, nodes + 1) ** 0.8
    targets = rng.choice(nodes, 2 * nodes, p=popularity / popularity.sum()).tolist()
    graph = nx.cycle_graph(nodes, nx.DiGraph)
    graph.add_edges_from(
        (u, v) for u, v in zip(rng.integers(nodes, size=2 * nodes).tolist(), targets, strict=True) if u != v
    )
    return graph


def test_the_iterative_gap_finds_the_largest_eigenvalue_of_a_cluster(monkeypatch):
    monkeypatch.setattr(not_normal, "DENSE_LIMIT", 10)
    W = design(ring_with_popular_nodes(400)).round(0)
    estimate = not_normal.estimate_slem(W)
    assert (estimate.is_dense, estimate.is_accurate) == (False, True)
    assert estimate.value == pytest.approx(np.sort(np.abs(np.linalg.eigvals(W.to_dense())))[-2], abs=1e-9)


def test_a_report_leaves_out_a_worst_case_that_would_take_too_long(monkeypatch):
    monkeypatch.setattr("topokit.convergence.consensus.MAX_WORK_PER_PASS", 1)
    report = topokit.analyze(ring_with_popular_nodes(1100))
    assert report.worst_case_rounds is None
    assert any("counting further would take too long" in note for note in report.notes)
    assert not any("did not drop" in note for note in report.notes)


def test_a_ranking_on_given_links_bounds_the_rounds_that_take_too_long_to_count(monkeypatch):
    monkeypatch.setattr("topokit.convergence.consensus.MAX_WORK_PER_PASS", 1)
    graph = nx.cycle_graph(1100, nx.DiGraph)
    graph.add_edge(0, 300)
    best = topokit.recommend(graph, time_limit=0.01).best
    assert best.is_bound


@pytest.mark.parametrize("length", [3, 6, 12])
def test_the_iterative_solver_declines_a_jordan_block(length, monkeypatch):
    monkeypatch.setattr(not_normal, "DENSE_LIMIT", 10)
    estimate = not_normal.estimate_slem(with_jordan_block(length, nodes=200))
    assert not estimate.is_dense
    assert not estimate.is_accurate


@pytest.mark.parametrize(("cycle", "power"), [(2, 25), (3, 25), (5, 26)])
def test_an_isolated_eigenvalue_does_not_hide_a_cluster_of_larger_ones(cycle, power):
    # A slow ring has the cluster. A few more nodes pass their values around, and leak a little to the ring.
    size, leak = 400, 3e-4
    eye = np.eye(size)
    ring = 0.5 * eye + 0.251 * np.roll(eye, 1, 1) + 0.249 * np.roll(eye, -1, 1)
    W = sparse.block_diag([ring, (1 - leak) * np.roll(np.eye(cycle), 1, 1)]).toarray()
    inner, outer = 7 * np.arange(cycle), size + np.arange(cycle)
    W[inner, outer] = W[outer, inner] = leak
    W[inner, inner] -= leak
    estimate = not_normal._estimate_iteratively(sparse.csr_array(W), power, rough_slem=0.99)
    assert estimate.is_accurate
    assert estimate.value == pytest.approx(np.abs(np.linalg.eigvals(W - 1 / len(W))).max(), abs=1e-9)
