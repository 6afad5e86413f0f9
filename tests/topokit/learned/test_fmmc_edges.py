"""The search for edges under fmmc weights, against the greedy rule, all choices, and the solver's optimum."""

import math
import time
from itertools import combinations, count

import networkx as nx
import numpy as np
import pytest

import topokit
from topokit import add_edges, design, spectral_gap
from topokit.learned import Limits
from topokit.learned.fmmc_edges import improve_for_fmmc
from topokit.learned.fmmc_race import Contender, unbeaten
from topokit.learned.fmmc_weights import RoughWeights

HUBS = nx.powerlaw_cluster_graph(30, 2, 0.4, seed=8)


@pytest.fixture
def few_moves(monkeypatch):
    monkeypatch.setattr("topokit.learned.fmmc_edges.EVALUATIONS_BY_SIZE", ((math.inf, 240),))


def edges_of(graph):
    return np.array(sorted(map(sorted, graph.edges)))


def fmmc_gap(graph, *links):
    return topokit.spectral_gap(nx.Graph([*graph.edges, *links]), weights="fmmc")


def greedy_gap(graph, links):
    graph = graph.copy()
    for _ in range(links):
        A = nx.to_numpy_array(graph, range(len(graph)), weight=None)
        vector = np.linalg.eigh(np.diag(A.sum(axis=1)) - A)[1][:, 1]
        graph.add_edge(*divmod(int(((vector[:, None] - vector) ** 2 * (1 - A)).argmax()), len(graph)))
    return fmmc_gap(graph)


@pytest.mark.parametrize("graph", [HUBS, nx.wheel_graph(9), nx.balanced_tree(3, 2), nx.ladder_graph(3)])
def test_rough_weights_are_feasible_and_approach_the_optimum(graph):
    adjacency = nx.to_numpy_array(graph, range(len(graph))) > 0
    weights = RoughWeights.of_graph(adjacency, 8).improved(10).improved(60, power=40)
    W = weights.scale * weights.matrix
    W += np.diag(1 - W.sum(axis=1))
    assert W.min() >= -1e-12
    assert np.array_equal(weights.matrix > 0, adjacency)
    assert weights.gap == pytest.approx(1 - np.linalg.norm(W - 1 / len(W), 2))
    assert 0.96 < weights.gap / fmmc_gap(graph) < 1.001


def test_bounds_find_the_best_graph_without_solving_all():
    graphs = [nx.gnm_random_graph(12, 24, seed=seed) for seed in (1, 2, 3, 4)]
    contenders = [Contender(12, edges_of(graph), math.inf) for graph in graphs]
    gaps = [fmmc_gap(graph) for graph in graphs]
    assert unbeaten(contenders) == [contenders[np.argmax(gaps)]]
    assert not any(each.is_settled for each in contenders)
    assert [1 - each.slem() for each in contenders] == pytest.approx(gaps, rel=1e-3)


def test_links_on_hubs_beat_the_greedy_rule_with_fmmc_weights(few_moves):
    result = add_edges(HUBS, 5, weights="fmmc")
    assert result.schedule.origin.weights == result.schedule.provenance["search"]["objective"] == "fmmc"
    assert result.gap_after == pytest.approx(fmmc_gap(HUBS, *result.added), rel=1e-3)
    assert result.gap_after > 1.01 * greedy_gap(HUBS, 5)

    default = add_edges(HUBS, 5)
    assert (default.added, default.schedule.origin.weights) == (result.added, "fmmc+metropolis")
    assert default.schedule.provenance["search"]["objective"] == "fmmc"
    metropolis = design(nx.Graph([*HUBS.edges, *result.added]), weights="metropolis")
    assert default.gap_after >= (result.gap_after + 2 * spectral_gap(metropolis)) / 3
    assert np.asarray(default.schedule).diagonal().min() > 0


