"""``analyze --without`` tells the links that remain from those that the new weights add."""

import json
from itertools import permutations

import networkx as nx
import numpy as np
import pytest

import topokit
from topokit.analysis.node_loss import NodeLoss
from topokit.analysis.report import Report
from topokit.schedule.survivors import remove_lost_nodes


@pytest.mark.parametrize("seed", range(4))
def test_parts_and_added_links_agree_with_networkx(seed):
    graph = nx.connected_watts_strogatz_graph(9, 2 + seed, 0.5, seed=seed)
    schedule, lost = topokit.as_schedule(graph), [seed, 5, 6]
    loss = NodeLoss.between(schedule, remove_lost_nodes(schedule, lost), lost)
    assert sorted(map(list, loss.parts)) == sorted(
        map(sorted, nx.connected_components(graph.subgraph(graph.nodes - lost)))
    )
    borders = [nx.node_boundary(graph, part) for part in nx.connected_components(graph.subgraph(lost))]
    bypasses = {pair for border in borders for pair in permutations(border, 2)}
    assert set(loss.added_links) == bypasses - set(graph.to_directed().edges)


def test_a_star_without_its_hub_is_not_connected(run, screen):
    outcome = run("analyze", "star", "-n", 4, "--without", 0, "--require", "connected", "--json")
    report = json.loads(outcome.stdout)
    assert (outcome.status, report["connected"], report["without"]["parts"]) == (3, False, [[1], [2], [3]])
    assert report["without"]["added_links"] == list(map(list, permutations([1, 2, 3], 2)))
    for show in (run, screen):
        text = show("analyze", "star", "-n", 4, "--without", 0).stdout
        assert text.index("do not connect") < text.index("1<->2, 1<->3 and 2<->3") < text.index("spectral gap")
        assert "node 0 holds" not in text


@pytest.mark.integration
def test_the_page_lists_the_added_links(run, tmp_path):
    assert run("analyze", "ring", "-n", 5, "--without", 2, "--require", "connected", "--html", "a.html").status == 0
    assert "1&lt;-&gt;3" in (tmp_path / "a.html").read_text()


@pytest.mark.parametrize(("names", "word"), [("abc", "b"), ("123", "2")])
def test_without_takes_only_the_names_of_nodes(run, tmp_path, names, word):
    (tmp_path / "net.csv").write_text("source,target\n{0},{1}\n{1},{2}\n".format(*names))
    run("design", "net.csv", "-o", "net.json")
    assert f"{names[0]}<->{names[2]}" in run("analyze", "net.json", "--without", word).stdout
    for command, file in (("analyze", "net.csv"), ("analyze", "net.json"), ("design", "net.csv")):
        refused = run(command, file, "--without", 0)
        assert refused.status == 1
        assert "no node is called '0'; the nodes are {}, {} and {}".format(*names) in refused.stderr


def test_a_graph_gets_no_link_that_it_lacks(run, tmp_path):
    (tmp_path / "ring.csv").write_text("source,target\n" + "".join(f"{k},{(k + 1) % 6}\n" for k in range(6)))
    report = json.loads(run("analyze", "ring.csv", "--without", 1, "--json").stdout)
    assert report["spectral_gap"] == pytest.approx(topokit.spectral_gap("path", 5))
    assert report["without"]["added_links"] == []
    apart = run("analyze", "ring.csv", "--without", "1,4", "--require", "connected")
    assert (apart.status, "ring.csv without 1 and 4: the graph is disconnected" in apart.stderr) == (3, True)


@pytest.mark.parametrize(("node", "status", "verdict"), [(0, 3, "do not connect"), (1, 1, "still connect")])
def test_connectivity_is_reported_for_weights_that_cannot_be_repaired(run, node, status, verdict):
    done = run("analyze", "star", "-n", 4, "--weights", "push-sum", "--without", node, "--require", "connected")
    assert (done.status, verdict in done.stderr) == (status, True)


def test_the_links_that_remain_of_a_ring_have_the_gap_of_a_path(run, screen):
    gap = (2 - 2 * np.cos(np.pi / 7)) / 3
    command = ("analyze", "ring", "-n", 8, "--without")
    assert json.loads(run(*command, 3, "--json").stdout)["without"]["remaining_gap"] == pytest.approx(gap)
    assert json.loads(run(*command, "3,5", "--json").stdout)["without"]["remaining_gap"] == 0
    assert f"gap of {gap:.4g}. A run that loses a node passes" in " ".join(screen(*command, 3).stdout.split())


