"""The steady distance against the exact moments of all that a schedule can draw."""

from itertools import permutations, product

import networkx as nx
import numpy as np
import pytest
from scipy.linalg import solve_discrete_lyapunov
from scipy.stats import binom

import topokit
from topokit import ConvergenceError, InputError, analyze, as_schedule, compare, design, recommend, with_failures
from topokit.convergence.neighbours import effective_neighbours
from topokit.kinds import Cyclic
from topokit.skew import as_label_counts, responses, steady, steady_distance
from topokit.skew.disagreement import bias_gram_matrix


def by_moments(phases, products=None):
    """Iterate the moments of e <- W (0.9 e + g). Each phase lists equally likely matrices."""
    n = len(phases[0][0])
    centre = np.eye(n) - 1 / n
    inputs = np.hstack([0.9 * np.eye(n), centre])
    lifted = [[np.vstack([W @ inputs, np.eye(2 * n)[n:]]) for W in phase] for phase in phases]  # these act on (e, g)
    noise, form = 0, 0
    for last in range(len(phases)):
        square = np.diag([1.0] * n + [0.0] * n)  # |e|^2 as a function of ever earlier states
        for t in range(last, last - 120, -1):
            square = np.mean([F.T @ square @ F for F in lifted[t % len(phases)]], axis=0)
            noise += np.trace(centre @ square[:n, :n]) / 0.81 / (n - 1) / len(phases)
        form += square[n:, n:] / len(phases)
    if products is None:
        return (0.19 * noise) ** 0.75 * (0.01 * np.linalg.eigvalsh(form)[-1]) ** 0.25
    return (0.19 * noise * 0.01 * np.vdot(form, products) / np.trace(products)) ** 0.5


@pytest.mark.parametrize(
    ("name", "weights"),
    [("star", None), ("star", "neighbour-mean"), ("directed-ring", None), ("base-2", None), ("null-cascade", None)],
)
def test_periods_with_and_without_label_counts(name, weights):
    schedule = design(name, 7, weights=weights)
    phases = [[W.to_dense()] for W in schedule.rounds]
    assert steady_distance(schedule) == pytest.approx(by_moments(phases), rel=1e-3)
    for classes in (3, 9):
        counts = as_label_counts(np.random.default_rng(0).integers(1, 30, (7, classes)) ** 2)
        assert steady_distance(schedule, counts) == pytest.approx(
            by_moments(phases, bias_gram_matrix(counts)), rel=1e-3
        )


@pytest.mark.parametrize("name", ["random-matching", "random-groups:peers=2", "epidemic:peers=2"])
def test_closed_forms_against_all_numberings_of_a_round(name):
    schedule = as_schedule(name, 4)
    W = schedule.round(0).to_dense()
    outcomes = [W[np.ix_(order, order)] for order in permutations(range(4))]
    assert steady_distance(schedule) == pytest.approx(by_moments([outcomes]))


@pytest.mark.parametrize("name", ["path", "directed-ring", "one-peer-hypercube"])
def test_failures_against_all_subsets_of_links(name):
    def outcomes(W):
        links = np.argwhere(np.triu(W + W.T, 1))
        for lost in product([False, True], repeat=len(links)):
            kept = W.copy()
            for u, v in links[list(lost)]:
                kept[u, v] = kept[v, u] = 0
            yield kept + np.diag(1 - kept.sum(axis=1))

    schedule = design(name, 4)
    expected = by_moments([list(outcomes(W.to_dense())) for W in schedule.rounds])
    found = steady.estimate_distance(with_failures(schedule, link_failures=0.5))
    assert abs(found.value - expected) < found.error < 0.4 * expected  # four nodes give the fewest samples


def by_eigenvalues(W, products=None):
    """Return the distance of one symmetric matrix, each of whose modes follows e <- l (0.9 e + g)."""
    values, modes = np.linalg.eigh(W - 1 / len(W))
    noise = 0.19 * np.sum(values**2 / (1 - 0.81 * values**2)) / (len(W) - 1)
    gains = (0.1 * values / (1 - 0.9 * values)) ** 2
    if products is None:
        return noise**0.75 * gains.max() ** 0.25
    return (noise * gains @ np.diag(modes.T @ products @ modes) / np.trace(products)) ** 0.5


