"""Learned graphs: what a search gives back, graphs on networks, and the schedules made of them."""

import itertools
import math

import networkx as nx
import numpy as np
import pytest

from topokit.errors import GraphError, InputError
from topokit.learned import OBJECTIVES, Limits, graph_schedule, graphs, learn, learn_on_network
from topokit.learned.restarts import Restarts
from topokit.network import Host, Link, Network
from topokit.network.prediction import consensus_seconds
from topokit.schedule import Schedule
from topokit.spectral import slem
from topokit.weights.optimal import optimal_weights

from support.oracles.small_graphs import figures

# What learn gives back


def value_of(found):
    if found.objective in ("fmmc", "fdla"):
        return optimal_weights(found.adjacency, found.objective).slem
    return abs(figures(nx.from_edgelist(found.edges.tolist()))[found.objective])


def small_limits():
    for objective in OBJECTIVES:
        yield objective, Limits(2)
        # Optimal weights take milliseconds for each graph.
        yield objective, Limits(4, edges=4) if objective in ("fmmc", "fdla") else Limits(5, edges=6)
    yield "laplacian", Limits(5, max_degree=2)


@pytest.mark.parametrize(("objective", "limits"), list(small_limits()))
def test_the_value_is_that_of_the_graph(objective, limits):
    found = learn(limits, objective, searches=1)
    assert limits.broken(found.edges) is None
    tolerance = 2e-5 if objective in ("fmmc", "fdla") else 1e-9
    assert found.value == pytest.approx(value_of(found), rel=tolerance, abs=tolerance)
    slack = 1e-5 * max(1, abs(found.value))
    if objective == "fiedler":
        assert found.value <= found.bound + slack
    else:
        assert found.value >= found.bound - slack
    assert (found.edges[:, 0] < found.edges[:, 1]).all()
    assert found.edges.tolist() == sorted(found.edges.tolist())
    assert found.degree.sum() == 2 * len(found.edges) == found.adjacency.sum()
    assert found.objective == objective
    assert objective in found.sentence()


@pytest.mark.dist
@pytest.mark.slow
def test_the_result_does_not_depend_on_the_number_of_workers():
    limits, searches = Limits(10, max_degree=3), 4
    one, two = (learn(limits, seed=1, searches=searches, workers=workers) for workers in (1, 2))
    np.testing.assert_array_equal(one.edges, two.edges)
    assert (one.value, one.search, one.method, one.stopped) == (two.value, two.search, two.method, two.stopped)


@pytest.mark.integration
@pytest.mark.parametrize(
    ("limits", "objective", "most_moves"),
    [
        (Limits(7, edges=10), "laplacian", 6000),
        (Limits(9, edges=13), "fiedler", 20),  # moves of every kind are sampled
        (Limits(8, max_degree=3, hosts=[0, 0, 0, 1, 1, 1, 2, 2], host_edges=3), "metropolis-hastings", 6000),
        (Limits(10, max_degree=3), "laplacian", 2),  # a later restart may meet the bound
        (Limits(5, edges=6), "fmmc", 4),  # some graphs have no move while others take several
    ],
    ids=["edges", "sampled", "hosts", "bound", "optimal weights"],
)
def test_restarts_find_the_same_together_as_one_after_the_other(limits, objective, most_moves, monkeypatch):
    def reports(batch_size):
        def record_result(self, found):
            taken.append((found.solution.search, found.solution.edges.tolist()))
            original(self, found)

        taken = []
        monkeypatch.setattr(Restarts, "record_result", record_result)
        monkeypatch.setattr(graphs, "BATCH_SIZES", ((limits.nodes, batch_size),))
        found = learn(limits, objective, searches=5, structured=False)
        if found.stopped == "bound":  # later restarts do not count
            taken = [(search, edges) for search, edges in taken if search <= found.search]
        return sorted(taken, key=lambda report: report[0]), found.search, found.edges.tolist()

    original = Restarts.record_result
    monkeypatch.setattr("topokit.learned.barrier.MAX_CANDIDATE_MOVES", most_moves)
    monkeypatch.setattr("topokit.learned.barrier.EVALUATIONS_PER_CYCLE", 8)
    alone = reports(1)
    assert alone[0][-1][0] > 0
    assert reports(3) == alone


