"""The search for rounds on given links, against enumeration, finite differences and closed forms."""

import time
from dataclasses import replace
from itertools import product

import networkx as nx
import numpy as np
import pytest

from topokit import GraphError, Schedule
from topokit.graphs.matchings import approximate_max_weight_matching
from topokit.kinds.failing import LinkLosses
from topokit.learned.rounds import objective as objective_module
from topokit.learned.rounds import search as search_module
from topokit.learned.rounds.baselines import edge_colouring_links, random_round_links, schedule_with_common_weight
from topokit.learned.rounds.link_weights import mixing_matrix, optimize_link_weights
from topokit.learned.rounds.objective import PeriodEvaluation
from topokit.learned.rounds.search import learn_rounds, steady_distance_objective
from topokit.skew import as_label_counts, steady_distance

HOUSE = np.array([[0, 1], [0, 2], [1, 3], [2, 3], [2, 4], [3, 4]])
WEIGHTS = np.array([[0.6, 0, 0, 0.3, 0.4, 0], [0, 0.7, 0.5, 0, 0, 0.2], [0.3, 0.3, 0, 0, 0, 0.8]])
COUNTS = as_label_counts([[9, 1, 0], [5, 5, 0], [0, 10, 0], [0, 2, 8], [3, 0, 7]])
LOSSES = np.array([0.1, 0.3, 0, 0.2, 0.4, 0.25])


def edges_of(graph):
    return np.array(sorted(map(sorted, nx.convert_node_labels_to_integers(graph).edges)))


def sensors(nodes=20):
    return nx.random_geometric_graph(nodes, 0.4, seed=1)


def logarithm_by_enumeration(objective, weights):
    """Follow the second moments of (deviations, 1) through every pattern of failures, until they have settled."""
    n, bias = objective.nodes, objective.bias.astype(float)
    noise, mean, square = np.zeros((n, n)), np.zeros_like(bias), np.zeros((n, n))
    outcomes = [[] for _ in weights]
    for (t, row), works in product(enumerate(weights), product((0, 1), repeat=len(HOUSE))):
        chance = np.prod(np.where(works, objective.delivery, 1 - objective.delivery))
        outcomes[t].append((chance, mixing_matrix(n, HOUSE, row * works).to_dense()))
    for _ in range(40):
        totals = np.zeros(2)
        for t, outcome in enumerate(outcomes):
            chances, W = map(np.array, zip(*outcome, strict=True))
            if t % objective.rounds_per_step == 0:
                square = 0.81 * square + 0.9 * (mean @ bias.T + bias @ mean.T) + bias @ bias.T
                noise, mean = 0.81 * noise + np.eye(n) - 1 / n, 0.9 * mean + bias
            noise, square, mean = (np.tensordot(chances, x, 1) for x in (W @ noise @ W, W @ square @ W, W @ mean))
            if (t + 1) % objective.rounds_per_step == 0:
                totals += noise.trace(), square.trace()
    return np.log(totals).mean()


@pytest.mark.integration
@pytest.mark.parametrize("counts", [None, COUNTS], ids=["no labels", "labels"])
@pytest.mark.parametrize("losses", [0 * LOSSES, LOSSES], ids=["reliable", "failing"])
@pytest.mark.parametrize("dense_nodes", [0, 100], ids=["sparse", "dense"])
def test_objective_and_gradient_match_enumeration(counts, losses, dense_nodes, monkeypatch):
    monkeypatch.setattr(objective_module, "MAX_DENSE_NODES", dense_nodes)
    objective = steady_distance_objective(5, HOUSE, counts, (LinkLosses(5, *HOUSE.T, losses), 0))
    response = PeriodEvaluation(objective, WEIGHTS)
    assert response.value == pytest.approx(logarithm_by_enumeration(objective, WEIGHTS), abs=3e-3)
    step = 0.001 * np.eye(6)[2] * np.eye(3)[1][:, None]
    above, below = (logarithm_by_enumeration(objective, WEIGHTS + sign * step) for sign in (1, -1))
    for links in ([2], [2, 0, 1, 3, 4, 5]):  # few and many links take different paths
        assert response.weight_gradient(1, np.array(links))[0] == pytest.approx((above - below) / 0.002, abs=3e-3)


