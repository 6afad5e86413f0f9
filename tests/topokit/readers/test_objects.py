"""A Python object means what its file means."""

import sys

import networkx as nx
import numpy as np
import pandas as pd
import pytest

import topokit
from topokit import InputError, as_schedule
from topokit.learned import Limits, learn_for_data
from topokit.network import Network
from topokit.skew import as_label_counts

from support.cases.objects import EDGES, FORMS, GRAPH, MATRIX, NAMED, NAMED_FORMS, NAMES, TABLE, W, mixed_rows

GAP = 1 - np.linalg.eigvalsh(W)[-2]
COUNTS = pd.DataFrame([[9, 0, 2], [7, 1, 0], [0, 8, 5], [1, 6, 30]], NAMES, [3, 5, 8])


def designed(what):
    if as_schedule(what).provenance["weights"] == "given":
        with pytest.raises(InputError, match="as_schedule converts mixing matrices"):  # as for their files
            topokit.design(what)
        return as_schedule(what).round(1).to_dense()
    return topokit.design(what).round(1).to_dense()


def plotted(what):
    figure = topokit.plot_consensus({"period": what} if what is FORMS["period of frames"] else what)
    return figure.axes[0].lines[0].get_ydata()[:5]


def trained(what):
    from topokit_trainer import TrainConfig, train

    config = TrainConfig(steps=2, batch_size=4, checkpoint_every=0, device="cpu", gradients="loop")
    return train(what, config).final["consensus_distance"]


WAYS = {
    "analyze": lambda what: topokit.analyze(what).gap_per_round,
    "compare": lambda what: topokit.compare(what, columns=["gap"]).rows[0]["gap_per_round"],
    "compare with labels": lambda what: topokit.compare({"oslo": what}, columns=["gap"]).rows[0]["gap_per_round"],
    "design": designed,
    "simulate": lambda what: topokit.simulate_consensus(what, 3, start=[1, 0, 5, 2]),
    "plot": plotted,
    "train": trained,
}
MARKS = {"design": (), "train": pytest.mark.slow}


@pytest.mark.parametrize("way", [pytest.param(way, marks=MARKS.get(way, pytest.mark.integration)) for way in WAYS])
def test_every_form_gives_the_result_of_its_matrix(way):
    expected = WAYS[way](W)
    for name, form in FORMS.items():
        np.testing.assert_allclose(WAYS[way](form), expected, rtol=1e-6, err_msg=name)


@pytest.mark.slow
@pytest.mark.dist
@pytest.mark.skipif(sys.platform == "win32", reason="the ranks are forked")
def test_the_mixer_takes_every_form():
    from support.processes.ranks import run_ranks

    ranks = run_ranks(mixed_rows, 4)
    for name in FORMS:
        np.testing.assert_allclose([rows[name] for rows in ranks], W, atol=1e-6, err_msg=name)


def test_the_names_are_kept():
    labels = {name: as_schedule(form).labels for name, form in FORMS.items()}
    assert labels == dict.fromkeys(FORMS) | dict.fromkeys(NAMED_FORMS, tuple(NAMES))


@pytest.mark.parametrize("form", [MATRIX, EDGES, TABLE, GRAPH.adj])
def test_single_metrics_read_objects_too(form):
    assert [topokit.slem(form), topokit.beta(form), topokit.fiedler_value(form)] == pytest.approx([1 - GAP, 1 - GAP, 1])
    design = topokit.design_matrix if form is MATRIX else topokit.design_graph
    np.testing.assert_allclose(design(form).round(0).to_dense(), W)


def test_one_way_links_keep_their_direction():
    ring = nx.cycle_graph(4, nx.DiGraph)
    schedules = [as_schedule(ring.edges), as_schedule(np.array(ring.edges).T)]
    schedules += [as_schedule(form, directed=True) for form in (list(ring.edges), nx.to_dict_of_lists(ring))]
    for schedule in schedules:
        np.testing.assert_array_equal(2 * schedule.round(0).to_dense(), np.eye(4) + np.roll(np.eye(4), 1, axis=0))


