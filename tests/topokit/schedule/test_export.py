"""Exports: what other programs read back is the mixing matrix."""

import json
from itertools import pairwise

import networkx as nx
import numpy as np
import pytest
from scipy import sparse

from topokit import as_schedule, design, design_graph, design_matrix
from topokit.errors import InputError, ScheduleError
from topokit.kinds import Teleport
from topokit.readers.files import read_graph, relabel
from topokit.schedule import Schedule
from topokit.schedule.export import (
    FORMATS,
    export,
    materialise,
    render,
    to_graphml,
    to_node_link,
    to_npz,
    to_permutations,
    to_send_receive,
)
from topokit.schedule.survivors import SurvivorRounds, remove_lost_nodes


@pytest.mark.parametrize("name", ["ring", "one-peer-exponential", "star"])
def test_networkx_and_scipy_read_every_round_back(name, tmp_path):
    for W in design(name, 6).rounds:
        link = nx.node_link_graph(json.loads(json.dumps(to_node_link(W))), edges="edges")
        (tmp_path / "g.graphml").write_bytes(to_graphml(W))
        for graph in (link, nx.read_graphml(tmp_path / "g.graphml", node_type=int)):
            assert (type(graph), list(graph.nodes)) == (nx.DiGraph, list(range(6)))
            np.testing.assert_array_equal(nx.to_numpy_array(graph).T, W.to_dense())
        (tmp_path / "W.npz").write_bytes(to_npz(W))
        np.testing.assert_array_equal(sparse.load_npz(tmp_path / "W.npz").toarray(), W.to_dense())


def follow(data, X):
    """Run send/receive lists on values of shape (copies, nodes), by what is said there alone."""
    for entry in data["rounds"]:
        inbox, new = [{} for _ in range(X.shape[1])], np.empty_like(X)
        for node, duties in enumerate(entry["nodes"]):
            for message in duties["sends"]:
                to, copy = (message["to"], message["copy"]) if isinstance(message, dict) else (message, 0)
                inbox[to][node, copy] = X[copy, node]
        for node, duties in enumerate(entry["nodes"]):
            for into, recipe in enumerate(duties.get("copies", [duties])):
                received = recipe["receives"]
                new[into, node] = np.dot(recipe["self"], X[:, node] if len(X) > 1 else X[0, node]) + sum(
                    part["weight"] * inbox[node][part["from"], part.get("copy", 0)] for part in received
                )
        X = new
    return X


@pytest.mark.parametrize("name", ["ring", "one-peer-exponential", "star", "ceca-2p"])
def test_send_receive_lists_reproduce_the_matrix_product(name):
    schedule = design(name, 6)
    X = np.random.default_rng(0).standard_normal((schedule.copies, 6))
    expected = X.ravel()
    for W in schedule.rounds:
        expected = W @ expected
    data = json.loads(render(schedule, "sendrecv")[None])
    np.testing.assert_allclose(follow(data, X).ravel(), expected, atol=1e-14)
    messages = [sum(len(duties["sends"]) for duties in entry["nodes"]) for entry in data["rounds"]]
    assert messages == [schedule.rule.messages(t) for t in range(schedule.period)]


def test_zero_self_weights_and_negative_weights_survive():
    schedule = design_matrix(np.array([[0.0, 1.5, -0.5], [1.5, -0.5, 0.0], [-0.5, 0.0, 1.5]]))
    node = to_send_receive(schedule)["rounds"][0]["nodes"][0]
    received = [{"from": 1, "weight": 1.5}, {"from": 2, "weight": -0.5}]
    assert node == {"self": 0.0, "receives": received, "sends": [1, 2]}


@pytest.mark.parametrize("to", FORMATS)
def test_files_are_named_by_round_where_there_are_several(to, tmp_path):
    schedule = design("one-peer-exponential", 4)
    many = [file.name for file in export(schedule, to, tmp_path / "s.out")]
    assert many == (
        ["s.out"] if to in ("npy", "csv", "sendrecv", "schedule", "permutations") else ["s.0.out", "s.1.out"]
    )
    chosen = [2, 3] if to == "schedule" else [3]  # of a schedule, enough to connect the nodes
    (one,) = export(schedule, to, tmp_path / "one.out", rounds=chosen)
    assert one.read_bytes() == next(iter(render(schedule, to, chosen).values()))