def test_ctrl_c_keeps_the_graphs_of_all_restarts_in_a_batch(monkeypatch):
    def interrupted_search(objective, walks, **_):
        for walk in walks:
            yield walk, walk.start, 0.9 - walk.number / 100
        if len(walks) > 1:
            raise KeyboardInterrupt

    monkeypatch.setattr(graphs, "barrier_search", interrupted_search)
    found = learn(Limits(6, edges=7), searches=4)
    assert (found.search, found.stopped) == (3, "interrupt")


def test_a_batch_reports_at_once_and_ties_go_to_its_earliest_restart(monkeypatch):
    def search_from_the_last(objective, walks, **_):
        for walk in reversed(walks):
            yield walk, walk.start, 0.8 if walk.number else 0.9
            # Ctrl-C ends a worker process without warning, so it must not hold a graph back.
            assert values[-1] == (0.8 if walk.number else 0.9)

    values = []
    monkeypatch.setattr(graphs, "barrier_search", search_from_the_last)
    found = learn(Limits(6, edges=7), searches=4, on_better=lambda _, value: values.append(value))
    assert (found.search, values) == (1, [0.9, 0.8])


@pytest.mark.parametrize(("searches", "workers", "batches"), [(48, 1, 4), (48, 8, 9), (16, 16, 16), (1, 4, 1)])
def test_the_restarts_are_split_into_batches_for_all_workers(searches, workers, batches, monkeypatch):
    def run_in_this_process(self, restart, _workers, order):
        counts.append(self.count)
        original(self, restart, 1, order)

    def first_graphs(objective, walks, **_):
        for walk in walks:
            numbers.append(walk.number)
            yield walk, walk.start, 0.9

    counts, numbers = [], []
    original = Restarts.run
    monkeypatch.setattr(Restarts, "run", run_in_this_process)
    monkeypatch.setattr(graphs, "barrier_search", first_graphs)
    learn(Limits(6, edges=7), searches=searches, workers=workers)
    assert (counts, numbers) == ([batches], list(range(searches)))


@pytest.mark.integration
def test_progress_reports_come_in_order_and_improve():
    news, better = [], []
    found = learn(
        Limits(10, max_degree=3),
        searches=2,
        structured=False,
        progress=news.append,
        on_better=lambda seconds, value: better.append((seconds, value)),
    )
    seconds, values = zip(*better, strict=True)
    assert list(seconds) == sorted(seconds)
    assert list(values) == sorted(set(values), reverse=True)
    assert all(a - b > 1e-12 for a, b in itertools.pairwise(values))
    assert values[-1] == found.value
    assert len(news) == len(better)
    assert [said.seconds for said in news] == sorted(said.seconds for said in news)
    assert f"gap {1 - found.value:.6g}" in news[-1].text
    assert "nodes with laplacian weights has a gap above" in news[-1].text


def test_only_the_first_restart_must_find_a_starting_graph(monkeypatch):
    starts = iter([graphs.random_connected_graph, None])

    def sometimes(limits, rng):
        draw = next(starts, None)
        if draw is None:
            raise GraphError("none was found")
        return draw(limits, rng)

    monkeypatch.setattr("topokit.learned.graphs.random_connected_graph", sometimes)
    assert learn(Limits(5, edges=6), searches=3).search == 0
    with pytest.raises(GraphError, match="none was found"):
        learn(Limits(5, edges=6), searches=3)