@pytest.mark.integration
def test_links_are_never_below_the_greedy_rule_and_clearly_above_it_on_average():
    graphs = [nx.barabasi_albert_graph(24, 1 + seed % 2, seed=seed) for seed in range(20, 24)]
    ratios = [add_edges(graph, 4, weights="fmmc").gap_after / greedy_gap(graph, 4) for graph in graphs]
    assert min(ratios) > 1 - 1e-4
    assert np.mean(ratios) > 1.05


@pytest.mark.integration
def test_two_links_are_the_best_of_all_choices():
    graph = nx.Graph([(0, 1), (0, 2), (0, 3), (0, 4), (4, 5), (5, 6)])
    best = max(fmmc_gap(graph, *choice) for choice in combinations(nx.non_edges(graph), 2))
    assert add_edges(graph, 2, weights="fmmc").gap_after == pytest.approx(best, rel=1e-3)


def test_links_that_cannot_relieve_a_hub_are_left_out(few_moves):
    result = add_edges(nx.star_graph(11), 4)
    assert (result.added, result.why_fewer) == ([], "the search found no link that raises the gap")


def test_a_disconnected_graph_gets_connected_within_the_limits(few_moves):
    graph = nx.disjoint_union_all([nx.star_graph(7), nx.star_graph(5), nx.path_graph(3)])
    allowed = [(u, v) for u, v in combinations(graph, 2) if (u + v) % 2]
    result = add_edges(graph, 3, max_degree=7, allowed=allowed, weights="fmmc")
    graph.add_edges_from(result.added)
    assert set(result.added) <= set(allowed)
    assert nx.is_connected(graph)
    assert max(degree for _, degree in graph.degree) == 7


def test_moves_keep_the_limits_of_hosts(few_moves):
    limits = Limits(9, edges=12, max_degree=4, hosts=[0, 0, 0, 1, 1, 1, 2, 2, 2], host_edges=2)
    found = improve_for_fmmc(limits, [edges_of(nx.path_graph(9))], seed=0, deadline=math.inf, progress=None)
    assert limits.broken(found.edges) is None
    assert 1 - found.slem == pytest.approx(fmmc_gap(nx.Graph(found.edges.tolist())), rel=1e-3)
    assert 1 - found.slem > fmmc_gap(nx.cycle_graph(9))


def test_without_time_the_start_is_kept():
    start = edges_of(HUBS)
    found = improve_for_fmmc(Limits(30, edges=60), [start], seed=0, deadline=time.monotonic() - 1, progress=None)
    assert (found.edges.tolist(), found.stopped) == (start.tolist(), "time")
    assert 0 < 1 - found.slem < fmmc_gap(HUBS)


def test_a_short_time_limit_gives_links():
    result = add_edges(HUBS, 5, time_limit=0.2)
    assert result.stopped == "time"
    assert result.schedule.origin.weights == "fmmc+metropolis"


def test_ctrl_c_keeps_the_best_graph_so_far():
    calls = count()

    def interrupt_the_third(progress):
        if next(calls) == 2:
            raise KeyboardInterrupt

    limits = Limits(30, edges=60)
    found = improve_for_fmmc(limits, [edges_of(HUBS)], seed=0, deadline=math.inf, progress=interrupt_the_third)
    assert found.stopped == "interrupt"
    assert limits.broken(found.edges) is None


@pytest.mark.integration
def test_the_name_learned_states_the_gap_of_the_weights_that_it_gets(few_moves):
    name = "learned:edges=8:searches=1"
    assert topokit.design(name, 9, weights="laplacian").provenance["search"]["objective"] == "laplacian"
    saved = topokit.design(name, 9)
    assert saved.origin.weights == saved.provenance["search"]["objective"] == "fmmc"
    assert saved.provenance["search"]["gap"] == pytest.approx(topokit.spectral_gap(saved), rel=1e-3)
    assert np.array_equal(topokit.design(name, 9, weights="fmmc"), saved)
