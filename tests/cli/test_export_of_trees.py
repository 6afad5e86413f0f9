"""Trees that were designed for a graph are exported as exact rounds on its links."""

import io
from fractions import Fraction
from pathlib import Path

import networkx as nx
import numpy as np
import pytest

from topokit import Schedule
from topokit.graphs.provenance import graph_provenance
from topokit.kinds.trees import Tree, Trees
from topokit.schedule.export import FORMATS, materialise, render, to_csv, to_send_receive

pytestmark = pytest.mark.integration


def trees_on(graph):
    parents = dict(nx.bfs_predecessors(graph, 0))
    tree = Tree(Fraction(1), tuple(parents.get(node, -1) for node in range(len(graph))))
    return Schedule.of(Trees([tree]), provenance=graph_provenance(graph, with_links=True))


def assert_exact_on_links(rounds, graph):
    nodes = len(graph)
    assert all(u == v or graph.has_edge(u, v) for u, v in np.argwhere(rounds.any(axis=0)))
    assert np.linalg.multi_dot(rounds[::-1]) == pytest.approx(np.full((nodes, nodes), 1 / nodes))


@pytest.mark.parametrize("nodes", [3, 4, 7, 12, 25])
def test_the_rounds_are_exact_and_as_few_as_the_diameter_of_the_tree(nodes):
    graph = nx.random_labeled_tree(nodes, seed=nodes)
    schedule = trees_on(graph)
    rounds = np.load(io.BytesIO(render(schedule, "npy")[None]))
    assert_exact_on_links(rounds, graph)
    assert len(rounds) == to_send_receive(schedule)["period"] == nx.diameter(graph)
    assert np.array_equal(np.loadtxt(io.StringIO(to_csv(schedule)), delimiter=","), np.vstack(rounds))
    assert materialise(schedule, range(len(rounds))).claims.exact_averaging


def test_a_complete_graph_keeps_the_mean_in_one_round():
    assert to_send_receive(trees_on(nx.complete_graph(4)))["period"] == 1


def test_a_design_is_exported_with_its_names_in_all_formats(run):
    Path("path.csv").write_text("a,b\nb,c\nc,d\n")
    designed = run("design", "path.csv", "--model-size", "10MB", "--bandwidth", "1Gbit/s", "-o", "best.json")
    assert "`topokit train` picks local-sgd to do so.\n" in designed.stderr
    for to in FORMATS:
        done = run("export", "best.json", "--to", to, "-o", f"rounds.{'json' if to == 'schedule' else to}")
        assert (done.status, "3 rounds on its links" in done.stderr) == (0, True)
    assert_exact_on_links(np.load("rounds.npy"), nx.path_graph(4))
    assert Schedule.load("rounds.json").labels == tuple("abcd")


@pytest.mark.parametrize(("pairs", "period"), [(("a,b", "b,c"), 2), (("a,b", "b,c", "a,c"), 1)])
def test_trees_for_a_network_are_exported_on_its_links(run, pairs, period):
    Path("net.csv").write_text("from,to,bandwidth,latency\n" + "".join(f"{pair},1Gbit/s,1ms\n" for pair in pairs))
    assert run("design", "tree-packing", "--links", "net.csv", "--model-size", "1MB", "-o", "trees.json").status == 0
    exported = Schedule.loads(run("export", "trees.json", "--to", "schedule").stdout)
    assert (exported.period, exported.origin.rounds_per_step or 1) == (period, period)
    assert any(W.to_dense()[0, 2] for W in exported.rounds) == ("a,c" in pairs)
