"""A function of the nodes, the round and a seed becomes a schedule of random rounds."""

import pickle
from functools import partial

import networkx as nx
import numpy as np
import pytest
from scipy import sparse

import topokit
from topokit import GraphError, InputError, Schedule, ScheduleError
from topokit.analysis.report import Report
from topokit.schedule.export import materialise
from topokit.weights.by_round import rules_for_rounds

from support.random_functions import epidemic, equidyn, pairs


def sparse_graphs(nodes, t, seed, chance=0.3):
    return nx.gnp_random_graph(nodes, chance, seed=np.random.default_rng([seed, t]))


def one_peer_each(nodes, t, seed):
    return nx.DiGraph(enumerate(np.random.default_rng([seed, t]).integers(nodes, size=nodes)))


def sparse_adjacency(nodes, t, seed):
    return nx.adjacency_matrix(sparse_graphs(nodes, t, seed), dtype=float)


def lazy(graph):
    return np.eye(len(graph)) - nx.laplacian_matrix(graph) / 8


def dense_rounds(schedule, rounds):
    return np.array([schedule.round(t).to_dense() for t in rounds])


def test_round_t_is_the_functions_round_t_however_late():
    schedule = topokit.design(pairs, 6, seed=3)
    assert (schedule.kind, schedule.period, schedule.origin.seed) == ("function", None, 3)
    for t in (0, 5, 10**9):
        expected = (np.eye(6) + nx.to_numpy_array(pairs(6, t, 3), range(6))) / 2
        assert np.array_equal(schedule.round(t).to_dense(), expected)


@pytest.mark.integration
@pytest.mark.parametrize(
    ("function", "weights"),
    [
        *((sparse_graphs, name) for name in rules_for_rounds() if name not in ("uniform", "given")),
        (sparse_graphs, lazy),
        (sparse_adjacency, None),
        (sparse_adjacency, lazy),
        (pairs, "uniform"),
        (epidemic, None),
        (one_peer_each, None),
        (one_peer_each, "neighbour-mean"),
        (equidyn, None),
        (lambda nodes, t, seed: np.random.default_rng([seed, t]).integers(2, size=(nodes, nodes)), "push-sum"),
    ],
)
def test_rounds_get_the_weights_that_a_period_of_them_gets(function, weights):
    schedule = topokit.design(function, 6, weights=weights)
    results = [function(6, t, 0) for t in range(12)]
    for graph in results:
        if isinstance(graph, nx.Graph):
            graph.remove_edges_from(list(nx.selfloop_edges(graph)))
    period = topokit.as_schedule(results, weights=weights)
    expected = dense_rounds(period, range(12))
    assert np.allclose(dense_rounds(schedule, range(12)), expected)
    assert np.allclose(schedule.rule.stacked(range(12)).toarray(), np.concatenate(expected))
    assert (schedule.mixing, schedule.origin.weights) == (period.mixing, period.origin.weights)


def test_a_round_may_lack_nodes_and_have_its_own_weights():
    def one_pair(nodes, t, seed):
        u, v = np.random.default_rng([seed, t]).choice(nodes, 2, replace=False)
        return nx.Graph([(u, v, {"weight": 0.25})])

    assert sorted(topokit.design(one_pair, 4, weights="given").round(0).weight) == [0.25, 0.25, 0.75, 0.75, 1, 1]
    with pytest.warns(topokit.errors.EdgeWeightsWarning):
        assert sorted(topokit.design(one_pair, 4).round(0).weight) == [0.5] * 4 + [1, 1]


@pytest.mark.filterwarnings("ignore::topokit.errors.EdgeWeightsWarning")
@pytest.mark.parametrize("graph_type", [nx.MultiGraph, nx.MultiDiGraph])
def test_repeated_edges_loops_and_weights_of_zero_add_no_links(graph_type):
    graph = nx.cycle_graph(5, graph_type)
    graph.add_edges_from([(0, 1), (2, 2), (0, 3, {"weight": 0})])
    plain = nx.cycle_graph(5, nx.DiGraph if graph.is_directed() else nx.Graph)
    schedule = topokit.design(lambda nodes, t, seed: graph, 5)
    assert np.array_equal(schedule.round(0).to_dense(), topokit.design(plain).round(0).to_dense())


