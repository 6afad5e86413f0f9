"""The bottleneck against all cuts of small graphs, and against the planted cuts of large ones."""

import pickle
from fractions import Fraction
from itertools import combinations

import networkx as nx
import numpy as np
import pytest

import topokit
from topokit.analysis.analyzer import lazy_report
from topokit.analysis.bottleneck import find_bottleneck
from topokit.compat import load_pickle
from topokit.page import PageEntry, render_page
from topokit.schedule.survivors import remove_lost_nodes
from topokit.schedule.unused_links import find_unused_links

LAB = nx.Graph(
    [tuple(link) for link in ("ab", "bc", "cd", "da", "ac", "de", "ef", "fg", "gh", "hi", "if", "ij", "eg", "eh")]
)


def least_density(graph):
    """Return the fewest links per pair of nodes on different sides, of all cuts."""
    n = len(graph)
    sides = (np.arange(1, 2 ** (n - 1))[:, None] >> np.arange(n) & 1).astype(np.float32)
    links = ((sides @ nx.to_numpy_array(graph, dtype=np.float32)) * (1 - sides)).sum(axis=1)
    pairs = sides.sum(axis=1) * (n - sides.sum(axis=1))
    best = (links / pairs).argmin()
    return Fraction(int(links[best]), int(pairs[best]))


def bottleneck_of(graph):
    return find_bottleneck(topokit.design(graph).round(0), None)


def random_graphs(sizes):
    rng = np.random.default_rng(0)
    while True:
        graph = nx.gnp_random_graph(int(rng.choice(sizes)), rng.uniform(0.15, 0.5), seed=rng)
        if nx.is_connected(graph):
            yield graph


@pytest.mark.parametrize(
    ("sizes", "proved", "least_hits"),
    [(range(6, 15), True, 100), pytest.param(range(15, 18), False, 95, marks=pytest.mark.integration)],
)
def test_it_is_the_sparsest_of_all_cuts_of_small_graphs(sizes, proved, least_hits):
    hits = 0
    for _, graph in zip(range(100), random_graphs(sizes), strict=False):
        found = bottleneck_of(graph)
        assert found.proved == proved
        assert found.sentence().endswith("the sparsest cut found") != proved
        rest = nx.restricted_view(graph, [], found.pairs)
        side = set().union(*(nx.node_connected_component(rest, u) for u, _ in found.pairs))
        assert (len(side), nx.cut_size(graph, side)) == (found.nodes, found.links)
        hits += Fraction(found.links, found.nodes * found.other_nodes) == least_density(graph)
    assert hits >= least_hits


@pytest.mark.parametrize("nodes", [100, 3000, pytest.param(100_000, marks=pytest.mark.slow)])
def test_it_finds_the_planted_cut_between_two_clusters(nodes):
    small = 2 * nodes // 5
    graph = nx.disjoint_union(*(nx.random_regular_graph(6, size, seed=1) for size in (small, nodes - small)))
    planted = [(k, small + k) for k in range(5)]
    graph.add_edges_from(planted)
    shuffled = np.random.default_rng(0).permutation(nodes).tolist()
    found = bottleneck_of(nx.relabel_nodes(graph, dict(enumerate(shuffled))))
    assert (found.nodes, set(found.pairs)) == (small, {(shuffled[u], shuffled[v]) for u, v in planted})


def test_a_long_grid_is_cut_across_its_middle():
    found = bottleneck_of(nx.convert_node_labels_to_integers(nx.grid_2d_graph(6, 200)))
    assert (found.links, found.nodes) == (6, 600)


def test_it_is_left_out_if_the_eigenvector_is_not_affordable(monkeypatch):
    monkeypatch.setattr("topokit.spectral.laplacians.MAX_EIGENVECTOR_WORK", 1e5)
    assert bottleneck_of(nx.random_regular_graph(6, 1000, seed=0)) is None


def test_every_form_of_the_report_names_the_link():
    report = topokit.analyze(LAB)
    assert dict(report.lines())["bottleneck"] == "1 link (d - e) joins 4 nodes to the other 6"
    assert report.to_dict()["bottleneck"]["pairs"] == [["d", "e"]]
    assert report.bottleneck.relative_density == pytest.approx(1 / 24 / nx.density(LAB))
    assert topokit.analyze(LAB, link_failures=0.1).bottleneck == report.bottleneck


def test_a_pickled_lazy_report_keeps_the_names():
    report = pickle.loads(pickle.dumps(lazy_report(topokit.design(LAB), "lab")))
    assert report.bottleneck.pairs == (("d", "e"),)


@pytest.mark.integration
def test_the_page_marks_the_link():
    assert "bands mark the bottleneck" in render_page([PageEntry(topokit.design(LAB), topokit.analyze(LAB))])


