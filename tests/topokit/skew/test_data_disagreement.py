"""The predicted disagreement against a simulated quadratic, and both searches against exhaustive ones."""

from itertools import combinations, permutations, product

import networkx as nx
import numpy as np
import pytest

from topokit import InputError, Schedule, analyze, as_schedule, design, design_graph
from topokit.learned import Limits, learn_for_data, place_for_data
from topokit.skew import data_disagreement

from support.oracles.settled_quadratic import settled_disagreement


def skewed(nodes, classes=4, seed=0):
    return np.round(100 * np.random.default_rng(seed).dirichlet([0.3] * classes, nodes))


def dense(schedule):
    return [W.to_dense() for W in schedule.rounds]


def metropolis(linked):
    degree = linked.sum(axis=-1)
    weights = linked / (1 + np.maximum(degree[..., None], degree[..., None, :]))
    return weights + np.eye(linked.shape[-1]) * (1 - weights.sum(axis=-1, keepdims=True))


@pytest.mark.parametrize("name", ["ring", "star", "exponential", "one-peer-exponential", "base-2", "complete"])
def test_the_prediction_is_the_disagreement_at_which_a_quadratic_settles(name):
    schedule, counts = design(name, 7), skewed(7)
    settled = settled_disagreement(dense(schedule), counts, measured=schedule.period)
    assert analyze(schedule, label_counts=counts).disagreement.value == pytest.approx(settled, rel=1e-8, abs=1e-20)


@pytest.mark.slow
def test_random_rounds_are_predicted_up_to_sampling():
    schedule, counts = design("random-matching", 6, seed=0), skewed(6)
    rounds = [schedule.round(t).to_dense() for t in range(1500, 3000)]  # other draws than the prediction's
    settled = settled_disagreement(rounds, counts, steps=1500, measured=1400)
    assert data_disagreement(schedule, counts).value == pytest.approx(settled, rel=0.25)


@pytest.mark.parametrize("name", ["path", "one-peer-exponential"])
def test_placing_finds_the_best_of_all_numberings(name):
    schedule, counts = design(name, 6), skewed(6)
    orders = np.array(list(permutations(range(6))))
    every = settled_disagreement([W[orders[:, :, None], orders[:, None]] for W in dense(schedule)], counts, steps=240)
    placed = place_for_data(schedule, counts)
    assert settled_disagreement(dense(placed), counts) == pytest.approx(every.min(), rel=1e-5)
    assert placed.provenance["search"]["value"] == pytest.approx(every.min(), rel=1e-5)
    assert data_disagreement(schedule, counts).shuffled == pytest.approx(every.mean(), rel=1e-5)


def test_placing_keeps_exact_averaging_and_pinned_nodes_and_leaves_the_names_with_their_data():
    counts = dict(zip("abcdefgh", skewed(8), strict=True))
    placed = place_for_data(design("one-peer-hypercube", 8), counts, pinned=[0, 5])
    assert placed.claims.exact_averaging
    assert placed.labels == tuple("abcdefgh")
    assert [placed.provenance["order"][node] for node in (0, 5)] == [0, 5]
    backwards = dict(reversed(counts.items()))
    assert data_disagreement(placed, backwards).value == pytest.approx(placed.provenance["search"]["value"])
    assert placed.provenance["search"]["value"] < placed.provenance["search"]["before"]


def test_a_directed_graph_is_the_best_of_all_with_that_degree():
    counts, senders = skewed(5), [list(combinations(set(range(5)) - {node}, 2)) for node in range(5)]
    linked = np.eye(5)[np.array(list(product(*senders)))].sum(axis=2)
    regular = linked[(linked.sum(axis=1) == 2).all(axis=1)]
    best = settled_disagreement([metropolis(regular)], counts, steps=200).min()
    learned = learn_for_data(Limits(5, max_degree=2), counts)
    assert settled_disagreement(dense(learned), counts) == pytest.approx(best)
    assert learned.provenance["search"]["value"] == pytest.approx(best)


@pytest.mark.parametrize(
    ("nodes", "degree", "edges"),
    [(5, 3, 6), (5, 2, 5), *(pytest.param(*case, marks=pytest.mark.slow) for case in [(6, 3, 9), (6, 5, 7)])],
)
def test_an_undirected_graph_is_the_best_of_all_within_the_limits(nodes, degree, edges):
    counts, pairs = skewed(nodes), np.triu_indices(nodes, 1)
    linked = np.zeros((2 ** len(pairs[0]), nodes, nodes))
    linked[:, *pairs] = list(product((0, 1), repeat=len(pairs[0])))
    linked += linked.transpose(0, 2, 1)
    fits = (linked.sum(axis=1).max(axis=1) <= degree) & (linked.sum(axis=(1, 2)) <= 2 * edges)
    connected = np.linalg.matrix_power(linked + np.eye(nodes), nodes).all(axis=(1, 2))
    best = settled_disagreement([metropolis(linked[fits & connected])], counts, steps=200).min()
    learned = learn_for_data(Limits(nodes, degree, edges), counts, undirected=True)
    assert learned.claims.symmetric
    assert settled_disagreement(dense(learned), counts) == pytest.approx(best)


@pytest.mark.slow
def test_a_large_graph_keeps_its_limits_and_beats_a_renumbered_random_graph():
    counts, hosts = skewed(96, classes=10), np.arange(96) // 8
    limits = Limits(96, max_degree=3, hosts=hosts, host_edges=20)
    learned = learn_for_data(limits, counts)
    assert limits.broken(np.argwhere(np.triu(dense(learned)[0], 1))) is None
    placed = place_for_data(design("random-regular", 96, degree=3, weights="metropolis-hastings", seed=0), counts)
    assert data_disagreement(learned, counts).value < data_disagreement(placed, counts).value


def test_an_interrupted_search_returns_the_best_graph_so_far():
    def interrupt(news):
        raise KeyboardInterrupt

    learned = learn_for_data(Limits(8, max_degree=2), skewed(8), progress=interrupt)
    assert learned.provenance["search"]["stopped"] == "interrupt"
    assert data_disagreement(learned, skewed(8)).value == pytest.approx(learned.provenance["search"]["value"])


def named_path():
    graph = nx.path_graph(3)
    nx.set_node_attributes(graph, dict(enumerate("abc")), "label")
    return design_graph(graph)


@pytest.mark.parametrize(
    ("schedule", "counts", "words"),
    [
        (design("ring", 4), skewed(5, 4), "have 5 rows, but there are 4 nodes.*transpose"),
        (named_path(), dict(zip("abx", skewed(3), strict=True)), "no node is called"),
        (design("pairwise", 4), skewed(4), "is asynchronous"),
        (design("ceca-2p", 4), skewed(4), "two copies"),
        (as_schedule([[0.5, 0.25], [0.5, 0.75]]), skewed(2), "is column-stochastic"),
        (Schedule.cyclic([np.array([[-0.5, 1.5], [1.5, -0.5]])]), skewed(2), "never settle"),
    ],
)
def test_counts_that_do_not_fit_the_schedule_are_refused(schedule, counts, words):
    for function in (data_disagreement, place_for_data):
        with pytest.raises(InputError, match=words):
            function(schedule, counts)