def test_invalid_exports_are_refused(tmp_path):
    ring, drawn = design("ring", 5), design("random-matching", 7)
    teleport = Schedule.of(Teleport(6, [design("ring", 3).rounds], seed=1))
    for arguments, message in (
        ((ring, "gexf"), "cannot export to 'gexf'; known: node-link, graphml, npz, npy, csv, sendrecv, schedule"),
        ((ring, "npz", []), "numbered from 0"),
        ((ring, "npz", [-1]), "numbered from 0"),
        ((drawn, "npz"), "no period; specify the rounds"),
        ((teleport, "graphml", [0]), "hands models over between nodes"),
    ):
        with pytest.raises(InputError, match=message):
            render(*arguments)
    with pytest.raises(ScheduleError, match="cannot reach"):
        materialise(drawn, [0])


def test_rounds_drawn_at_random_become_a_schedule():
    schedule = design("od-equidyn", 7, seed=5)
    fixed = Schedule.loads(render(schedule, "schedule", range(3, 20))[None])
    assert (fixed.kind, fixed.period, fixed.provenance["of"]) == ("cyclic", 17, schedule.content_hash)
    assert all(fixed.round(t).fractions() == schedule.round(3 + t).fractions() for t in range(17))


def test_handovers_of_a_teleport_schedule_are_listed():
    schedule = Schedule.of(Teleport(6, [design("ring", 3).rounds, [np.eye(1)]], seed=1))
    rounds = to_send_receive(schedule, range(4))["rounds"]
    assert rounds[0]["handovers"] == []
    for before, now in pairwise(rounds):
        old, new = (np.concatenate(entry["holders"]).tolist() for entry in (before, now))
        moved = {(i, j) for i, j in zip(old, new, strict=True) if i != j}
        assert {(move["from"], move["to"]) for move in now["handovers"]} == moved


@pytest.mark.parametrize(("to", "suffix"), [("graphml", ".graphml"), ("node-link", ".json")])
def test_graph_exports_keep_labels_and_undirected_edges(to, suffix, tmp_path):
    (tmp_path / "hosts.csv").write_text("source,target\nams,ber\nber,cph\ncph,dub\ndub,ams\nams,cph\n")
    schedule = design_graph(read_graph(tmp_path / "hosts.csv"))
    graph = read_graph(*export(schedule, to, tmp_path / f"round{suffix}"))
    assert not graph.is_directed()
    assert [graph.nodes[node]["label"] for node in range(4)] == ["ams", "ber", "cph", "dub"]
    assert design_graph(graph, weights="metropolis-hastings") == schedule
    assert read_graph(*export(design("one-peer-exponential", 6), to, tmp_path / f"r{suffix}", rounds=[0])).is_directed()


def test_random_rounds_and_survivors_keep_their_labels():
    graph = nx.relabel_nodes(nx.cycle_graph(5), dict(enumerate("vwxyz")))
    schedule = design("pairwise", 5, graph=relabel(graph), seed=0)
    assert schedule.round(3).to_graph().nodes[1] == {"label": "w"}
    assert SurvivorRounds(schedule, [0, 2]).sentence().startswith("without nodes v and x the survivors are no longer")
    assert remove_lost_nodes(schedule, [1]).labels == ("v", "x", "y", "z")


@pytest.mark.parametrize(
    ("name", "nodes"), [("complete", 2), ("path", 3), ("base-2", 3), ("base-2", 7), ("exponential", 6), ("grid", 12)]
)
def test_numpy_and_topokit_read_csv_back(tmp_path, name, nodes):
    schedule = design(name, nodes)
    [file] = export(schedule, "csv", tmp_path / "weights.csv")
    matrices = [W.to_dense() for W in schedule.rounds]
    np.testing.assert_array_equal(np.loadtxt(file, delimiter=",").reshape(-1, nodes, nodes), matrices)
    again = as_schedule(file)
    np.testing.assert_array_equal([W.to_dense() for W in again.rounds], matrices)
    assert again.claims == schedule.claims


@pytest.mark.parametrize("period", [1, 2])
@pytest.mark.parametrize("names", [["#a", 'b, "c"; d', "Zürich", "=1+1", 17], [3, 1, 2], ["node 2", "node 1", "c"]])
def test_names_in_csv_stay_text_and_are_read_back(tmp_path, names, period):
    schedule = Schedule.cyclic(design("star", len(names)).rounds * period, provenance={"labels": names})
    (file,) = export(schedule, "csv", tmp_path / "weights.csv")
    assert b'"=' not in file.read_bytes()
    again = as_schedule(file)
    assert (again.labels, again.period) == (tuple(map(str, names)), period)


