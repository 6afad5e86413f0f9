"""What a user's weight function gets, and what it may return."""

import json
import subprocess
import sys
from functools import partial

import networkx as nx
import numpy as np
import pytest
from scipy import sparse

import topokit
from topokit.errors import InputError, InputWarning
from topokit_cli.main import main

from support.cases.own_parts import drawn_weights, lazy


def graphs_seen(*arguments, call=topokit.design, **keywords):
    seen = []

    def record(graph):
        seen.append(graph)
        return lazy(graph)

    call(*arguments, weights=record, **keywords)
    return seen


def trusted_ring(nodes=5, scale=1, **more):
    graph = nx.Graph(step=0.01 * scale)
    graph.add_nodes_from((k, {"samples": 10 * k * scale}) for k in range(nodes))
    graph.add_edges_from((k, (k + 1) % nodes, {"Trust": (k + 2.5) * scale, **more}) for k in range(nodes))
    return graph


def assert_same_attributes(seen, given):
    seen = nx.relabel_nodes(seen, dict(seen.nodes(data="label")))
    assert seen.graph["step"] == given.graph["step"]
    assert dict(seen.nodes(data="samples")) == dict(given.nodes(data="samples"))
    for u, v, data in given.edges(data=True):
        assert data.items() <= seen.edges[u, v].items()
        assert "weight" not in seen.edges[u, v]


def write_json(graph, path):
    path.write_text(json.dumps(nx.node_link_data(graph, edges="edges")))


@pytest.mark.parametrize(
    ("suffix", "write"), [("graphml", nx.write_graphml), ("gml", nx.write_gml), ("json", write_json)]
)
def test_files_keep_their_attributes(tmp_path, suffix, write):
    path = tmp_path / f"ring.{suffix}"
    write(trusted_ring(), path)
    for given in (path, topokit.read_graph(path)):
        assert_same_attributes(*graphs_seen(given), trusted_ring())
    assert "ignored" in str(topokit.design(path).notes)
    assert "ignored" not in str(topokit.design(path, weights=lazy).notes)


@pytest.mark.parametrize("call", [topokit.design, topokit.design_graph, topokit.as_schedule])
@pytest.mark.parametrize(
    "graph",
    [
        trusted_ring(),
        nx.MultiGraph(trusted_ring()),
        trusted_ring(delivery=0.99),
        nx.relabel_nodes(trusted_ring(), dict(enumerate("edcba"))),
    ],
)
@pytest.mark.filterwarnings("ignore:.*loss rates")
def test_objects_keep_their_attributes(call, graph):
    assert_same_attributes(*graphs_seen(graph, call=call), graph)


def test_graphml_defaults_apply(tmp_path):
    graph = nx.Graph([(0, 1, {"trust": 2}), (1, 2)], node_default={"size": 7}, edge_default={"trust": 5})
    graph.nodes[0]["size"] = 1
    nx.write_graphml(graph, tmp_path / "g.graphml")
    (seen,) = graphs_seen(tmp_path / "g.graphml")
    assert (seen.nodes[0]["size"], seen.nodes[1]["size"], seen.edges[1, 2]["trust"]) == (1, 7, 5)


def test_columns_become_attributes_but_an_ignored_weight_stays_ignored(tmp_path):
    path = tmp_path / "links.csv"
    path.write_text("source,target,km,medium,weight\na,b,2,air,9\nb,c,NA,007,9\nb,a,3,air,9\n")
    (seen,) = graphs_seen(path, header="source,target,-,-,-", directed=False)
    assert dict(seen.edges) == {(0, 1): {"km": (2, 3), "medium": "air"}, (1, 2): {"medium": "007"}}


def test_each_round_has_its_own_attributes_also_without_a_node():
    rounds = [trusted_ring(scale=scale) for scale in (1, 2, 3)]
    with pytest.warns(InputWarning, match="renumbered") as caught:
        seen = graphs_seen(rounds, without=1)
    assert len(caught) == 1
    for graph, given in zip(seen, rounds, strict=True):
        assert_same_attributes(graph, given.subgraph([0, 2, 3, 4]))


def test_a_contact_keeps_its_columns_in_all_its_rounds(tmp_path):
    path = tmp_path / "trace.csv"
    path.write_text("start,end,source,target,km\n0,2,a,b,5\n1,2,c,b,6\n2,3,b,a,7\n")
    seen = graphs_seen(path, header="start,end,source,target,-", round_length=1)
    assert [list(graph.edges(data="km")) for graph in seen] == [[(0, 1, 5)], [(0, 1, 5), (1, 2, 6)], [(0, 1, 7)]]


