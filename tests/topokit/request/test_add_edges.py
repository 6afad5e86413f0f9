"""`add_edges` against all choices of links, with gaps from NumPy alone."""

from itertools import combinations

import networkx as nx
import numpy as np
import pytest

import topokit
from topokit import GraphError, InputError, add_edges
from topokit.learned.placement.renumbering import renumbered
from topokit.network import Network

LAB = nx.Graph([tuple(link) for link in "ab bc cd da ac de ef fg gh hi if ij".split()])  # noqa: SIM905


def gaps(graph, choices, weights="laplacian"):
    """Return the spectral gap of the graph with each choice of links."""
    number = {node: k for k, node in enumerate(graph)}
    A = np.array([nx.to_numpy_array(graph, weight=None)] * len(choices))
    for matrix, choice in zip(A, choices, strict=True):
        for u, v in choice:
            matrix[number[u], number[v]] = matrix[number[v], number[u]] = 1
    if weights == "metropolis":
        degree = A.sum(axis=2)
        A /= 1 + np.maximum(degree[:, None], degree[:, :, None])
    mu = np.linalg.eigvalsh(A.sum(axis=2)[:, None] * np.eye(len(graph)) - A)
    if weights == "metropolis":
        return np.minimum(mu[:, 1], 2 - mu[:, -1])
    return 2 * mu[:, 1] / (mu[:, 1] + mu[:, -1])


def blended_matrix(graph, added):
    """Return one third of the Laplacian weights plus two thirds of the Metropolis-Hastings weights."""
    A = nx.to_numpy_array(nx.Graph([*graph.edges, *added]), nodelist=list(graph))
    degree = A.sum(axis=1)
    mu = np.linalg.eigvalsh(np.diag(degree) - A)
    laplacian = 2 * A / (mu[1] + mu[-1])
    metropolis = A / (1 + np.maximum.outer(degree, degree))
    edges = (laplacian + 2 * metropolis) / 3
    return edges + np.diag(1 - edges.sum(axis=1))


def blended_gap(graph, added):
    return 1 - np.linalg.norm(blended_matrix(graph, added) - 1 / len(graph), 2)


def all_choices(pairs, most):
    return [choice for size in range(most + 1) for choice in combinations(pairs, size)]


def best_gap(graph, most, weights="laplacian"):
    return gaps(graph, all_choices(list(nx.non_edges(graph)), most), weights).max()


def random_graph(nodes, probability, seed):
    draws = (nx.gnp_random_graph(nodes, probability, seed=1000 * seed + k) for k in range(1000))
    return next(filter(nx.is_connected, draws))


@pytest.fixture(scope="module")
def lab():
    return add_edges(LAB, 2)


def test_the_result_keeps_all_links_and_states_true_figures(lab):
    assert gaps(LAB, [lab.added])[0] == pytest.approx(best_gap(LAB, 2))
    for gap, links in ((lab.gap_before, []), (lab.gap_after, lab.added)):
        assert gap == pytest.approx(blended_gap(LAB, links))
    assert lab.rounds_before == np.ceil(np.log(1000) / -np.log(1 - lab.gap_before))
    assert lab.rounds_after == np.ceil(np.log(1000) / -np.log(1 - lab.gap_after))
    W = lab.schedule.round(0)
    names = lab.schedule.labels
    links = {frozenset((names[u], names[v])) for u, v in zip(W.source, W.target, strict=True) if u != v}
    assert links == set(map(frozenset, [*LAB.edges, *lab.added]))
    assert LAB.number_of_edges() == 12


def test_the_default_weights_are_a_blend_and_the_result_says_why(lab):
    assert np.asarray(lab.schedule) == pytest.approx(blended_matrix(LAB, lab.added))
    assert "one third laplacian and two thirds Metropolis-Hastings, because" in lab.describe_weights()