@pytest.mark.parametrize("form", ["csv", "graphml", "node-link", "schedule"])
@pytest.mark.parametrize("names", [["gpu1", "gpu3", "gpu0"], [1, 2, 3]])
def test_a_name_means_the_same_node_after_an_export(tmp_path, names, form):
    schedule = design(nx.star_graph(names))
    again = as_schedule(
        *export(schedule, form, tmp_path / f"w.{form if form in ('csv', 'graphml') else 'json'}"), weights="given"
    )
    assert list(map(str, again.labels)) == list(map(str, names))
    assert to_send_receive(schedule)["labels"] == names


@pytest.mark.parametrize(("name", "shape"), [("ring", (8, 8)), ("one-peer-exponential", (3, 8, 8))])
def test_npy_holds_all_rounds(tmp_path, name, shape):
    schedule = design(name, 8)
    (file,) = export(schedule, "npy", tmp_path / "weights.npy")
    np.testing.assert_array_equal(np.load(file), np.reshape([W.to_dense() for W in schedule.rounds], shape))
    assert as_schedule(file).claims == schedule.claims
    with pytest.raises(InputError, match=r"is a pickle.*numpy\.save"):
        as_schedule(file.rename(tmp_path / "weights.pt"))


@pytest.mark.parametrize(("name", "nodes", "why"), [("ceca-2p", 6, "two copies"), ("ring", 20_000, "omit the zeros")])
def test_csv_refuses_what_would_not_read_back(tmp_path, name, nodes, why):
    with pytest.raises(InputError, match=why):
        export(design(name, nodes), "csv", tmp_path / "weights.csv")


def check_permutations(W, exported):
    """The permutations are partial, add up to the matrix, and are as few as the largest degree."""
    total = np.diag(exported["self"])
    for each in exported["permutations"]:
        senders, receivers = zip(*each["pairs"], strict=True)
        assert len(set(senders)) == len(set(receivers)) == len(each["weights"])
        total[receivers, senders] += each["weights"]
    assert np.array_equal(total, W)
    messages = (W != 0) & ~np.eye(len(W), dtype=bool)
    assert len(exported["permutations"]) == max(messages.sum(axis=0).max(), messages.sum(axis=1).max())


@pytest.mark.parametrize("name", ["ring", "star", "complete", "torus", "base-3", "epidemic", "no-communication"])
def test_permutations_are_the_rounds(name):
    schedule = design(name, 12)
    exported = json.loads(render(schedule, "permutations", range(1, 4))[None])
    assert [each["round"] for each in exported["rounds"]] == [1, 2, 3]
    for each in exported["rounds"]:
        check_permutations(schedule.round(each["round"]).to_dense(), each)


@pytest.mark.parametrize("seed", range(20))
def test_irregular_directed_graphs_get_the_fewest_permutations(seed):
    graph = nx.gnp_random_graph(5 + seed, 0.3, seed, directed=True)
    nx.add_cycle(graph, list(graph))
    schedule = design(nx.relabel_nodes(graph, "n{}".format), weights="push-sum")
    exported = to_permutations(schedule)
    assert (exported["mixing"], exported["labels"]) == ("column-stochastic", list(schedule.labels))
    check_permutations(schedule.round(0).to_dense(), exported["rounds"][0])


@pytest.mark.parametrize("degree", range(2, 12))
def test_regular_graphs_and_hubs_get_the_fewest_permutations(degree):
    regular = nx.cycle_graph(24) if degree == 2 else nx.random_regular_graph(degree, 24, 0)
    for graph in (regular, nx.barabasi_albert_graph(40, degree, 0)):
        order = np.random.default_rng(degree).permutation(len(graph)).tolist()
        schedule = design(nx.to_scipy_sparse_array(graph, order), weights="metropolis")
        check_permutations(schedule.round(0).to_dense(), to_permutations(schedule)["rounds"][0])


@pytest.mark.parametrize("name", ["ceca-2p", "teleportation:active=3"])
def test_permutations_refuse_what_is_more_than_one_matrix_of_the_nodes(name):
    with pytest.raises(InputError, match="export it as 'sendrecv'"):
        to_permutations(design(name, 6), range(2))