@pytest.mark.parametrize("what", ["ring", trusted_ring])
def test_survivors_keep_their_labels_and_attributes(what):
    with pytest.warns(InputWarning) as caught:
        before, after = graphs_seen(what, 5, call=topokit.analyze, without=1)
    assert sum("renumbered" in str(each.message) for each in caught) == 1
    assert list(after.nodes.values()) == [before.nodes[k] for k in (0, 2, 3, 4)]
    assert (after.graph, after.edges[1, 2]) == (before.graph, before.edges[2, 3])


@pytest.mark.parametrize("make_seed", [int, np.random.default_rng])
def test_positions_are_those_that_gave_the_edges(make_seed):
    (seen,) = graphs_seen("random-geometric:radius=0.3", 12, seed=make_seed(3))
    expected = nx.random_geometric_graph(12, 0.3, pos=dict(seen.nodes(data="pos")))
    assert set(seen.edges) == set(expected.edges)


LOOPED = nx.Graph([(0, 1), (1, 2), (2, 3), (1, 1)])


@pytest.mark.parametrize(
    ("what", "message"),
    [
        (nx.path_graph([1, 2, 3]), "renumbered"),
        ([(10, 20), (20, 30)], "renumbered"),
        (LOOPED, "self-loops"),
        ([LOOPED, LOOPED], "self-loops"),
        (nx.to_numpy_array(LOOPED), "self-loops"),
        (nx.to_scipy_sparse_array(LOOPED), "self-loops"),
        (nx.Graph([(0, 1), (0, 0), (1, 1, {"weight": 2})]), "self-loops"),
    ],
)
def test_a_changed_graph_gives_one_warning(what, message):
    with pytest.warns(InputWarning, match=message) as caught:
        topokit.spectral_gap(what, weights=lazy)
    assert len(caught) == 1


@pytest.mark.parametrize("what", ["ring", "erdos-renyi:seed=2", nx.cycle_graph(5), "teleportation:active=4,inner=ring"])
@pytest.mark.parametrize(
    "call",
    [
        topokit.design,
        topokit.as_schedule,
        topokit.analyze,
        topokit.compare,
        topokit.with_failures,
        partial(topokit.simulate_consensus, steps=2),
    ],
)
def test_every_function_passes_its_seed(call, what):
    seeds = set()

    def record(graph, seed):
        seeds.add(seed)
        return lazy(graph)

    call(what, nodes=5, weights=record, seed=7)
    assert seeds == {7}


def test_the_functions_own_seed_holds_unless_another_is_chosen():
    def gap(weights, **keywords):
        return topokit.analyze("ring", 5, weights=weights, **keywords).spectral_gap

    expected = gap(drawn_weights, seed=42)
    assert gap(lambda graph, seed=42: drawn_weights(graph, seed)) == expected
    assert gap(partial(drawn_weights, seed=42), seed=1) == expected
    assert gap(drawn_weights) == gap(partial(drawn_weights, seed=0)) != expected


@pytest.mark.parametrize("what", ["ring", nx.cycle_graph(5)])
def test_a_comparison_draws_weights_for_each_seed(what):
    rows = topokit.compare(what, 5, weights=[drawn_weights, lazy], seeds=3).rows
    assert [row["seed"] for row in rows] == [0, 1, 2, None]
    assert len({row["gap_per_round"] for row in rows}) == 4


def test_a_comparison_does_not_draw_the_functions_own_seed_twice():
    rows = topokit.compare("ring", 5, weights=lambda graph, seed=1: drawn_weights(graph, seed), seeds=3).rows
    assert [row["seed"] for row in rows] == [0, 1, 2]
    assert len({row["gap_per_round"] for row in rows}) == 3


