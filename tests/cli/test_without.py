"""``analyze --without`` tells the links that remain from those that the new weights add."""

import json
from itertools import permutations

import networkx as nx
import numpy as np
import pytest

import topokit
from topokit.analysis.node_loss import NodeLoss
from topokit.schedule.survivors import survivors


@pytest.mark.parametrize("seed", range(4))
def test_parts_and_added_links_agree_with_networkx(seed):
    graph = nx.connected_watts_strogatz_graph(9, 2 + seed, 0.5, seed=seed)
    schedule, lost = topokit.as_schedule(graph), [seed, 5, 6]
    loss = NodeLoss.between(schedule, survivors(schedule, lost), lost)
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


@pytest.mark.parametrize(("names", "word"), [("abc", "b"), ("abc", "1"), ("123", "2")])
def test_names_come_before_numbers(run, tmp_path, names, word):
    (tmp_path / "net.csv").write_text("source,target\n{0},{1}\n{1},{2}\n".format(*names))
    assert f"{names[0]}<->{names[2]}" in run("analyze", "net.csv", "--without", word).stdout
    assert "or names ({}, {} and {}), got 'x'".format(*names) in run("analyze", "net.csv", "--without", "x").stderr


def test_one_way_links_must_lead_back(run, tmp_path):
    np.save(tmp_path / "ring.npy", (np.eye(4) + np.roll(np.eye(4), 1, axis=0)) / 2)
    outcome = run("analyze", "ring.npy", "--without", 1, "--require", "connected")
    assert outcome.status == 3
    assert " 0->2\n" in outcome.stdout


def test_survivors_that_no_weights_connect_fail_the_check(run):
    command = ("analyze", "one-peer-hypercube", "-n", 4, "--without", "0,3")
    assert (run(*command).status, run(*command, "--require", "connected").status) == (1, 3)


def test_a_links_file_gives_the_number_of_nodes(run, tmp_path):
    rows = "".join(f"{a},{b},1Gbit/s,1ms\n" for a, b in permutations("abcd", 2))
    (tmp_path / "links.csv").write_text(f"source,target,bandwidth,latency\n{rows}")
    assert (
        json.loads(run("analyze", "ring", "--links", "links.csv", "--model-size", "1MB", "--json").stdout)["nodes"] == 4
    )


@pytest.mark.parametrize(("node", "status", "verdict"), [(0, 3, "do not connect"), (1, 1, "still connect")])
def test_connectivity_is_reported_for_weights_that_cannot_be_repaired(run, node, status, verdict):
    done = run("analyze", "star", "-n", 4, "--weights", "push-sum", "--without", node, "--require", "connected")
    assert (done.status, verdict in done.stderr) == (status, True)