@pytest.mark.integration
@pytest.mark.parametrize("losses", [0 * LOSSES, LOSSES], ids=["reliable", "failing"])
@pytest.mark.parametrize("rounds_per_step", [2, 3])
def test_objective_and_gradient_match_enumeration_with_several_rounds_per_step(losses, rounds_per_step):
    objective = steady_distance_objective(5, HOUSE, COUNTS, (LinkLosses(5, *HOUSE.T, losses), 0))
    objective, weights = replace(objective, rounds_per_step=rounds_per_step), np.vstack((WEIGHTS, WEIGHTS / 2))
    response = PeriodEvaluation(objective, weights)
    assert response.value == pytest.approx(logarithm_by_enumeration(objective, weights), abs=3e-3)
    for t, link in enumerate([0, 2, 5]):
        step = 0.001 * np.outer(np.eye(6)[t], np.eye(6)[link])
        above, below = (logarithm_by_enumeration(objective, weights + sign * step) for sign in (1, -1))
        assert response.weight_gradient(t, np.array([link]))[0] == pytest.approx((above - below) / 0.002, abs=5e-3)


@pytest.mark.parametrize("peers", [1, 3])
def test_if_no_evaluation_ends_in_time_the_search_returns_its_start(peers, monkeypatch):
    monkeypatch.setattr("time.monotonic", time.perf_counter)  # on Windows, the former ticks only every 16 ms
    monkeypatch.setattr(search_module, "GRACE_SECONDS", -1)
    monkeypatch.setattr(PeriodEvaluation, "_compute_bias_response", lambda self: pytest.fail("the evaluation went on"))
    assert learn_rounds(steady_distance_objective(5, HOUSE, None), peers, time_limit=1e-9).origin.was_stopped_by("time")


def test_with_labels_the_objective_is_the_logarithm_of_the_steady_distance():
    def difference(weights):
        schedule = Schedule.cyclic([mixing_matrix(5, HOUSE, row) for row in weights])
        return PeriodEvaluation(steady_distance_objective(5, HOUSE, COUNTS), weights).value - np.log(
            steady_distance(schedule, COUNTS)
        )

    assert difference(WEIGHTS) == pytest.approx(difference(WEIGHTS / 3), abs=3e-3)


@pytest.mark.parametrize("seed", range(6))
def test_a_heavy_matching_is_nearly_as_heavy_as_the_best(seed):
    edges = edges_of(nx.gnm_random_graph(25, 70, seed=seed))
    gains = np.random.default_rng(seed).uniform(-0.2, 1, len(edges))
    graph = nx.Graph((u, v, {"weight": gain}) for (u, v), gain in zip(edges.tolist(), gains, strict=True))
    best = sum(graph.edges[pair]["weight"] for pair in nx.max_weight_matching(graph))
    chosen = approximate_max_weight_matching(25, edges, gains)
    assert np.bincount(edges[chosen].ravel()).max() == 1
    assert 0.85 * best <= gains[chosen].sum() <= best + 1e-9


@pytest.mark.integration
@pytest.mark.parametrize(
    ("graph", "peers"),
    [(sensors(), 1), (sensors(), 3), (nx.star_graph(9), 1), (nx.path_graph(2), 1), (nx.barbell_graph(4, 1), 2)],
    ids=["sensors", "three peers", "star", "pair", "barbell"],
)
def test_the_rounds_keep_all_limits_and_connect_the_nodes(graph, peers):
    schedule = learn_rounds(steady_distance_objective(len(graph), edges_of(graph), None), peers)
    allowed = nx.to_numpy_array(graph) + np.eye(len(graph))
    rounds = np.array([W.to_dense() for W in schedule.rounds])
    assert rounds.min() >= 0
    assert not (rounds * (allowed == 0)).any()
    assert np.array_equal(rounds, rounds.transpose(0, 2, 1))
    assert all(sum(W.fractions()) == len(graph) for W in schedule.rounds)
    assert np.allclose(rounds.sum(axis=1), 1)
    assert np.count_nonzero(rounds * (1 - np.eye(len(graph))), axis=2).max() <= peers
    assert nx.is_connected(nx.from_numpy_array(rounds.sum(axis=0)))