@pytest.mark.parametrize("source", [["ring", "-n", "5"], ["ring.txt"]])
def test_the_command_design_passes_its_seed(source, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    nx.write_edgelist(nx.cycle_graph(5), "ring.txt", data=False)
    options = ["--weights", "support.cases.own_parts:drawn_weights", "--seed", "7", "-o", "out.json"]
    assert main(["design", *source, *options]) == 0
    assert topokit.Schedule.load("out.json") == topokit.design("ring", 5, weights=partial(drawn_weights, seed=7))


TRUSTING_MODULE = """
def weights(graph):
    label = graph.nodes(data="label")
    return {(u, v): trust / (label[u] + label[v]) for u, v, trust in graph.edges(data="trust", default=0.1)}
"""


@pytest.mark.parametrize("file", ["links.graphml", "rounds.csv"])
def test_a_learned_graph_keeps_the_attributes_of_the_allowed_links(tmp_path, monkeypatch, capsys, file):
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    (tmp_path / "trusting.py").write_text(TRUSTING_MODULE)
    graph = nx.complete_graph([10, 11, 12, 13])
    nx.set_edge_attributes(graph, {(u, v): v - u for u, v in graph.edges}, "trust")
    nx.write_graphml(graph, "links.graphml")
    rows = [f"{k % 2},{u},{v},{v - u}\n" for k, (u, v) in enumerate(graph.edges)]
    (tmp_path / "rounds.csv").write_text("round,source,target,trust\n" + "".join(rows))
    assert main(["design", file, "--learn", "--max-degree=2", "--weights=trusting:weights", "-o", "out.json"]) == 0
    W = topokit.Schedule.load("out.json").round(0).to_dense()
    u, v = np.nonzero(np.triu(W, 1))
    assert len(u) == 4
    np.testing.assert_allclose(W[u, v], (v - u) / (20 + u + v))
    notes = capsys.readouterr().err
    assert notes.count("renumbered") == 1
    assert "were ignored" not in notes


PATH_WEIGHTS = [[0.9, 0.1, 0], [0.1, 0.6, 0.3], [0, 0.3, 0.7]]
ROW_WEIGHTS = np.array([[0.5, 0.5, 0], [0.1, 0.6, 0.3], [0, 0.2, 0.8]])


@pytest.mark.parametrize(
    ("result", "expected"),
    [
        ({(0, 1): 0.1, (2, 1): 0.3}, PATH_WEIGHTS),
        (nx.Graph([(2, 1, {"weight": 0.3}), (0, 1, {"weight": 0.1})]), PATH_WEIGHTS),
        (dict(np.ndenumerate(ROW_WEIGHTS.T)), ROW_WEIGHTS),
        (nx.DiGraph(ROW_WEIGHTS.T), ROW_WEIGHTS),
        (sparse.dok_array(ROW_WEIGHTS), ROW_WEIGHTS),
    ],
)
def test_weights_may_be_returned_by_edge(result, expected):
    np.testing.assert_allclose(np.asarray(topokit.design("path", 3, weights=lambda graph: result)), expected)


def test_an_empty_round_needs_no_weights():
    schedule = topokit.design([nx.complete_graph(3), nx.Graph()], weights=lambda g: dict.fromkeys(g.edges, 1 / 3))
    np.testing.assert_array_equal(schedule.round(1).to_dense(), np.eye(3))
    assert topokit.prove_exact_averaging(schedule).status == "proved"


@pytest.mark.parametrize(
    ("result", "message"),
    [
        ({("a", "b"): 0.1}, "not the labels"),
        ({(0, -1): 0.1}, "not the labels"),
        ({0: {1: 0.1}}, "a dictionary"),
        ({(0, 2): 0.1}, "has no edge"),
        ({(0, 1): np.nan}, "not a finite number"),
        ({(0, 1): 0.1, (1, 0): 0.2, (1, 2): 0.1}, "list all self weights"),
        (nx.Graph([(0, 1, {"weight": 0.1}), (1, 2)]), "has no 'weight'"),
    ],
)
def test_wrong_edges_are_refused(result, message):
    with pytest.raises(InputError, match=message):
        topokit.design("path", 3, weights=lambda graph: result)


@pytest.mark.parametrize("call", [topokit.design, topokit.compare])
@pytest.mark.parametrize("name", ["one-peer-exponential", "teleportation:active=4"])
def test_unused_weight_options_warn(call, name):
    with pytest.warns(InputWarning, match=r"weight_options \(nonsense\) were not used"):
        call(name, 8, weight_options={"nonsense": 2})


NOISY_MODULE = """
import ctypes, networkx
print("importing")

def ring(nodes):
    print("building")
    return networkx.cycle_graph(nodes)

def solve(graph):
    print("solving")
    ctypes.CDLL(None).puts(b"compiled")
    return dict.fromkeys(graph.edges, 0.25)
"""


@pytest.mark.integration
@pytest.mark.skipif(sys.platform == "win32", reason="calls the C library")
def test_prints_stay_out_of_json(tmp_path):
    (tmp_path / "noisy.py").write_text(NOISY_MODULE)
    command = [sys.executable, "-m", "topokit_cli", "analyze", "noisy:ring", "-n4", "--weights=noisy:solve", "--json"]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=120)
    assert json.loads(done.stdout)["spectral_gap"] == pytest.approx(0.5)
    assert {"importing", "building", "solving", "compiled"} <= set(done.stderr.split())


def test_prints_in_python_stay_on_standard_output(capsys):
    topokit.design("ring", 4, weights=lambda graph: print("solving") or lazy(graph))
    assert capsys.readouterr().out == "solving\n"