def test_the_bottleneck_of_the_blend_is_that_of_its_links(lab):
    unblended = add_edges(LAB, 2, weights="laplacian")
    assert topokit.analyze(lab.schedule).bottleneck == topokit.analyze(unblended.schedule).bottleneck


def test_chosen_weights_are_not_blended():
    result = add_edges(nx.path_graph(5), 1, weights="laplacian")
    assert np.asarray(result.schedule) == pytest.approx(np.asarray(topokit.design("ring", 5, weights="laplacian")))
    assert result.describe_weights() == ""


def test_the_picture_marks_the_new_links_also_after_renumbering(lab):
    for schedule in (lab.schedule, renumbered(lab.schedule, np.roll(np.arange(10), 3))):
        (axes,) = topokit.plot_graph(schedule).axes
        (band,) = (each for each in axes.collections if each.get_zorder() == 0.6)
        places = axes.collections[1:]
        (nodes,) = (each.get_offsets() for each in places if len(each.get_offsets()) == 10)
        ends = [[np.linalg.norm(nodes - line[k], axis=1).argmin() for k in (0, -1)] for line in band.get_segments()]
        assert {frozenset(schedule.labels[k] for k in pair) for pair in ends} == set(map(frozenset, lab.added))


@pytest.mark.parametrize("weights", ["laplacian", "metropolis"])
@pytest.mark.parametrize(
    "nodes", [12, pytest.param(40, marks=pytest.mark.integration), pytest.param(100, marks=pytest.mark.slow)]
)
def test_one_link_is_the_best_of_all_pairs(nodes, weights):
    graph = random_graph(nodes, 4 / nodes, nodes)
    assert add_edges(graph, 1, weights=weights).gap_after == pytest.approx(best_gap(graph, 1, weights), rel=1e-9)


@pytest.mark.slow
@pytest.mark.parametrize("weights", ["laplacian", "metropolis"])
@pytest.mark.parametrize("seed", range(20))
def test_up_to_three_links_are_the_best_of_all_choices(seed, weights):
    graph = random_graph(10, 0.25 + 0.1 * (seed % 3), seed)
    for most in (1, 2, 3):
        assert add_edges(graph, most, weights=weights).gap_after == pytest.approx(best_gap(graph, most, weights))


@pytest.mark.parametrize("graph", [nx.cycle_graph(24), nx.grid_2d_graph(4, 4)], ids=["lower", "equal"])
def test_a_link_that_does_not_raise_the_gap_is_left_out(graph):
    result = add_edges(graph, 1, weights="laplacian")
    assert best_gap(graph, 1) == pytest.approx(result.gap_before)
    assert (result.added, result.gap_after) == ([], result.gap_before)
    assert "no link that raises the gap" in result.sentence()

    default = add_edges(graph, 1)
    assert (default.added, default.gap_after) == ([], default.gap_before)
    assert default.gap_before == pytest.approx(blended_gap(graph, []))
    assert "no link that raises the gap" in default.sentence()


def test_a_complete_graph_has_no_pair_left():
    assert add_edges(nx.complete_graph(4), 1).why_fewer == "no pair of nodes can be linked within the limits"


def test_the_links_are_nodes_of_the_users_graph():
    graph = nx.path_graph([(0, 0), (0, 1), (1, 1), (2, 1), (2, 2)])
    assert add_edges(graph, 1).added == [((0, 0), (2, 2))]
    assert add_edges(nx.path_graph([7, 30, 2, 11, 5]), 1).added == [(5, 7)]


@pytest.mark.integration
def test_the_degree_and_the_allowed_pairs_limit_the_choices():
    allowed = [("j", "a"), ("j", "b"), ("h", "b"), ("c", "g"), ("e", "j"), ("a", "b")]
    result = add_edges(LAB, 3, max_degree=3, allowed=allowed)
    choices = all_choices(allowed[:-1], 3)
    fitting = [each for each in choices if max(dict(nx.Graph([*LAB.edges, *each]).degree).values()) <= 3]
    assert gaps(LAB, [result.added])[0] == pytest.approx(gaps(LAB, fitting).max())
    assert result.gap_after == pytest.approx(blended_gap(LAB, result.added))
    assert set(map(frozenset, result.added)) <= set(map(frozenset, allowed))