@pytest.mark.parametrize(
    ("weights", "columns", "row_starts"),
    [
        ([0.5, 0.5, 0, 0.5, 0.5, 0.5, 0.5], [0, 1, 2, 1, 2, 0, 2], [0, 3, 5, 7]),
        ([0.25, 0.5, 0.25, 0.5, 0.5, 0.5, 0.5], [1, 0, 1, 2, 1, 0, 2], [0, 3, 5, 7]),
    ],
    ids=["a stored zero", "repeated and unsorted"],
)
def test_a_sparse_round_has_the_entries_of_its_dense_form(weights, columns, row_starts):
    matrix = sparse.csr_array((weights, columns, row_starts))
    W = topokit.design(lambda nodes, t, seed: matrix, 3).round(0)
    assert W.nonzeros == 6
    assert np.array_equal(W.to_dense(), matrix.toarray())
    assert matrix.data.tolist() == weights
    assert matrix.data.flags.writeable


def test_graphs_and_rounded_matrices_may_alternate():
    def alternating(nodes, t, seed):
        return pairs(nodes, t, seed) if t % 3 else np.full((nodes, nodes), 1 / nodes, dtype=np.float32)

    schedule = topokit.design(alternating, 6)
    assert np.allclose(schedule.round(3).to_dense(), 1 / 6, rtol=1e-14, atol=0)
    assert np.array_equal(schedule.rule.stacked(range(7)).toarray(), np.concatenate(dense_rounds(schedule, range(7))))


def test_the_hash_follows_what_the_function_returns():
    schedule = topokit.design(pairs, 4)
    assert schedule == topokit.design(lambda nodes, t, seed: pairs(nodes, t, seed), 4)
    assert schedule != topokit.design(pairs, 4, seed=1)
    assert schedule != topokit.design(lambda nodes, t, seed: pairs(nodes, min(t, 500), seed), 4)


def test_parameters_and_a_fixed_seed():
    fixed = topokit.design(partial(sparse_graphs, chance=0.6, seed=5), 5, seed=1)
    assert fixed == topokit.design(sparse_graphs, 5, chance=0.6, seed=5)
    assert topokit.design(pairs, 4, period=9).period == 9


def test_another_second_parameter_is_not_taken_for_the_round():
    with pytest.raises(
        InputError, match=r"needs a value for 'p'.*for random rounds, define it as .*\(nodes, t, seed\)"
    ):
        topokit.design(nx.gnp_random_graph, 6)


def test_a_function_with_a_state_is_refused():
    rng = np.random.default_rng(0)
    with pytest.raises(InputError, match=r"two different results for round \d+.*default_rng\(\[seed, t\]\)"):
        topokit.design(lambda nodes, t, seed: nx.Graph(rng.permutation(nodes).reshape(-1, 2).tolist()), 6)


@pytest.mark.parametrize(
    ("result", "weights", "message"),
    [
        (None, None, "returned None for round 0; expected a networkx graph or a 4 x 4 mixing matrix"),
        ([(0, 1), (2, 3), (1, 2)], None, "returned edges for round 0"),
        (nx.path_graph(5), None, "returned the node 4 in round 0; number the nodes from 0 to 3"),
        (nx.path_graph("abcd"), None, "returned the node 'a'"),
        (np.eye(3), None, "a matrix for 3 nodes in round 0"),
        (sparse.eye_array(4) * np.nan, None, "round 0: .* must be finite"),
        (np.full((4, 4), 0.3), None, "round 0: row 0 sums to 1.2"),
        (np.full((4, 4), 0.25), "uniform", "returns mixing matrices, so it does not accept weights"),
        (nx.path_graph(4), "uniform", "round 0: uniform weights need a regular graph"),
        (nx.path_graph(4), "fmmc", "fmmc weights need links that are known in advance"),
        (nx.Graph([(0, 1, {"loss": 0.1})]), None, "returned edges with loss rates"),
    ],
)
def test_wrong_results_are_named(result, weights, message):
    with pytest.raises(InputError, match=message):
        topokit.design(lambda nodes, t, seed: result, 4, weights=weights)


def test_rounds_that_never_connect_the_nodes_are_refused(monkeypatch):
    monkeypatch.setattr("topokit.kinds.function.MIN_ROUNDS_TO_CONNECT", 200)
    with pytest.raises(GraphError, match="node 0 cannot reach node 2 in any of the first 256 rounds"):
        topokit.design(lambda nodes, t, seed: nx.Graph([(0, 1), (2, 3)]), 4)
    assert topokit.design(lambda nodes, t, seed: nx.path_graph(nodes if t == 150 else 2), 4).nodes == 4