@pytest.mark.parametrize("name", ["exponential", "one-peer-hypercube", "complete", "random-matching"])
def test_only_fixed_undirected_graphs_with_missing_links_have_one(name):
    assert topokit.analyze(name, 8).bottleneck is None


def sparsest_weighted_links(graph):
    """Return the links of the cut with the least ``weight`` per pair of nodes, by trying all."""
    sides = (set(side) for size in range(1, len(graph)) for side in combinations(graph, size))
    best = min(sides, key=lambda side: nx.cut_size(graph, side, weight="weight") / len(side) / (len(graph) - len(side)))
    return set(map(frozenset, nx.edge_boundary(graph, best)))


def links_of(bottleneck):
    return set(map(frozenset, bottleneck.pairs))


@pytest.mark.filterwarnings("ignore:at the links' loss rates")
@pytest.mark.parametrize("seed", range(3))
@pytest.mark.parametrize(
    "weighted_by", [("mixing weights",), ("delivery rates",), ("mixing weights", "delivery rates")]
)
def test_given_weights_and_losses_weigh_the_cut(weighted_by, seed):
    rng = np.random.default_rng(seed)
    graph = nx.gnp_random_graph(8, (0.6, 0.8, 1)[seed], seed=seed)
    oracle = graph.copy()
    for u, v, data in graph.edges(data=True):
        if "mixing weights" in weighted_by:
            data["weight"] = rng.uniform(0.001, 0.1)
        if "delivery rates" in weighted_by:
            data["loss"] = rng.uniform(0, 0.99)
        oracle.edges[u, v]["weight"] = data.get("weight", 1) * (1 - data.get("loss", 0))
    found = topokit.analyze(graph, weights="given" if "mixing weights" in weighted_by else None).bottleneck
    assert links_of(found) == sparsest_weighted_links(oracle)
    assert found.sentence().endswith(f"weighted by their {' and '.join(weighted_by)}")
    pairs = found.nodes * found.other_nodes
    assert found.relative_density == pytest.approx(found.links / pairs / nx.density(graph))
    weight = oracle.edge_subgraph(found.pairs).size("weight")
    assert found.relative_weight == pytest.approx(weight / pairs / (oracle.size("weight") / 28))


@pytest.mark.parametrize("nodes", [40, 600])
def test_a_weak_link_is_found_far_from_the_middle_of_a_path(nodes):
    graph = nx.path_graph(nodes)
    nx.set_edge_attributes(graph, 0.3, "weight")
    graph.edges[4, 5]["weight"] = 1e-4
    matrix = np.eye(nodes) - nx.laplacian_matrix(graph).toarray()
    for schedule in (topokit.as_schedule(matrix), topokit.design(graph, weights=lambda _: matrix)):
        report = pickle.loads(pickle.dumps(lazy_report(schedule, "path")))
        assert report.bottleneck.pairs == ((4, 5),)


@pytest.mark.parametrize(
    "options",
    [{}, {"link_failures": 0.1}, {"link_failures": np.add.outer(range(8), range(8)) / 20}],
)
def test_links_that_optimal_weights_leave_at_zero_are_cut_too(options):
    graph = nx.complete_multipartite_graph(1, 1, 6)
    assert topokit.design(graph, weights="fmmc").round(0).to_dense()[0, 1] == 0
    expected = topokit.analyze(graph, **options).bottleneck
    saved = topokit.Schedule.loads(topokit.as_schedule(graph, weights="fmmc", **options).dumps())
    for report in (topokit.analyze(graph, weights="fmmc", **options), topokit.analyze(saved)):
        assert report.bottleneck.pairs == expected.pairs
        assert report.bottleneck.relative_weight == pytest.approx(expected.relative_weight)


def test_links_at_zero_still_count_after_a_node_is_lost():
    graph = nx.complete_multipartite_graph(1, 1, 6)
    schedule = remove_lost_nodes(topokit.design(graph, weights="fmmc"), [7])
    assert find_unused_links(schedule).ends.tolist() == [[0, 1]]
    assert topokit.analyze(schedule).bottleneck == topokit.analyze(graph, without=[7]).bottleneck


def test_a_pickle_without_the_newer_attributes_loads_whole(tmp_path):
    found = topokit.analyze(LAB).bottleneck
    released = ("links", "nodes", "other_nodes", "pairs", "relative_density", "proved")
    old = object.__new__(type(found))
    vars(old).update({name: getattr(found, name) for name in released})
    (tmp_path / "old.pickle").write_bytes(pickle.dumps(old))
    assert load_pickle(tmp_path / "old.pickle") == found
