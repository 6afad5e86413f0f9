"""``recommend(goal="exact-mean")``, the exact mean as a reference in other rankings, and trees on given links."""

import csv
from collections import Counter
from fractions import Fraction
from itertools import combinations, product

import networkx as nx
import numpy as np
import pytest

from topokit import Schedule, recommend
from topokit.errors import GraphError, InputError
from topokit.network import Link, Network

from support.cases.exact_mean import CLUSTERS, EXACT_ROUNDS_FILE, GRAPHS, benchmark_graphs, rails, shuffled, torus


def exact_mean(what, *size, **options):
    return recommend(what, *size, goal="exact-mean", **options)


def entries(W):
    return zip(W.target.tolist(), W.source.tolist(), W.fractions(), strict=True)


def assert_product_is_the_mean(schedule):
    """Multiply the rounds as rows of Python's fractions."""
    nodes = schedule.nodes
    rows = [{node: Fraction(1)} for node in range(nodes)]
    for W in schedule.rounds:
        mixed = [Counter() for _ in rows]
        for target, source, weight in entries(W):
            mixed[target].update({column: weight * value for column, value in rows[source].items()})
        rows = mixed
    assert all(row == dict.fromkeys(range(nodes), Fraction(1, nodes)) for row in rows)


def assert_within_limits(schedule, graph, peers):
    for W in schedule.rounds:
        messages = [(source, target) for target, source, _ in entries(W) if source != target]
        assert all(graph.has_edge(*message) for message in messages)
        for ends in zip(*messages, strict=True):
            assert max(Counter(ends).values()) <= (peers or len(graph))


def connected_graphs(sizes):
    return [graph for graph in nx.graph_atlas_g() if len(graph) in sizes and nx.is_connected(graph)]


def slowest_broadcast(graph, peers):
    """Return the rounds that the worst node needs to reach all others, by trying all choices of receivers."""

    def rounds_from(node):
        states, rounds = {frozenset([node])}, 0
        while frozenset(graph) not in states:
            states, rounds = {state.union(*calls) for state in states for calls in choices(state)}, rounds + 1
        return rounds

    def choices(state):
        waiting = [set(graph[sender]) - state for sender in state]
        return product(*(combinations(nodes, min(peers or len(graph), len(nodes))) for nodes in waiting))

    return max(map(rounds_from, graph))


@pytest.mark.parametrize("peers", [1, 2, None])
@pytest.mark.parametrize(
    ("sizes", "graphs"), [((2, 3, 4), 9), pytest.param((5, 6), 21 + 112, marks=pytest.mark.integration)]
)
def test_every_small_graph_gets_the_mean_and_a_valid_bound(sizes, graphs, peers):
    assert len(connected_graphs(sizes)) == graphs
    for graph in connected_graphs(sizes):
        ranking = exact_mean(graph, max_degree=peers)
        best, bound = ranking.best, ranking.lower_bound.rounds
        assert_product_is_the_mean(best.schedule)
        assert_within_limits(best.schedule, graph, peers)
        assert best.why.endswith("proved")
        assert nx.diameter(graph) <= bound <= slowest_broadcast(graph, peers) <= best.rounds == best.schedule.period
        assert ranking.reaches_bound == (bound == best.rounds) == ("no sequence is shorter" in ranking.sentence())


@pytest.mark.integration
@pytest.mark.parametrize("name", GRAPHS)
def test_rounds_on_known_graphs(name):
    build, *limits = GRAPHS[name]
    for peers, limit in zip((1, None), limits, strict=True):
        best = exact_mean(build(), max_degree=peers).best
        assert best.rounds <= limit
        assert_within_limits(best.schedule, build(), peers)
        assert_product_is_the_mean(best.schedule)


@pytest.mark.integration
@pytest.mark.parametrize("name", CLUSTERS)
def test_rounds_on_clusters_in_another_numbering(name):
    build, limit = CLUSTERS[name]
    graph = shuffled(build(), seed=1)
    best = exact_mean(graph, max_degree=1).best
    assert best.rounds <= limit
    assert_within_limits(best.schedule, graph, 1)
    assert_product_is_the_mean(best.schedule)


def stored_rounds():
    return list(csv.DictReader(EXACT_ROUNDS_FILE.read_text(encoding="utf-8").splitlines()))


@pytest.mark.slow
@pytest.mark.timeout(600)
def test_the_stored_rounds_are_reached_and_exact():
    graphs = benchmark_graphs()
    for row in stored_rounds():
        graph = graphs[row["set"]][row["graph"]]
        peers = None if row["peers"] == "all" else int(row["peers"])
        best = exact_mean(graph, max_degree=peers).best
        assert best.rounds <= int(row["rounds"]) <= int(row["tree rounds"])
        assert_within_limits(best.schedule, graph, peers)
        assert_product_is_the_mean(best.schedule)