def test_a_network_allows_its_links_by_the_names_of_its_hosts():
    rows = [f"{u},{v},1Gbit/s,1ms" for u, v in ("ec", "dc", "bc", "ab", "de", "ad")]
    network = Network.loads("\n".join(["source,target,bandwidth,latency", *rows]))
    assert add_edges(nx.path_graph("abcde"), 1, allowed=network).added == [("a", "d")]


@pytest.mark.integration
def test_a_disconnected_graph_gets_connected_in_the_best_way():
    graph = nx.Graph([(0, 1), (1, 2), (3, 4)])
    graph.add_node(5)
    result = add_edges(graph, 3)
    assert (result.gap_before, result.rounds_before) == (0, None)
    assert gaps(graph, [result.added])[0] == pytest.approx(best_gap(graph, 3))
    assert result.gap_after == pytest.approx(blended_gap(graph, result.added))
    limited = add_edges(graph, 2, max_degree=2)
    assert limited.gap_after == pytest.approx(blended_gap(nx.path_graph(6), []))
    graph.add_edges_from(limited.added)
    assert nx.is_isomorphic(graph, nx.path_graph(6))


def test_links_that_do_not_help_with_the_users_rule_are_left_out():
    def slower_with_more_links(graph):
        return dict.fromkeys(graph.edges, 1 / graph.number_of_edges() ** 9 * 4**8)

    result = add_edges(nx.path_graph(5), 1, weights=slower_with_more_links)
    assert result.added == []
    assert "laplacian weights do not raise it" in result.why_fewer


@pytest.mark.integration
def test_optimal_weights_get_the_link_that_is_best_for_them():
    graph = nx.lollipop_graph(3, 3)
    extended = [nx.Graph([*graph.edges, pair]) for pair in nx.non_edges(graph)]
    best = max(topokit.spectral_gap(each, weights="fmmc") for each in extended)
    assert add_edges(graph, 1, weights="fmmc").gap_after == pytest.approx(best, abs=1e-4)


def test_a_short_time_limit_still_gives_a_result():
    result = add_edges(nx.path_graph(30), 3, time_limit=0.01)
    assert result.stopped == "time"
    assert result.gap_after >= result.gap_before


def test_without_allowed_pairs_no_link_is_added():
    result = add_edges(LAB, 1, allowed=[])
    assert result.added == []
    assert "no pair of nodes can be linked" in result.why_fewer


def test_the_values_on_the_edges_are_ignored():
    graph = nx.path_graph(4)
    nx.set_edge_attributes(graph, 2.5, "weight")
    assert add_edges(graph, 1).added == [(0, 3)]


TRIANGLES = nx.disjoint_union_all([nx.cycle_graph(3)] * 3)


@pytest.mark.parametrize(
    ("graph", "count", "options", "error", "message"),
    [
        (LAB, 0, {}, InputError, "count must be at least 1"),
        (nx.cycle_graph(4, nx.DiGraph), 1, {}, InputError, "this one is directed"),
        ("exponential", 1, {"nodes": 8}, InputError, "^add_edges: .* this one is directed"),
        (LAB, 1, {"weights": "uniform"}, InputError, "which add_edges does not keep"),
        ([nx.path_graph(3), nx.cycle_graph(3)], 1, {}, InputError, "change by round"),
        ("one-peer-exponential", 1, {"nodes": 8}, InputError, "change by round"),
        (LAB, 1, {"max_degree": 2}, InputError, "node a already has 3 links"),
        (LAB, 1, {"weights": "given"}, InputError, "none for the new links"),
        (LAB, 1, {"allowed": [("a", "z")]}, InputError, "no node is called z"),
        (TRIANGLES, 1, {}, GraphError, "takes 2 links: pass at least count=2"),
        (TRIANGLES, 2, {"max_degree": 2}, GraphError, "no links within max_degree"),
        (TRIANGLES, 2, {"allowed": [(0, 3)]}, GraphError, "never connect node 6 with node 0"),
        ("ring", 1, {"nodes": 4001}, InputError, "limited to 4,000 nodes"),
    ],
)
def test_refusals(graph, count, options, error, message):
    with pytest.raises(error, match=message):
        add_edges(graph, count, **options)


