"""Try to refute each sentence that calls rounds exact, shortest or best.

The searches only follow which values reach which nodes, so they cover weights of any sign.
"""

import re
from fractions import Fraction
from itertools import combinations, count, product

import networkx as nx
import numpy as np
import pytest

from topokit import Schedule, analyze, design, recommend
from topokit.analysis.sentences import answer
from topokit.learned import learn_sequence
from topokit.topologies import base_graph, euclid_sequence

from support.oracles.fraction_products import from_rows, random_rounds, wrong_entries
from support.oracles.small_graphs import small_graphs

pytestmark = pytest.mark.integration


def rounds_to_broadcast(graph, peers, source):
    """Try all directed rounds, until the value of one node has reached all others."""
    states = {frozenset([source])}
    for rounds in count():
        if frozenset(graph) in states:
            return rounds
        following = set()
        for reached in states:
            targets = [set(graph[node]) - reached for node in reached]
            choices = [combinations(each, min(peers, len(each))) for each in targets]
            following.update(reached.union(*choice) for choice in product(*choices))
        states = following


def rounds_to_gossip_in_pairs(nodes):
    """Try all sequences of matchings, until every node has heard of all values."""
    candidates = combinations(combinations(range(nodes), 2), nodes // 2)
    matchings = [pairs for pairs in candidates if np.unique(pairs).size == 2 * len(pairs)]
    partners = [dict(pairs) | {v: u for u, v in pairs} for pairs in matchings]
    states = {tuple(1 << node for node in range(nodes))}
    for rounds in count():
        if (2**nodes - 1,) * nodes in states:
            return rounds
        states = {
            tuple(heard[node] | heard[partner.get(node, node)] for node in range(nodes))
            for heard, partner in product(states, partners)
        }


def fewest_rounds_covered_by(sentence, nodes):
    if "in pairs" in sentence:
        return rounds_to_gossip_in_pairs(nodes)
    limit = re.search(r"with (\d+) peers? per round", sentence)
    return rounds_to_broadcast(nx.complete_graph(nodes), int(limit[1]) if limit else nodes, 0)


def claimed_rounds(ranking):
    at_least = re.search(r"at least (\d+)", ranking.bound_sentence())
    return int(at_least[1]) if at_least else ranking.best.rounds


@pytest.mark.parametrize(("nodes", "peers"), [(3, 1), (4, 1), (5, 1), (6, 1), (4, 2), (6, 2), (8, 2)])
def test_no_sequence_is_shorter_than_a_search_says(nodes, peers):
    found = learn_sequence(nodes, degree=peers, steps=5)
    fewest = fewest_rounds_covered_by(found.sentence(), nodes)
    assert f"at least {fewest} are needed" in found.sentence()
    assert ("no such sequence is shorter" in found.sentence()) == (found.period == fewest)


@pytest.mark.parametrize("limits", [{}, {"max_degree": 1}, {"max_degree": 2}, {"max_degree": 1, "undirected": True}])
@pytest.mark.parametrize("nodes", [4, 5, 6])
def test_no_exact_mean_is_shorter_than_a_ranking_says(nodes, limits):
    ranking = recommend(nodes, goal="exact-mean", **limits)
    assert claimed_rounds(ranking) == fewest_rounds_covered_by(ranking.bound_sentence(), nodes)
    assert limits or "without more peers" in ranking.bound_sentence()  # the complete graph needs one round


@pytest.mark.parametrize("peers", [1, 2, None])
def test_no_exact_mean_on_links_is_shorter_than_a_ranking_says(peers):
    for graph in [*(graph for graph, _ in small_graphs(5)), *nx.nonisomorphic_trees(7)]:
        ranking = recommend(graph, goal="exact-mean", max_degree=peers)
        assert claimed_rounds(ranking) <= max(rounds_to_broadcast(graph, peers or 7, node) for node in graph)
        assert "proved" in ranking.best.why
        assert not wrong_entries(ranking.best.schedule.rounds)


def is_exact(schedule, start, length):
    return not wrong_entries([schedule.round(start + t) for t in range(length)])


def test_rounds_that_are_proved_exact_are_so_in_fractions():
    tiny = Fraction(1, 10**15)
    half = Fraction(1, 2)
    nearly_exact = from_rows([[half + tiny, half - tiny], [half - tiny, half + tiny]])
    # A path of three nodes is exact with the edge weights 1 and 1/3, where the first makes a self weight negative.
    L = np.array([[1, -1, 0], [-1, 2, -1], [0, -1, 1]], dtype=object)
    negative = [from_rows((np.eye(3, dtype=object) - L * Fraction(1, k)).tolist()) for k in (1, 3)]
    schedules = [Schedule.cyclic([nearly_exact]), Schedule.cyclic(negative), design("de-bruijn", 8)]
    schedules += [design(name, n) for name in ("one-peer-exponential", "base-2", "euclid") for n in range(3, 9)]
    schedules += [Schedule.cyclic(random_rounds(4, seed)) for seed in range(4)]
    for schedule in schedules:
        report = analyze(schedule)
        proved = re.search(r"exactly in (\d+) rounds? \(proved\)", answer(report))
        assert is_exact(schedule, 0, int(proved[1]) if proved else schedule.period) == bool(proved)
        assert is_exact(schedule, 0, schedule.period) == report.exact_averaging.sentence().endswith("proved")
        if report.windows:
            assert all(is_exact(schedule, start, report.windows.rounds_to_exact) for start in range(schedule.period))


def test_no_start_round_leaves_more_error_than_the_printed_bound():
    schedule = design("base-2", 7)
    printed = float(re.search(r"multiply the error by up to ([\d.]+)", str(analyze(schedule)))[1])
    factors = []
    for start in range(schedule.period):
        rounds = [schedule.round(start + t).to_dense() for t in range(schedule.period)]
        factors.append(np.linalg.norm(np.linalg.multi_dot(rounds[::-1]) - 1 / 7, 2))
    assert max(factors) <= printed < max(factors) + 1e-4


@pytest.mark.slow
def test_euclid_never_needs_more_rounds_than_base_2():
    for nodes in range(2, 130):
        assert len(euclid_sequence(nodes)) <= len(base_graph(nodes, peers=1))


def test_the_hyper_hypercube_does_not_always_have_the_fewest_rounds():
    # Four groups average. Each node then reads one member of every other group.
    groups = np.array_split(np.arange(27), 4)
    first, second = np.zeros((2, 27, 27))
    for group in groups:
        first[np.ix_(group, group)] = 1 / len(group)
        second[np.arange(27), np.resize(group, 27)] = len(group) / 27
    np.testing.assert_allclose(second @ first, 1 / 27)
    assert max(np.count_nonzero(W, axis=axis).max() for W in (first, second) for axis in (0, 1)) <= 7
    assert design("hyper-hypercube", 27, peers=7).period == 3


@pytest.mark.parametrize(("nodes", "peers"), [(6, 1), (6, 2), (8, 3)])
def test_no_candidate_agrees_in_fewer_rounds_than_the_best(nodes, peers):
    ranking = recommend(nodes, max_degree=peers, fewest="rounds")

    def error_after(candidate, rounds):
        schedule = candidate.schedule or design(candidate.name, nodes, **candidate.parameters)
        values = np.eye(nodes)
        for t in range(rounds):
            values = schedule.round(t).to_dense() @ values
        return np.linalg.norm(values - 1 / nodes, 2)

    assert error_after(ranking.best, ranking.best.rounds) <= 1e-3
    rivals = [each for each in ranking.candidates if each.period and (each.ranked or "cannot win" in each.why)]
    assert min(error_after(each, ranking.best.rounds - 1) for each in rivals) > 1e-3