@pytest.mark.slow
def test_a_large_torus_reaches_its_diameter():
    schedule = exact_mean(shuffled(torus(16, 16, 16)), max_degree=1).best.schedule
    values = np.arange(4096.0)
    for W in schedule.rounds:
        values = W @ values
    assert (schedule.period, values) == (24, pytest.approx(2047.5))


@pytest.mark.parametrize(("peers", "rounds"), [(1, 4), (3, 2)])
def test_factors_use_more_peers_and_can_be_symmetric(peers, rounds):
    graph = shuffled(rails(4, 4))
    best = exact_mean(graph, max_degree=peers, undirected=True).best
    assert (best.name, best.rounds, best.symmetric) == ("factor-means", rounds, True)
    assert_within_limits(best.schedule, graph, peers)
    assert_product_is_the_mean(best.schedule)


def test_a_complete_graph_gets_a_family_with_its_names_and_the_tree_stays():
    graph = nx.complete_graph("abcdef")
    best, tree = exact_mean(graph, max_degree=1).candidates
    assert (best.name, best.rounds, list(best.schedule.labels)) == ("euclid", 3, list("abcdef"))
    assert exact_mean(graph, max_degree=1, fewest="messages").best.schedule == tree.schedule
    assert exact_mean(nx.complete_graph(3), max_degree=1).best.name == "tree-mean"  # a tie with euclid


@pytest.mark.integration
@pytest.mark.parametrize("peers", [1, 2, None])
def test_one_way_links_get_the_mean_and_a_valid_bound(peers):
    for seed in range(12):
        graph = nx.compose(nx.cycle_graph(7, nx.DiGraph), nx.gnp_random_graph(7, seed / 15, seed, directed=True))
        ranking = exact_mean(graph, max_degree=peers)
        assert_within_limits(ranking.best.schedule, graph, peers)
        assert_product_is_the_mean(ranking.best.schedule)
        assert nx.diameter(graph) <= ranking.lower_bound.rounds <= slowest_broadcast(graph, peers)


def test_an_added_one_way_link_costs_no_rounds():
    graph = nx.cycle_graph(8).to_directed()
    graph.add_edge(0, 2)
    assert exact_mean(graph, max_degree=1).best.rounds == 4


def test_an_even_ring_in_any_order_reaches_its_diameter_with_symmetric_rounds():
    ring = nx.cycle_graph(np.random.default_rng(0).permutation(16).tolist())
    ranking = exact_mean(ring, max_degree=1, undirected=True)
    assert (ranking.best.name, ranking.best.rounds, ranking.reaches_bound) == ("alternating-pairs", 8, True)
    assert_within_limits(ranking.best.schedule, ring, 1)
    assert_product_is_the_mean(ranking.best.schedule)


def test_a_tree_sends_the_fewest_messages_on_a_ring():
    best = exact_mean("ring", 16, fewest="messages").best
    assert (best.name, best.score) == ("tree-mean", 2)


@pytest.mark.parametrize(("name", "rounds"), [("hypercube", 4), ("complete", 1), ("star", 2)])
def test_special_graphs_reach_their_diameter(name, rounds):
    ranking = exact_mean(name, 16)
    assert (ranking.best.rounds, ranking.reaches_bound) == (rounds, True)


def test_the_bound_names_the_node_that_all_values_pass():
    bound = exact_mean(nx.star_graph(["hub", *"abcdefg"]), max_degree=1).lower_bound
    assert bound.rounds == 7  # one round to the hub, and one for each of the six other leaves
    assert "node hub joins 7 parts" in bound.reason


@pytest.mark.integration
@pytest.mark.parametrize("graph", [nx.path_graph(70), nx.cycle_graph(130)])
def test_long_sequences_are_exact_and_their_claims_hold_when_loaded(graph):
    best = exact_mean(graph, max_degree=1).best
    assert best.why == f"exact after {nx.diameter(graph)} rounds, by construction"
    assert_product_is_the_mean(best.schedule)
    loaded = Schedule.loads(best.schedule.dumps())
    assert (loaded, loaded.claims, loaded.unchecked) == (best.schedule, best.schedule.claims, ())


@pytest.mark.integration
def test_a_thousand_nodes():
    graph = nx.random_regular_graph(4, 1000, seed=0)
    schedule = exact_mean(graph, max_degree=2).best.schedule
    assert_within_limits(schedule, graph, 2)
    values = np.arange(1000.0)
    for W in schedule.rounds:
        values = W @ values
    assert values == pytest.approx(499.5)


@pytest.mark.integration
@pytest.mark.parametrize("name", ["ring", "star"])
def test_too_many_rounds_are_refused_before_the_search(name, monkeypatch):
    monkeypatch.delattr("topokit.request.exact_mean.find_broadcast")
    with pytest.raises(GraphError, match="limited to 2,000,000 rounds times nodes"):
        exact_mean(name, 5000, max_degree=1)


