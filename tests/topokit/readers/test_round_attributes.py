"""An edge attribute that is named like a column of rounds means what that column means."""

import json

import networkx as nx
import pandas as pd
import pytest

import topokit
from topokit.errors import GraphError

HYPERCUBE = [(u, u ^ 2**t, t) for t in range(3) for u in range(8) if u < u ^ 2**t]
WRITERS = {
    "edgelist": nx.write_edgelist,
    "graphml": nx.write_graphml,
    "gml": nx.write_gml,
    "json": lambda graph, path: path.write_text(json.dumps(nx.node_link_data(graph, edges="edges"))),
}


def frame_and_graph(rows, columns, kind=nx.MultiGraph):
    frame = pd.DataFrame(rows, columns=["source", "target", *columns])
    return frame, nx.from_pandas_edgelist(frame, edge_attr=True, create_using=kind)


@pytest.fixture(params=["object", "edges", *WRITERS])
def in_each_form(request, tmp_path):
    def convert(graph):
        if request.param == "object":
            return graph
        if request.param == "edges":
            return graph.edges(data=True)
        path = tmp_path / f"graph.{request.param}"
        WRITERS[request.param](graph, path)
        return path

    return convert


@pytest.mark.parametrize("name", ["round", "Round", "comm_round", "step"])
@pytest.mark.parametrize("kind", [nx.Graph, nx.MultiGraph])
def test_the_rounds_of_a_hypercube_average_exactly(in_each_form, name, kind):
    frame, graph = frame_and_graph(HYPERCUBE, [name], kind)
    schedule = topokit.as_schedule(in_each_form(graph))
    assert schedule == topokit.as_schedule(frame)
    assert (schedule.period, schedule.claims.exact_averaging) == (3, True)
    assert "ignored" not in " ".join(schedule.notes)


def test_weights_absent_links_and_idle_rounds_are_those_of_the_table(in_each_form):
    rows = [(0, 1, 1, 0.5, 1), (1, 2, 1, 0, 1), (1, 2, 3, 0.25, 1), (0, 1, 3, 0.125, 1), (0, 2, 4, 0.5, 0)]
    frame, graph = frame_and_graph(rows, ["round", "weight", "connected"])
    schedule = topokit.as_schedule(in_each_form(graph), weights="given")
    assert schedule == topokit.as_schedule(frame, weights="given")
    assert [W.to_dense()[0, 1] for W in schedule.rounds] == [0.5, 0, 0.125, 0]


def test_all_functions_see_the_rounds():
    _, graph = frame_and_graph(HYPERCUBE, ["round"], nx.Graph)
    assert topokit.spectral_gap(graph) == pytest.approx(1)
    assert topokit.analyze(graph).gap_per_round == pytest.approx(1)
    assert topokit.design_graph(graph).period == topokit.design(lambda nodes: graph, 8).period == 3


def test_a_directed_graph_keeps_its_directions_names_and_attributes():
    graph = nx.DiGraph()
    graph.add_nodes_from("cab")
    for t, (u, v) in enumerate(["ab", "bc", "ca"]):
        graph.add_edge(u, v, round=t, trust=0.5 / 2**t)

    def by_trust(graph):
        matrix = nx.to_numpy_array(graph, weight="trust").T
        for node, row in enumerate(matrix):
            row[node] = 1 - row.sum()
        return matrix

    schedule = topokit.as_schedule(graph, weights=by_trust)
    assert list(schedule.labels) == ["c", "a", "b"]
    assert [schedule.round(t).to_dense()[v, u] for t, (u, v) in enumerate([(1, 2), (2, 0), (0, 1)])] == [
        0.5,
        0.25,
        0.125,
    ]


@pytest.mark.parametrize(
    "attributes",
    [
        lambda u: {"round": 2},
        lambda u: {"step": 0.1 * u, "slot": f"eth{u}"},
        lambda u: {"time": u, "length": u, "bytes_per_round": u, "num_rounds": u},
    ],
)
def test_other_attributes_leave_one_graph(in_each_form, attributes):
    graph = nx.Graph((u, (u + 1) % 5, attributes(u)) for u in range(5))
    ring = topokit.as_schedule(nx.cycle_graph(5))
    schedule = topokit.as_schedule(in_each_form(graph))
    assert schedule == ring == topokit.design(lambda nodes: graph, 5, weights="metropolis")
    assert "numbers in 'round'" not in " ".join(schedule.notes)


@pytest.mark.parametrize(
    ("first", "second", "message"),
    [
        ({"round": 0}, {}, "has no attribute 'round', unlike other edges"),
        ({"round": 0}, {"round": 0.5}, "has the round 0.5; give every edge one whole number"),
        ({"round": 0, "loss": 0.1}, {"round": 1, "loss": 0.1}, r"either rounds \('round'\) or rates \('loss'\)"),
        ({"step": 0, "iter": 0}, {"step": 1, "iter": 2}, "may each hold the rounds; rename the right one"),
        ({"round": 0}, {"round": 10**9}, "number the rounds 0, 1, 2"),
    ],
)
def test_unclear_rounds_are_refused(in_each_form, first, second, message):
    with pytest.raises(GraphError, match=message):
        topokit.as_schedule(in_each_form(nx.Graph([(0, 1, first), (1, 2, second)])))


def test_rounds_that_the_header_ignores_stay_ignored(tmp_path):
    frame, _ = frame_and_graph(HYPERCUBE, ["round"])
    frame.to_csv(tmp_path / "edges.csv", index=False)
    assert topokit.as_schedule(topokit.read_graph(tmp_path / "edges.csv", header="source,target,-")).period == 1