@pytest.mark.parametrize(
    ("clusters", "size"),
    [(2, 65), (5, 30), *(pytest.param(*each, marks=pytest.mark.integration) for each in [(2, 150), (40, 25)])],
)
def test_clusters_are_within_five_percent(clusters, size):
    schedule, n = as_schedule(nx.ring_of_cliques(clusters, size)), clusters * size
    W = schedule.round(0).to_dense()
    # If the clusters have the same labels, most of the distance comes from the nodes' own biases.
    for counts in (None, as_label_counts(1 + 9 * np.eye(5)[np.arange(n) % 5])):
        found = steady.estimate_distance(schedule, counts)
        assert found.value == pytest.approx(by_eigenvalues(W, counts and bias_gram_matrix(counts)), rel=0.05)
        assert not found.is_rough


@pytest.mark.integration
def test_rare_failures_are_within_the_error():
    n, p = 40, 0.01  # all directions are alike, so the traces of W and of W'W determine the distance
    lost = np.arange(n)
    chances = binom.pmf(lost, n, p)
    mean, square = (chances @ (lost + (n - lost - 1) * (lost / n) ** k) / (n - 1) for k in (1, 2))
    noise = square / (1 - 0.81 * square)
    expected = (0.19 * noise) ** 0.75 * (0.01 * noise * (1 + 0.9 * mean) / (1 - 0.9 * mean)) ** 0.25
    for seed in range(3):
        found = steady.estimate_distance(with_failures(design("complete", n), node_failures=p, seed=seed))
        assert abs(found.value - expected) < found.error < 2 * expected
    assert steady.estimate_distance(with_failures(design("complete", 4), node_failures=1e-6)).is_rough


@pytest.mark.integration
def test_tables_and_json_mark_a_rough_estimate():
    failing = with_failures(design("ring", 4), node_failures=0.1)
    value, error = steady.estimate_distance(failing)
    marked = f"{value:.4g} ± {error:.2g}"
    report = analyze(failing)
    assert report.to_dict()["steady_distance_error"] == error > 0.05 * value
    assert marked in str(report)
    assert marked in report._repr_html_()
    table = compare({"failing": failing, "whole": design("ring", 4)}, columns=["steady"])
    assert marked in str(table)
    assert str(table).count("±") == 1
    assert r"$\pm$" in table.to_latex()
    assert [row["steady_distance_error"] for row in table.rows] == [error, 0]
    assert table.left_out[0].startswith("the steady distance of failing is an estimate")
    with pytest.warns(RuntimeWarning, match=marked):
        assert topokit.steady_distance(failing) == value


@pytest.mark.integration
@pytest.mark.usefixtures("short_searches")
def test_a_ranking_marks_rough_estimates():
    ranking = topokit.recommend(4, goal="training", max_degree=1, node_failures=0.1)
    best = ranking.best.to_dict()
    assert f"{best['steady_distance']:.4g} ± {best['steady_distance_error']:.2g}" in map(str, ranking.table()[1][0])


def test_the_package_takes_every_form_of_a_schedule(tmp_path):
    W, counts = design("ring", 6).round(0).to_dense(), np.eye(6) + 1
    nx.write_edgelist(nx.cycle_graph(6), tmp_path / "ring.txt", data=False)
    for what in ("ring", lambda nodes: nx.cycle_graph(nodes), nx.cycle_graph(6), W, [W, W], tmp_path / "ring.txt"):
        assert topokit.steady_distance(what, 6) == pytest.approx(by_eigenvalues(W), rel=1e-3)
    expected = by_eigenvalues(W, bias_gram_matrix(as_label_counts(counts)))
    assert topokit.steady_distance("ring", label_counts=counts) == pytest.approx(expected, rel=1e-3)
    star = design("star", 6, weights="laplacian")
    assert topokit.steady_distance("star", 6, weights="laplacian", memory=0.5) == steady_distance(star, memory=0.5)
    with pytest.raises(InputError, match="the number of nodes must be an integer"):
        topokit.steady_distance("ring", counts)


@pytest.mark.integration
@pytest.mark.parametrize("name", ["star", "euclid", "exponential", "random-matching:peers=3", "od-equidyn"])
def test_estimates_are_close_to_exact_values(name, monkeypatch):
    schedule, counts = as_schedule(name, 60), 9 * np.eye(6, dtype=int).repeat(10, axis=0)
    exact = steady_distance(schedule), steady_distance(schedule, counts)
    monkeypatch.setattr(responses, "NUM_NOISE_SAMPLES", 600)
    monkeypatch.setattr(responses, "MAX_NODES_WITHOUT_SAMPLING", 10)
    monkeypatch.setattr(steady, "_closed_form_responses", lambda *_: None)
    assert (steady_distance(schedule), steady_distance(schedule, counts)) == pytest.approx(exact, rel=0.05)