def test_the_header_of_an_object_is_never_guessed():
    frame = pd.DataFrame([("a", "c"), ("c", "b")], columns=["a", "b"])
    assert as_schedule(frame, header="source,target") == as_schedule(nx.path_graph(3))
    assert as_schedule([("from", "to"), ("to", "# c;")]).labels == ("from", "to", "# c;")
    assert as_schedule([(3, 2), (0, 1), (1, 2)]).nodes == 4  # in a file, 3 2 may count the nodes and edges
    assert as_schedule([(5, 0, 1), (6, 1, 2)], header="time,source,target").period == 2


@pytest.mark.parametrize(
    ("what", "message"),
    [
        (MATRIX.rename(index={"oslo": "lima"}), "same names for its rows and columns.*'oslo'"),
        ([MATRIX, pd.DataFrame(W)], "in all rounds"),
        (
            TABLE.set_axis(["left", "right"], axis=1).assign(side=1)[["side", "left", "right"]],
            "--header source=HEADING,target=HEADING",
        ),
        ({0: [1], 1: [2], 2: [0]}, "1 does not list 0; pass --undirected"),
        ([[1, 4], [0, 2], [1, 3], [2, 4], [3, 0]], r"dict\(enumerate"),
        ([[1], [0, 2], [1, 3], [2]], r"dict\(enumerate"),
        (MATRIX[:3], "must be square"),
        ({"a": "ring"}, "topokit.compare"),
        ([EDGES, EDGES], "one graph per round"),
        (np.full((4, 2), 0.5), "must be square"),
        (np.full((3, 3), 0.33), "at least four decimals"),
    ],
)
def test_an_ambiguous_object_is_refused_with_advice(what, message):
    with pytest.raises(InputError, match=message):
        as_schedule(what)


def test_a_frame_in_place_of_a_network_is_told_how_to_load_it():
    with pytest.raises(InputError, match=r"Network\.load"):
        topokit.compare("ring", 4, network=TABLE, message_bytes="1MB")


def test_lists_of_neighbours_need_their_suffix(tmp_path):
    nx.write_adjlist(GRAPH, tmp_path / "kite.adjlist")
    np.testing.assert_allclose(as_schedule(tmp_path / "kite.adjlist").round(0).to_dense(), W)
    for graph in (nx.cycle_graph(8), nx.petersen_graph(), GRAPH):
        (tmp_path / "peers.txt").write_text("\n".join(" ".join(map(str, [u, *graph[u]])) for u in graph))
        with pytest.raises(InputError, match=r"--header|another weight"):
            as_schedule(tmp_path / "peers.txt")


def test_the_nodes_of_a_grid_are_read_or_named_as_the_cause(tmp_path):
    grid = nx.grid_2d_graph(2, 3)
    for form in (list(grid.edges), nx.to_dict_of_lists(grid), nx.to_pandas_adjacency(grid)):
        assert topokit.fiedler_value(form) == pytest.approx(1)
    nx.write_edgelist(grid, tmp_path / "grid.txt")
    assert topokit.fiedler_value(tmp_path / "grid.txt") == pytest.approx(1)
    nx.write_adjlist(grid, tmp_path / "grid.adjlist")
    with pytest.raises(InputError, match=r"commas and spaces.*networkx.write_edgelist"):
        as_schedule(tmp_path / "grid.adjlist")


def test_a_disconnected_matrix_has_the_gap_0_in_a_file_too(tmp_path):
    np.savetxt(tmp_path / "pairs.txt", np.kron(np.eye(2), np.full((2, 2), 0.5)))
    assert topokit.analyze(tmp_path / "pairs.txt").gap_per_round == pytest.approx(0)
    with pytest.raises(InputError, match="its spectral gap is 0"):
        as_schedule(tmp_path / "pairs.txt")


@pytest.mark.parametrize(
    "frame",
    [
        COUNTS.sort_index(),
        COUNTS[COUNTS > 0].rename_axis("hospital"),
        COUNTS.reset_index(names="hospital").iloc[::-1],
        COUNTS.T.rename_axis("label"),
        COUNTS.reset_index(names="node").melt("node", var_name="label", value_name="count"),
    ],
)
def test_frames_of_label_counts_are_matched_by_name(frame):
    assert as_label_counts(frame).of_nodes(4, NAMES).counts.tolist() == COUNTS.to_numpy().tolist()