@pytest.mark.integration
def test_the_search_beats_the_simple_rules_and_depends_only_on_its_seed():
    edges = edges_of(sensors())
    counts = as_label_counts(np.eye(4)[np.arange(20) % 4] * 50)
    first, again, other = (
        learn_rounds(steady_distance_objective(20, edges, counts), 1, seed=seed) for seed in (0, 0, 1)
    )
    assert first.content_hash == again.content_hash != other.content_hash
    simple = product((edge_colouring_links(20, edges, 1), random_round_links(20, edges, 1, seed=0)), (0.5, 0.7))
    best = min(steady_distance(schedule_with_common_weight("simple", 20, *rule), counts) for rule in simple)
    assert steady_distance(first, counts) < 0.7 * best


def test_the_weights_of_all_links_of_a_complete_graph_give_the_mean():
    schedule = learn_rounds(steady_distance_objective(5, edges_of(nx.complete_graph(5)), None), peers=4)
    assert np.allclose(schedule.round(0).to_dense(), 0.2, atol=2e-3)


@pytest.mark.integration
def test_the_search_avoids_a_link_that_rarely_works():
    edges = edges_of(nx.complete_graph(4))
    losses = LinkLosses(4, *edges.T, [0.95, 0, 0, 0, 0, 0])
    schedule = learn_rounds(steady_distance_objective(4, edges, None, (losses, 0)), 1)
    assert not any(W.to_dense()[0, 1] for W in schedule.rounds)


def test_a_search_that_runs_out_of_time_says_so_and_returns_valid_rounds():
    schedule = learn_rounds(steady_distance_objective(20, edges_of(sensors()), None), 1, time_limit=1e-6)
    assert schedule.provenance["search"]["stopped"] == "time"
    assert schedule.claims.nonnegative


def test_a_hub_that_needs_too_long_a_period_is_refused():
    with pytest.raises(GraphError, match="rounds times squared nodes"):
        learn_rounds(steady_distance_objective(400, edges_of(nx.star_graph(399)), None), 1)


def test_random_pairs_reach_every_leaf_of_a_hub():
    rounds = random_round_links(41, edges_of(nx.star_graph(40)), 1, seed=0)
    assert set(np.concatenate(rounds)[:, 1]) == set(range(1, 41))


def test_on_a_ring_with_sorted_labels_the_search_is_as_good_as_an_edge_colouring():
    edges, counts = edges_of(nx.cycle_graph(16)), as_label_counts(np.eye(4).repeat(4, axis=0))
    simple = (
        schedule_with_common_weight("simple", 16, edge_colouring_links(16, edges, 1), weight)
        for weight in (0.5, 0.65, 0.8)
    )
    best = min(steady_distance(schedule, counts) for schedule in simple)
    assert steady_distance(learn_rounds(steady_distance_objective(16, edges, counts), 1), counts) < 1.01 * best


@pytest.mark.parametrize("factor", [0.8, 1.5], ids=["within the limits", "with sums above 1"])
def test_the_optimizer_of_the_weights_gets_the_gradient_of_its_objective(factor, monkeypatch):
    monkeypatch.setattr(objective_module, "NEGLIGIBLE_SQUARED_NORM", 1e-12)
    asked = []
    monkeypatch.setattr(
        "topokit.learned.rounds.link_weights.minimize", lambda *problem, **options: asked.extend(problem)
    )
    start = PeriodEvaluation(steady_distance_objective(5, HOUSE, COUNTS), WEIGHTS)
    optimize_link_weights(start, [np.flatnonzero(row) for row in WEIGHTS], 1, np.inf)
    function, x = asked[0], factor * asked[1]
    differences = [(function(x + step)[0] - function(x - step)[0]) / 0.004 for step in 0.002 * np.eye(len(x))]
    assert function(x)[1] == pytest.approx(differences, abs=2e-3)