def test_a_large_ring_by_its_effective_neighbours_and_slowest_mode():
    ring, slowest = design("ring", 500), (1 + 2 * np.cos(2 * np.pi / 500)) / 3
    noise = (500 / effective_neighbours(ring, 0.81).value - 1) / 499
    assert steady_distance(ring) == pytest.approx(noise**0.75 * (0.1 * slowest / (1 - 0.9 * slowest)) ** 0.5, rel=0.05)


@pytest.mark.parametrize("memory", [0, 0.5, 0.98, 0.99])
def test_another_decay_factor_matches_the_eigenvalue_formula(memory):
    path = design("path", 30)
    values = np.linalg.eigvalsh(path.round(0).to_dense())[:-1]
    noise = (1 - memory**2) * np.mean(values**2 / (1 - (memory * values) ** 2))
    bias = np.max(((1 - memory) * values / (1 - memory * values)) ** 2)
    assert steady_distance(path, memory=memory) == pytest.approx(noise**0.75 * bias**0.25, rel=2e-3)
    with pytest.raises(InputError, match="memory must be"):
        steady_distance(path, memory=1)


def test_a_large_directed_graph_by_dense_linear_algebra():
    """The responses of this graph are far from symmetric, so its worst bias needs the transposed rounds."""
    schedule = design("de-bruijn", 256)
    W = schedule.round(0).to_dense() - 1 / 256
    noise = solve_discrete_lyapunov(0.9 * W, W @ W.T).trace() / 255
    bias = np.linalg.norm(np.linalg.solve(np.eye(256) - 0.9 * W, W), 2) ** 2
    assert steady_distance(schedule) == pytest.approx((0.19 * noise) ** 0.75 * (0.01 * bias) ** 0.25, rel=0.05)


@pytest.mark.parametrize("nodes", [2, 7, 150])
def test_distance_is_0_for_the_complete_graph_and_1_without_communication(nodes):
    assert steady_distance(design("complete", nodes)) == 0
    assert steady_distance(design("no-communication", nodes)) == pytest.approx(1, rel=0.02)


def test_a_report_uses_the_label_counts():
    ring, cats, dogs = design("ring", 4), [9, 0], [0, 9]
    apart, mixed = [cats, cats, dogs, dogs], [cats, dogs, cats, dogs]
    assert analyze(ring).to_dict()["steady_distance"] == steady_distance(ring)
    assert analyze(ring, label_counts=mixed).steady_distance == steady_distance(ring, mixed)
    assert steady_distance(ring, mixed) < steady_distance(ring, apart)


@pytest.mark.integration
@pytest.mark.usefixtures("short_searches")
@pytest.mark.parametrize("failures", [{"link_failures": 0.3}, {"node_failures": 0.2}])
def test_the_ranking_for_training_measures_with_the_failures(failures):
    best = recommend(4, goal="training", max_degree=1, undirected=True, **failures).best
    assert best.steady_distance == steady_distance(with_failures(best.schedule, **failures))
    assert best.steady_distance > 1.2 * steady_distance(best.schedule)


def test_schedules_without_a_distance():
    for what, message in (
        (design("ceca-2p", 4), "one model per node"),
        (design("star", 4, weights="push-sum"), "push-sum"),
        (Cyclic([np.array([[2.0, -1], [-1, 2]])]), "amplify"),
        (np.eye(2), "as_schedule"),
    ):
        with pytest.raises(InputError, match=message):
            steady_distance(what)
    with pytest.raises(ConvergenceError, match="up to 500 rounds"):
        steady_distance(Cyclic([design("ring", 4).round(0)] * 501))
    assert analyze("ceca-2p", 4).steady_distance is None


@pytest.mark.parametrize(("error", "warns"), [(0.06, False), (0.11, True)])
def test_only_an_error_above_a_tenth_warns(error, warns, monkeypatch, recwarn):
    monkeypatch.setattr("topokit.analysis.analyzer.estimate_distance", lambda *_, **__: steady.Estimate(1.0, error))
    topokit.steady_distance("ring", 4)
    assert len(recwarn) == warns