@pytest.mark.integration
def test_links_and_label_counts_in_different_orders_give_the_schedule_of_their_files(tmp_path):
    links = TABLE.assign(bandwidth_mbps=[100, 250.5, 80, 1000], rtt_ms=20)
    links.to_csv(tmp_path / "links.csv", index=False)
    COUNTS.to_csv(tmp_path / "counts.csv")
    network = Network.load(links)
    assert network == Network.load(tmp_path / "links.csv")
    limits = Limits.of_network(network, max_degree=2)
    schedule = learn_for_data(limits, COUNTS.sort_index())
    assert schedule == learn_for_data(limits, tmp_path / "counts.csv")
    used = np.argwhere(np.triu(schedule.round(0).to_dense(), 1))
    assert {(schedule.labels[u], schedule.labels[v]) for u, v in used} < set(NAMED)


@pytest.mark.parametrize(
    ("rows", "weights"),
    [
        ([(False, True, True), (True, False, False), (True, False, False)], None),
        ([(0, 2), (2, 0)], "metropolis"),
        ([(0, 2, 0), (0, 0, 3), (4, 1, 0)], "balanced"),
        ([((1, 0), (0, 1)), ((0.5, 0.5), (0.5, 0.5))], None),
    ],
)
def test_small_matrices_may_be_written_with_tuples(rows, weights):
    schedule = as_schedule(rows, weights=weights)
    assert (schedule.content_hash, schedule.labels) == (as_schedule(np.array(rows), weights=weights).content_hash, None)


@pytest.mark.parametrize("rows", [[[0, 1], [1, 2]], [[0, 1, 0.5], [1, 2, 0.3], [2, 3, 0.2]], [[0, 1, 2], [1, 2, 3]]])
def test_few_edges_must_be_tuples(rows):
    for form in (rows, np.array(rows)):
        with pytest.raises(InputError, match="pass them as tuples"):
            as_schedule(form, weights="metropolis")
    assert as_schedule(list(map(tuple, rows)), weights="metropolis").nodes == len(rows) + 1


@pytest.mark.parametrize("pairs", [[("ring", 8), ("star", 8)], [("a", GRAPH), ("b", GRAPH)], [("a", "ring")]])
def test_pairs_with_schedules_are_not_edges(pairs):
    with pytest.raises(InputError, match="label: schedule"):
        topokit.compare(pairs)


@pytest.mark.parametrize("topology", ["pairwise", pytest.param("matcha", marks=pytest.mark.integration)])
def test_random_rounds_take_every_form_of_a_graph(topology):
    expected = topokit.design(topology, 4, graph=GRAPH).content_hash
    for form in (EDGES, nx.to_dict_of_lists(GRAPH), nx.to_scipy_sparse_array(GRAPH, range(4)), nx.Graph(NAMED), TABLE):
        schedule = topokit.design(topology, 4, graph=form)
        assert schedule.content_hash == expected
    assert schedule.labels == tuple(NAMES)


@pytest.mark.parametrize("frame", [COUNTS > 0, COUNTS + 1.125, pd.concat({"samples": COUNTS}, axis=1)])
def test_frames_of_label_counts_keep_their_values(frame):
    assert as_label_counts(frame).counts.tolist() == frame.to_numpy().tolist()


def test_analyze_names_the_fault_of_a_function(tmp_path, monkeypatch):
    (tmp_path / "wrong_sums.py").write_text("def halves(nodes):\n    return [[0.5] * nodes] * nodes\n")
    monkeypatch.syspath_prepend(tmp_path)
    with pytest.raises(InputError, match="sums to 2"):
        topokit.analyze("wrong_sums:halves", 4)


@pytest.mark.parametrize("name", ["saved.json", "saved.json.gz", "saved.npz"])
def test_design_says_how_to_open_a_schedule_file(name, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    topokit.design("ring", 4).save(name)
    for path in (name, tmp_path / name):
        with pytest.raises(InputError, match=rf"{name} is a schedule file.*topokit.as_schedule\('.*{name}'\)"):
            topokit.design(path)


def test_design_does_not_call_a_matrix_a_schedule_file(tmp_path):
    np.save(tmp_path / "weights.npy", W)
    with pytest.raises(InputError, match="as_schedule converts mixing matrices"):
        topokit.design(tmp_path / "weights.npy")