def test_the_remaining_links_of_a_period_keep_their_rounds(run):
    rounds = [nx.Graph([(2, 3)]), nx.Graph([(1, 3)])]
    report = json.loads(run("analyze", "one-peer-hypercube", "-n", 4, "--without", 0, "--json").stdout)
    assert report["without"]["remaining_gap"] == pytest.approx(topokit.spectral_gap(rounds))


MET = [f"{600 * t},n{t % 5},n{(t + 1) % 5}" for t in range(30)]


@pytest.mark.integration
@pytest.mark.parametrize("header", ["time,source,target", "time,sender,receiver"])
@pytest.mark.parametrize(
    ("more", "words"), [(["0,x,y"], "x,y"), (["0,x,y"], "strays"), (["0,n2,x", "0,x,n3"], "x"), ([], "strays")]
)
def test_a_trace_without_nodes_is_the_trace_without_their_rows(run, tmp_path, header, more, words):
    (tmp_path / "clean.csv").write_text("\n".join([header, *MET]))
    (tmp_path / "met.csv").write_text("\n".join([header, *MET, *more]))
    clean = topokit.as_schedule(tmp_path / "clean.csv", round_length=600)
    given = ("met.csv", "--round-length", "10min")
    if words == "x,y":
        assert "--without x,y " in run("analyze", *given).stderr
    assert json.loads(run("analyze", *given, "--without", words, "--json").stdout)["hash"] == clean.content_hash
    assert run("export", *given, "--without", words, "--to", "schedule", "-o", "left.json").status == 0
    saved = topokit.analyze(tmp_path / "left.json")
    assert (saved.hash, saved.trace.seconds) == (clean.content_hash, 600 * saved.worst_case_rounds)


def test_the_short_answer_is_in_hours_and_computes_no_other_metrics(screen, tmp_path, monkeypatch):
    for metric in ("effective_neighbours", "windows", "rounds", "simulated_rounds", "eigenvalues"):
        monkeypatch.setattr(getattr(Report, metric), "func", lambda _: 1 / 0)
    (tmp_path / "met.csv").write_text("time,source,target\n0,a,b\n3600,b,c\n0,x,y\n")
    text = " ".join(screen("analyze", "met.csv", "--round-length", "1h", "--without", "strays").stdout.split())
    # After the first round, each one halves the error.
    assert text.startswith("Without nodes x and y, met-3 needs 11 rounds")
    assert "That is 11 hours, or 5.5 passes through the trace" in text


def test_the_remaining_links_keep_the_chosen_weights(run, screen):
    # The best weights of a path are 1/2 on each edge.
    gap = 1 - np.cos(np.pi / 7)
    command = ("analyze", "ring", "-n", 8, "--without", 3, "--weights")
    lines = run(*command, "fdla,metropolis", "--json").stdout.splitlines()
    gaps = [json.loads(line)["without"]["remaining_gap"] for line in lines]
    assert gaps == pytest.approx([gap, 2 * gap / 3], rel=1e-4)
    assert f"fdla weights give them a spectral gap of {gap:.3g}" in " ".join(screen(*command, "fdla").stdout.split())
    assert topokit.analyze("ring", 8, weights="fdla", without=3).without.remaining_gap == pytest.approx(gap, rel=1e-4)


def test_a_saved_schedule_keeps_its_rule_or_names_the_other(monkeypatch):
    optimal = topokit.design("ring", 8, weights="fmmc")
    loss = topokit.analyze(optimal, without=3).without
    assert (loss.remaining_weights, loss.remaining_gap) == ("fmmc", pytest.approx(1 - np.cos(np.pi / 7), rel=1e-4))
    monkeypatch.setattr("topokit.analysis.node_loss.MAX_OPTIMIZED_NODES", 7)
    for schedule in (optimal, optimal.recording(weights="mine:lazy"), topokit.design("ring", 8, weights="uniform")):
        assert "metropolis-hastings weights give them" in topokit.analyze(schedule, without=3).without.headline()
    assert topokit.analyze("ring", 8, weights="fmmc", without=3).without.remaining_weights == "fmmc"


@pytest.mark.integration
def test_the_provenance_on_the_page_names_the_lost_nodes(run, tmp_path):
    (tmp_path / "cities.csv").write_text("source,target\noslo,lima\nlima,rome\nrome,bern\nbern,oslo\n")
    run("design", "cities.csv", "-o", "cities.json")
    assert run("analyze", "cities.json", "--without", "bern", "--html", "a.html").status == 0
    row = (tmp_path / "a.html").read_text().split(">without</th>")[1].split("</tr>")[0]
    assert "bern" in row