@pytest.mark.parametrize(
    ("given", "said"),
    [
        ({"objective": "slem"}, "unknown objective 'slem'; known: laplacian, metropolis-hastings"),
        ({"workers": 0}, "workers must be at least 1, got 0"),
        ({"searches": 0}, "searches must be at least 1, got 0"),
        ({"time_limit": 0}, "time limit must be a positive number of seconds, got 0"),
        ({"time_limit": -1.0}, "time limit must be a positive"),
        ({"time_limit": math.nan}, "time limit must be a positive"),
    ],
)
def test_invalid_arguments_are_refused(given, said):
    with pytest.raises(InputError, match=said):
        learn(Limits(6, edges=7), **given)


# On networks


@pytest.mark.slow
def test_the_seconds_of_a_graph_match_the_prediction_for_its_network():
    hosts = tuple(Host(f"h{i}", (i,), rate, rate) for i, rate in enumerate([1e9] * 2 + [1e8, 2.5e8]))
    network, heard = Network(hosts, (Link(None, None, 1e9, 1e-4),)), []
    found = learn_on_network(network, "1MB", on_better=heard.append)
    assert Limits.of_network(network).broken(found.graph.edges) is None
    schedule = graph_schedule(found)
    predicted = consensus_seconds(schedule, network, "1MB")
    rounds = math.log(1000) / -math.log(max(1e-3, np.linalg.norm(schedule.round(0).to_dense() - 1 / 4, 2)))
    assert found.round_seconds == pytest.approx(predicted.seconds_per_round, rel=1e-9)
    assert found.seconds == pytest.approx(rounds * predicted.seconds_per_round, rel=2e-3)
    assert found.seconds <= predicted.worst_seconds * (1 + 1e-3) + 1e-12  # whose rounds are whole
    assert predicted.worst_seconds <= found.seconds + 1.01 * found.round_seconds
    assert [one.seconds for one in heard] == sorted((one.seconds for one in heard), reverse=True)
    assert heard[-1].seconds == found.seconds


@pytest.mark.slow
def test_limits_on_a_network_hold_too():
    limits = Limits(4, edges=4, hosts=[0, 0, 1, 1], host_edges=1)
    found = learn_on_network(Network.uniform(4, "1Gbit/s", nodes_per_host=2), "1MB", limits)
    assert limits.broken(found.graph.edges) is None


def test_invalid_searches_on_networks_are_refused():
    network = Network.uniform(8, "1Gbit/s", nodes_per_host=4)
    with pytest.raises(InputError, match="8"):
        learn_on_network(network, "1MB", Limits(7))
    with pytest.raises(GraphError, match="never connect node 7 with node 0"):
        learn_on_network(network, "1MB", Limits(8, allowed=[(u, v) for u, v in itertools.combinations(range(7), 2)]))
    with pytest.raises(InputError):
        learn_on_network(network, "many")
    with pytest.raises(GraphError, match="at most 5 edges cannot connect 8 nodes"):
        learn_on_network(network, "1MB", Limits(8, edges=5))


# Schedules


def test_schedules_record_the_search_in_their_provenance(tmp_path):
    found = learn(Limits(5, edges=6), "laplacian", searches=1, seed=5)
    schedule = graph_schedule(found)
    search = schedule.provenance["search"]
    assert search["objective"] == "laplacian"
    assert (search["seed"], search["value"], search["summary"]) == (5, found.value, found.sentence())
    W = schedule.round(0).to_dense()
    pattern = np.argwhere(np.triu(W, 1) != 0)
    np.testing.assert_array_equal(pattern, found.edges)
    assert slem(W) == pytest.approx(found.value, abs=2e-5)
    path = tmp_path / "learned.json"
    schedule.save(path)
    loaded = Schedule.load(path)
    assert loaded.provenance == schedule.provenance
    assert loaded.content_hash == schedule.content_hash
    other = graph_schedule(found, "fmmc", weight_options={"width": 1e-4}, name="mine")
    assert (other.name, other.provenance["weights"]) == ("mine-5", "fmmc")
