"""The steady distance against the exact moments of all that a schedule can draw."""

from itertools import permutations, product

import numpy as np
import pytest
from scipy.linalg import solve_discrete_lyapunov

from topokit import ConvergenceError, InputError, analyze, as_schedule, design, recommend, with_failures
from topokit.convergence.neighbours import effective_neighbours
from topokit.kinds import Cyclic
from topokit.skew import as_label_counts, steady, steady_distance
from topokit.skew.disagreement import bias_products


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
        assert steady_distance(schedule, counts) == pytest.approx(by_moments(phases, bias_products(counts)), rel=1e-3)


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
    # Four nodes give the fewest samples, and so the largest error.
    assert steady_distance(with_failures(schedule, link_failures=0.5)) == pytest.approx(expected, rel=0.15)


@pytest.mark.integration
@pytest.mark.parametrize("name", ["star", "euclid", "exponential", "random-matching:peers=3", "od-equidyn"])
def test_estimates_are_close_to_exact_values(name, monkeypatch):
    schedule, counts = as_schedule(name, 60), 9 * np.eye(6, dtype=int).repeat(10, axis=0)
    exact = steady_distance(schedule), steady_distance(schedule, counts)
    monkeypatch.setattr(steady, "EXACT_NODES", 10)
    monkeypatch.setattr(steady, "_in_closed_form", lambda *_: None)
    assert (steady_distance(schedule), steady_distance(schedule, counts)) == pytest.approx(exact, rel=0.1)


def test_a_large_ring_by_its_effective_neighbours_and_slowest_mode():
    ring, slowest = design("ring", 500), (1 + 2 * np.cos(2 * np.pi / 500)) / 3
    noise = (500 / effective_neighbours(ring, 0.81).value - 1) / 499
    assert steady_distance(ring) == pytest.approx(noise**0.75 * (0.1 * slowest / (1 - 0.9 * slowest)) ** 0.5, rel=0.05)


@pytest.mark.parametrize("memory", [0, 0.5, 0.98, 0.99])
def test_another_memory_by_the_eigenvalues(memory):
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
def test_the_ends_of_the_scale(nodes):
    assert steady_distance(design("complete", nodes)) == 0
    assert steady_distance(design("no-communication", nodes)) == pytest.approx(1, rel=0.02)


def test_a_report_uses_the_label_counts():
    ring, cats, dogs = design("ring", 4), [9, 0], [0, 9]
    apart, mixed = [cats, cats, dogs, dogs], [cats, dogs, cats, dogs]
    assert analyze(ring).to_dict()["steady_distance"] == steady_distance(ring)
    assert analyze(ring, label_counts=mixed).steady_distance == steady_distance(ring, mixed)
    assert steady_distance(ring, mixed) < steady_distance(ring, apart)


@pytest.mark.parametrize("failures", [{"link_failures": 0.3}, {"node_failures": 0.2}])
def test_the_ranking_for_training_measures_with_the_failures(failures):
    best = recommend(4, goal="training", max_degree=1, undirected=True, **failures).best
    assert best.steady_distance == steady_distance(with_failures(best.schedule, **failures))
    assert best.steady_distance > 1.2 * steady_distance(best.schedule)


def test_schedules_without_a_distance():
    for what, message in (
        (design("ceca-2p", 4), "one model per node"),
        (design("pairwise", 4), "synchronous"),
        (design("star", 4, weights="push-sum"), "push-sum"),
        (Cyclic([np.array([[2.0, -1], [-1, 2]])]), "amplify"),
        (np.eye(2), "as_schedule"),
    ):
        with pytest.raises(InputError, match=message):
            steady_distance(what)
    with pytest.raises(ConvergenceError, match="up to 500 rounds"):
        steady_distance(Cyclic([design("ring", 4).round(0)] * 501))
    assert analyze("ceca-2p", 4).steady_distance is None