def test_a_directed_graph_whose_links_go_both_ways_gets_the_same_links(lab):
    result = add_edges(nx.DiGraph(LAB), 2)
    assert (result.added, result.schedule) == (lab.added, lab.schedule)


def test_the_advice_for_one_way_links_works(tmp_path):
    nx.write_graphml(nx.path_graph("abcde", nx.DiGraph), tmp_path / "line.graphml")
    with pytest.raises(InputError, match="to_undirected") as caught:
        add_edges(tmp_path / "line.graphml", 1)
    assert "--undirected" not in str(caught.value)
    assert add_edges(topokit.read_graph(tmp_path / "line.graphml").to_undirected(), 1).added == [("a", "e")]


@pytest.mark.parametrize(
    ("name", "text"),
    [
        ("pairs.csv", "source,target,latency_ms\na,d,3\na,e,timeout\n"),
        ("pairs.csv", "source,target,bandwidth,latency\nd,a,100,3\n"),
        ("pairs.csv", "source,target,rtt\na,b,1\nb,d,2\nd,a,3\n"),
        ("pairs.csv", "sender,receiver\nd,a\n"),
        ("pairs.csv", ",a,d,e\na,0,1,0\nd,1,0,0\ne,0,0,0\n"),
        ("pairs.csv", "ms,a,d,e\na,,1,\nd,1,,\ne,,,\n"),
        ("pairs.json", '{"a": ["d"], "d": ["a"]}'),
        ("pairs.graphml", "\n".join(nx.generate_graphml(nx.DiGraph([("d", "a", {"capacity": 5})])))),
    ],
    ids=range(8),
)
def test_allowed_pairs_need_no_bandwidths_and_no_units(tmp_path, name, text):
    (tmp_path / name).write_text(text)
    assert add_edges(nx.path_graph("abcde"), 1, allowed=tmp_path / name).added == [("a", "d")]


def test_measured_pairs_of_some_numbered_nodes_are_allowed(tmp_path):
    (tmp_path / "pairs.csv").write_text("source,target,latency_ms\n1,4,3\n")
    assert add_edges(nx.path_graph(range(1, 7)), 1, allowed=tmp_path / "pairs.csv").added == [(1, 4)]


def test_a_disconnected_graph_of_a_function_gets_connected():
    result = add_edges(lambda nodes: nx.Graph([(0, 1), (2, 3)]), 1, nodes=4, weights="laplacian")
    assert (result.gap_before, result.gap_after) == (0, pytest.approx(gaps(nx.path_graph(4), [()])[0]))
    default = add_edges(lambda nodes: nx.Graph([(0, 1), (2, 3)]), 1, nodes=4)
    assert (default.gap_before, default.gap_after) == (0, pytest.approx(blended_gap(nx.path_graph(4), [])))


def weighted_path(nodes):
    return nx.Graph((k, k + 1, {"weight": k + 2}) for k in range(nodes - 1))


def test_a_users_rule_gets_the_attributes_of_a_functions_graph():
    def scaled(graph):
        return {(u, v): weight / 20 for u, v, weight in graph.edges(data="weight", default=1)}

    result = add_edges(weighted_path, 1, nodes=4, weights=scaled)
    assert result.gap_before == pytest.approx(topokit.spectral_gap(weighted_path, 4, weights=scaled))


