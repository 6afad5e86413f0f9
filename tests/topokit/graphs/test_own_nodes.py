"""Answers say which of the user's nodes they mean."""

import json
import pickle

import networkx as nx
import numpy as np
import pytest

import topokit
from topokit.compat import load_pickle
from topokit.page import PageEntry, render_page

LABELS = ["Edge", "Alby", "Brock", "Relay", "Relay", "Corve", "Relay", "Edge"]


def barbell(names=range(8), labels=()):
    """Return two groups of four, with a link between the fourth and the fifth name."""
    graph = nx.relabel_nodes(nx.barbell_graph(4, 0), dict(enumerate(names)))
    nx.set_node_attributes(graph, dict(zip(names, labels, strict=False)), "label")
    return graph


@pytest.fixture
def file(tmp_path):
    nodes = [f'node [\n id {k}\n label "{label}"\n]' for k, label in enumerate(LABELS)]
    edges = [f"edge [\n source {u}\n target {v}\n]" for u, v in barbell().edges]
    path = tmp_path / "net.gml"
    path.write_text("\n".join(["graph [", *nodes, *edges, "]"]))
    return path


@pytest.mark.parametrize("removes", [False, True])
@pytest.mark.parametrize(
    ("names", "labels"),
    [
        (range(8), LABELS),
        (range(8), [1, 0, 1, 1, 1, 0, 1, 0]),
        (range(8), "abcdefgh"),
        ("25173046", ()),
        ([(k, 0) for k in range(8)], LABELS),
        ([frozenset([k]) for k in range(8)], ()),
    ],
    ids=["repeated", "classes", "distinct", "digits", "tuples", "objects"],
)
def test_answers_for_a_networkx_graph_hold_its_nodes(names, labels, removes):
    graph = barbell(names, labels)
    options = {"without": [names[2]]} if removes else {}
    report = topokit.analyze(graph, **options)
    assert set(*report.bottleneck.pairs) == {names[3], names[4]}
    json.dumps(report.to_dict())
    result = topokit.add_edges(graph, 1, **options, weights="laplacian")
    graph.remove_nodes_from(options.get("without", ()))
    graph.add_edges_from(result.added)
    assert topokit.spectral_gap(graph, weights="laplacian") == pytest.approx(result.gap_after)


def test_the_graph_of_a_file_is_answered_by_its_labels_or_ids(file, tmp_path):
    nx.write_edgelist(barbell("abcdefgh"), tmp_path / "net.txt", data=False)
    graph = topokit.read_graph(tmp_path / "net.txt")
    assert set(*topokit.analyze(graph).bottleneck.pairs) == {"d", "e"}
    assert topokit.add_edges(graph, 1, allowed=[("a", "h")]).added == [("a", "h")]
    bottleneck = topokit.analyze(topokit.read_graph(file)).bottleneck
    assert (set(*bottleneck.pairs), set(*bottleneck.pair_ids)) == ({3, 4}, {3, 4})


@pytest.mark.parametrize("as_input", [list, nx.Graph])
@pytest.mark.parametrize("labels", [[1, 2, 3, 4, 5, 6, 7, 8], [1, 2, 3, 4, 5, 6, 7, 0], "abcdefgh", LABELS])
def test_allowed_pairs_are_the_nodes_of_a_networkx_graph(labels, as_input):
    assert topokit.add_edges(barbell(range(8), labels), 1, allowed=as_input([(1, 6)])).added == [(1, 6)]


def test_an_allowed_graph_with_its_own_numbering_is_matched_by_its_labels(tmp_path):
    (tmp_path / "pairs.txt").write_text("0 7\n1 6\n")
    assert topokit.add_edges(nx.path_graph(8), 1, allowed=topokit.read_graph(tmp_path / "pairs.txt")).added == [(0, 7)]
    allowed = nx.convert_node_labels_to_integers(nx.Graph([("b", "g")]), label_attribute="label")
    assert topokit.add_edges(barbell(range(8), "abcdefgh"), 1, allowed=allowed).added == [(1, 6)]


@pytest.mark.parametrize("labels", [(), "abcdefgh", LABELS])
def test_an_allowed_graph_allows_no_edge_of_weight_zero(labels):
    graph = barbell(range(8), labels)
    allowed = nx.create_empty_copy(graph)
    allowed.add_weighted_edges_from([(0, 7, 0), (1, 6, 1)])
    assert topokit.add_edges(graph, 2, allowed=allowed).added == [(1, 6)]
    assert dict(allowed.nodes(data=True)) == dict(graph.nodes(data=True))


def test_nodes_that_are_numpy_integers_can_be_written_as_json():
    graph = barbell(np.arange(8) * 2, ())
    assert json.dumps(topokit.analyze(graph).bottleneck.pairs) == "[[6, 8]]"


def test_text_and_json_identify_nodes_with_the_same_label(file):
    report = topokit.analyze(file, without=[0])
    assert "(Relay (id 3) - Relay (id 4))" in report.bottleneck.sentence()
    assert "node Edge (id 0)" in report.without.sentence()
    values = report.to_dict()
    assert (values["bottleneck"]["pairs"], values["bottleneck"]["pair_ids"]) == ([[3, 4]], [[3, 4]])
    assert (values["without"]["lost"], values["without"]["by_id"]["lost"]) == (["Edge"], [0])


def test_ids_stay_those_of_the_file_after_nodes_are_removed(file):
    result = topokit.add_edges(file, 1, without=[1], allowed=[(0, 7), (1, 6)])
    assert (result.added, result.added_ids) == ([(0, 7)], [(0, 7)])
    assert "(Edge (id 0) - Edge (id 7))" in result.sentence()
    saved = topokit.Schedule.loads(result.schedule.dumps())
    assert set(map(frozenset, topokit.analyze(saved).bottleneck.pair_ids)) == {frozenset((0, 7)), frozenset((3, 4))}


def test_a_label_of_several_nodes_is_not_taken_silently(file):
    with pytest.raises(topokit.InputError, match="3 nodes are called Relay"):
        topokit.add_edges(file, 1, allowed=[("Alby", "Relay")])
    with pytest.raises(topokit.InputError, match=r"2 nodes are called Edge.* ids, which are 0 and 7"):
        topokit.design(file, without="Edge")


@pytest.mark.integration
def test_pictures_identify_the_nodes_and_mark_the_right_link(file, monkeypatch):
    (axes,) = topokit.plot_graph(file).axes
    assert {"3: Relay", "4: Relay", "Alby"} <= {" ".join(text.get_text().split()) for text in axes.texts}
    marked = []
    monkeypatch.setattr(
        "topokit.pictures.panel.GraphPanel.draw_marked_edges", lambda _, pairs, __: marked.append(pairs)
    )
    render_page([PageEntry(topokit.design(file), topokit.analyze(file))])
    assert [sorted(pair) for pair in marked[0].tolist()] == [[3, 4]]


def test_added_links_that_were_pickled_without_ids_load_whole(tmp_path):
    result = topokit.add_edges(nx.path_graph("abcde"), 1)
    old = object.__new__(type(result))
    vars(old).update({name: value for name, value in vars(result).items() if not name.startswith("added_")})
    (tmp_path / "old.pickle").write_bytes(pickle.dumps(old))
    assert load_pickle(tmp_path / "old.pickle") == result