def test_node_names_are_kept_and_the_seed_determines_the_rounds():
    graph = nx.florentine_families_graph()
    schedule = exact_mean(graph, max_degree=1).best.schedule
    assert set(schedule.labels) == set(graph)
    assert_within_limits(schedule, nx.relabel_nodes(graph, {name: k for k, name in enumerate(schedule.labels)}), 1)
    assert exact_mean(graph, max_degree=1).best.schedule == schedule


@pytest.mark.parametrize(("nodes", "peers", "rounds", "bound"), [(12, 1, 4, 4), (24, 2, 4, 3), (16, None, 2, 2)])
def test_a_number_of_nodes_ranks_the_exact_families(nodes, peers, rounds, bound):
    ranking = exact_mean(nodes, max_degree=peers)
    ranked = [candidate for candidate in ranking.candidates if candidate.ranked]
    assert (ranking.best.rounds, ranking.lower_bound.rounds) == (rounds, bound)
    assert len(ranked) > 1
    for candidate in ranked:
        matrices = [W.to_dense() for W in reversed(candidate.schedule.rounds)]
        assert np.linalg.multi_dot([np.eye(nodes), *matrices]) == pytest.approx(1 / nodes)


@pytest.mark.parametrize(
    ("what", "options", "words"),
    [
        ("grid", {"link_failures": 0.1}, "lost message.*goal='training'"),
        (6, {"node_failures": 0.1}, "lost message.*goal='training'"),
        (nx.path_graph("abcdef", nx.DiGraph), {}, "not strongly connected"),
        ("base-2", {}, "one fixed graph"),
        ("grid", {"rounds_per_step": 4}, "finds the rounds that a step needs"),
        ("grid", {"network": Network.uniform(6, "1Gbit/s"), "message_bytes": "1MB"}, "tree-packing"),
        (nx.Graph([(0, 1), (2, 3)]), {}, "disconnected"),
    ],
)
def test_refusals_name_what_works(what, options, words):
    size = [6] if isinstance(what, str) else []
    with pytest.raises(InputError, match=words):
        exact_mean(what, *size, **options)


def test_a_tree_is_not_symmetric():
    ranking = exact_mean("path", 5, undirected=True)
    assert ranking.best is None
    assert "not symmetric" in ranking.sentence()


@pytest.mark.usefixtures("short_searches")
@pytest.mark.parametrize(
    ("options", "share"),
    [
        ({"undirected": True}, 1),
        ({"goal": "training"}, 1),
        pytest.param({"goal": "training", "rounds_per_step": 2}, 264 / 1024, marks=pytest.mark.integration),
    ],
)
def test_other_rankings_show_the_exact_mean_as_a_reference(options, share):
    ranking = recommend("path", 6, max_degree=1, **options)
    reference = ranking.exact_mean
    assert reference.schedule == exact_mean("path", 6, max_degree=1).best.schedule
    assert (reference.rounds, reference.score, reference.settings["rounds_per_step"]) == (5, 2, 5)
    assert reference.models_sent == pytest.approx(share * 2 * 5 / 6)  # each of five links is used once each way
    assert reference.settings.get("message_dtype") == ranking.best.settings.get("message_dtype")
    assert reference.name not in {candidate.name for candidate in ranking.candidates}
    assert "5 rounds" in ranking._repr_html_()


@pytest.mark.integration
@pytest.mark.usefixtures("always_short_searches")
def test_there_is_no_reference_without_reliable_links_that_go_both_ways():
    assert recommend("path", 3, link_failures=0.1).exact_mean is None
    assert recommend("directed-ring", 4).exact_mean is None
    assert recommend(12).exact_mean is None


@pytest.mark.integration
@pytest.mark.usefixtures("short_searches")
@pytest.mark.parametrize("options", [{}, {"goal": "training", "step_seconds": "1ms"}])
def test_trees_compete_on_a_graph_as_on_a_network_with_only_its_links(options):
    graph, uniform = nx.grid_2d_graph(2, 4), Network.uniform(8, "1Gbit/s", "1ms")
    numbered = nx.convert_node_labels_to_integers(graph)
    links = tuple(Link(*pair, 1.25e8, 1e-3) for pair in numbered.to_directed().edges)
    on_graph = recommend(graph, network=uniform, message_bytes="100MB", **options).best
    on_network = recommend(8, network=Network(uniform.hosts, links), message_bytes="100MB", **options).best
    assert (on_graph.name, on_network.name) == ("tree-packing", "tree-packing")
    assert on_graph.seconds == pytest.approx(on_network.seconds)
    assert on_graph.schedule.labels == exact_mean(graph).best.schedule.labels
    for tree in on_graph.schedule.trees:
        assert all(numbered.has_edge(node, parent) for node, parent in enumerate(tree.parents) if parent >= 0)
    assert recommend(graph, network=uniform, message_bytes="100MB", trees=False, **options).best.schedule.trees is None