def greedy_links(graph, count):
    """Link the two ends of the Fiedler vector, one link at a time."""
    extended = graph.copy()
    for _ in range(count):
        vector = np.linalg.eigh(nx.laplacian_matrix(extended, range(len(graph))).toarray())[1][:, 1]
        extended.add_edge(int(vector.argmin()), int(vector.argmax()))
    return set(extended.edges) - set(graph.edges)


@pytest.mark.parametrize("nodes", [60, pytest.param(600, marks=pytest.mark.integration)])
def test_a_search_without_time_is_as_good_as_the_greedy_rule(monkeypatch, nodes):
    monkeypatch.setattr("topokit.system.search.Search.timed_out", True)
    tree = nx.random_labeled_tree(nodes, seed=1)
    result = add_edges(tree, 3, weights="laplacian", time_limit=1000)
    assert result.stopped == "time"
    assert result.gap_after >= gaps(tree, [greedy_links(tree, 3)])[0] * (1 - 1e-6)


def test_the_greedy_start_keeps_to_the_limits(monkeypatch):
    monkeypatch.setattr("topokit.system.search.Search.timed_out", True)
    graph = nx.disjoint_union(nx.path_graph(10), nx.path_graph(10))
    allowed = [(u, v) for u, v in combinations(range(20), 2) if u % 3 == v % 3 == 1]
    result = add_edges(graph, 3, max_degree=3, allowed=allowed, time_limit=1000)
    graph.add_edges_from(result.added)
    assert set(result.added) <= set(allowed)
    assert nx.is_connected(graph)
    assert max(degree for _, degree in graph.degree) == 3


def test_every_form_of_the_allowed_pairs_names_the_same_nodes(tmp_path):
    graph = nx.path_graph(6)
    nx.set_node_attributes(graph, {node: node + 1 for node in graph}, "label")
    (tmp_path / "pairs.csv").write_text("source,target\n1,4\n")
    forms = [
        [(1, 4)],
        nx.Graph([(1, 4)]),
        iter([(1, 4)]),
        nx.Graph([(1, 4)]).edges(data=True),
        pytest.importorskip("pandas").read_csv(tmp_path / "pairs.csv"),
        tmp_path / "pairs.csv",
        {1: [4]},
    ]
    assert [add_edges(graph, 1, allowed=form).added for form in forms] == [[(1, 4)]] * len(forms)


@pytest.mark.parametrize("header", ["", "parent,child\n"])
def test_the_first_allowed_pair_of_a_file_is_no_header(tmp_path, header):
    (tmp_path / "allowed.csv").write_text(f"{header}a,f\nb,d\nb,e\n")
    (added,) = topokit.add_edges(nx.path_graph("abcdef"), 1, allowed=tmp_path / "allowed.csv").added
    assert set(added) == {"a", "f"}


@pytest.mark.parametrize(
    ("first_line", "row", "cause", "headings"),
    [
        ("note,b,a", "x,0,2", "does not name the two node columns", "note,source,target"),
        ("0,1,2", "0,2,1", "may number the columns", "source,target,weight"),
        ("1,3,1Gbit/s,1ms", "0,2,1Gbit/s,1ms", "4 columns without a header", "source,target,-,-"),
        ("source,target,allowed", "0,2,1\n0,4,0", "may say which links exist", "source,target,connected"),
    ],
)
def test_allowed_pairs_get_their_roles_from_headings(first_line, row, cause, headings, tmp_path):
    file = tmp_path / "allowed.csv"
    file.write_text(f"{first_line}\n{row}\n")
    with pytest.raises(InputError, match=f"{cause}.*write the roles as headings in the first line"):
        add_edges("path", 1, nodes=5, allowed=file)
    file.write_text(f"{headings}\n{row}\n")
    assert add_edges("path", 1, nodes=5, allowed=file).added == [(0, 2)]