@pytest.mark.parametrize("metric", ["gap_per_round", "steady_distance", "effective_neighbours"])
def test_a_wrong_late_round_is_an_error_and_no_missing_metric(metric):
    only_rows = np.array([[1, 0], [0.5, 0.5]])
    schedule = topokit.design(lambda nodes, t, seed: only_rows if t == 70 else np.array([[0.9, 0.1], [0.1, 0.9]]), 2)
    with pytest.raises(ScheduleError, match=r"round 70: column 0 sums to 1\.5.*first rounds are doubly-stochastic"):
        getattr(Report.of(schedule.rule), metric)


def test_an_error_in_the_function_names_the_round():
    with pytest.raises(ValueError, match="cannot reshape") as raised:
        topokit.design(pairs, 5)
    assert raised.value.__notes__ == ["topokit called pairs for round 0 of 5 nodes"]


@pytest.mark.parametrize("failures", [0, 0.2])
def test_saving_asks_for_the_rounds_to_keep(tmp_path, failures):
    schedule = topokit.design(pairs, 4, link_failures=failures)
    file = tmp_path / "pairs.json"
    with pytest.raises(ScheduleError, match=r"holds no code.*--rounds 0:1000.*rounds=1000"):
        schedule.save(file)
    assert not file.exists()
    schedule.save(file, rounds=20)
    assert Schedule.load(file) == materialise(schedule, range(20))
    assert np.array_equal(dense_rounds(Schedule.load(file), range(20)), dense_rounds(schedule, range(20)))
    with pytest.raises(InputError, match="at least 1"):
        schedule.save(file, rounds=0)


def test_schedules_survive_pickling_also_with_lambdas():
    cloudpickle = pytest.importorskip("cloudpickle")
    plain = topokit.design(pairs, 4)
    anonymous = topokit.design(lambda nodes, t, seed: pairs(nodes, t, seed), 4, weights=lambda graph: lazy(graph))
    for schedule, dumps in ((plain, pickle.dumps), (anonymous, cloudpickle.dumps)):
        copy = pickle.loads(dumps(schedule))
        assert copy == schedule
        assert np.array_equal(dense_rounds(copy, [7, 12345]), dense_rounds(schedule, [7, 12345]))


def test_failures_keep_the_mean_only_of_symmetric_rounds():
    assert topokit.with_failures(pairs, 4, link_failures=0.1).mixing == "doubly-stochastic"
    assert topokit.with_failures(epidemic, 4, link_failures=0.1).mixing == "row-stochastic"
    shift = (np.eye(4) + np.roll(np.eye(4), 1, 0)) / 2
    late = topokit.with_failures(lambda n, t, seed: shift if t == 70 else pairs(n, t, seed), 4, link_failures=0.1)
    with pytest.raises(ScheduleError, match=r"round 70: .* with failures, all rounds must be"):
        late.round(70)


def test_only_the_links_that_are_used_need_loss_rates():
    def path_edges(nodes, t, seed):
        return nx.Graph([(t % 2, t % 2 + 1)])

    rates = np.array([[0, 0, np.nan], [0, 0, 0.5], [np.nan, 0.5, 0]])
    schedule = topokit.with_failures(path_edges, 3, link_failures=rates)
    messages = np.array([schedule.round(t).messages for t in range(200)])
    assert messages[0::2].all()
    assert 30 < np.count_nonzero(messages[1::2]) < 70


@pytest.mark.integration
def test_rounds_with_failures_are_those_of_the_built_in_topology():
    asked = []

    def recorded(nodes, t, seed):
        asked.append(t)
        return pairs(nodes, t, seed)

    own, built_in = (
        Report.of(topokit.design(each, 100, link_failures=0.3).rule).failures for each in (recorded, "random-matching")
    )
    assert abs(own.rounds - built_in.rounds) <= own.margin + built_in.margin
    assert max(asked) < 30_000


@pytest.mark.parametrize("name", ["matcha", "pairwise"])
def test_topologies_on_a_fixed_graph_refuse_random_rounds(name):
    with pytest.raises(InputError, match="expected one fixed graph, but pairs draws its links at random"):
        topokit.design(name, 4, graph=pairs)
