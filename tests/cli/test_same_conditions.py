"""Weights, comparisons and distances are judged under the conditions that the user has described."""

import json
import warnings
from itertools import permutations, product
from pathlib import Path

import networkx as nx
import numpy as np
import pytest

import topokit
from topokit.errors import InputWarning
from topokit.network import Network

pytestmark = pytest.mark.integration

STEPS = ("--steps", 2, "--batch-size", 2, "--gradients", "loop")
HOSTS = ("oslo", "bonn", "rome", "lima")


@pytest.fixture
def field(run):
    Path("field.csv").write_text("source,target,loss\na,b,0.5\nb,c,0.2\nc,a,0.1\nc,d,0.3\n")
    topokit.design("field.csv", link_failures=0).save("saved.json")


def test_the_worst_case_with_rates_is_that_of_all_outcomes(field):
    W, rates = (
        topokit.Schedule.load("saved.json").round(0).to_dense(),
        {(0, 1): 0.5, (1, 2): 0.2, (0, 2): 0.1, (2, 3): 0.3},
    )
    outcomes = []
    for works in product([0, 1], repeat=4):
        A = np.zeros((4, 4))
        for (u, v), up in zip(rates, works, strict=True):
            A[u, v] = A[v, u] = up * W[u, v]
        chance = np.prod([1 - p if up else p for p, up in zip(rates.values(), works, strict=True)])
        outcomes.append((chance, np.eye(4) + A - np.diag(A.sum(axis=1))))
    square, rounds = np.eye(4) - 1 / 4, 0
    while np.linalg.norm(square, 2) > 1e-6:
        square, rounds = sum(chance * M @ square @ M for chance, M in outcomes), rounds + 1
    assert topokit.worst_case_rounds("field.csv") == rounds > topokit.worst_case_rounds("saved.json")
    with pytest.raises(topokit.InputError, match="has loss rates"):
        topokit.worst_case_rounds("field.csv", 10)


def test_a_saved_schedule_gets_the_rates_of_the_table_beside_it(field):
    table = topokit.compare(["saved.json", "field.csv"], columns=["gap"])
    assert [row["gap_per_round"] for row in table.rows] == [topokit.spectral_gap("field.csv")] * 2
    assert "conditions" not in table.rows[0]


@pytest.mark.parametrize("form", [[], ["--csv"], ["--latex"], ["--columns", "gap"], ["--node-failures", 0.1]])
def test_a_table_says_if_its_rows_have_different_failures(field, screen, form):
    shown = " ".join(screen("--quiet", "compare", "field.csv", "ring", *form).stdout.split())
    assert "as in field" in shown
    assert "none" in shown


def test_figures_and_sweeps_say_if_only_some_links_fail(field, run):
    with pytest.warns(InputWarning, match="not have the same failures"):
        topokit.plot_spectra(["field.csv", "ring"], 4)
    assert "field, own loss rates" in run("--quiet", "train", "field.csv", "saved.json", *STEPS, "--latex").stdout


def test_diverging_weights_are_named_first(run, screen):
    graph = nx.random_geometric_graph(24, 0.33, seed=10)
    for u, v, values in graph.edges(data=True):
        length = np.linalg.norm(np.subtract(graph.nodes[u]["pos"], graph.nodes[v]["pos"]))
        values["loss"] = round(0.5 * (length / 0.33) ** 2, 2)
    nx.to_pandas_edgelist(graph).to_csv("radios.csv", index=False)
    shown = " ".join(screen("--quiet", "design", "radios.csv", "--weights", "fdla", "-o", "a.json").stdout.split())
    assert shown.startswith("Warning: at the links' loss rates, the weights fdla diverge; use the weights metropolis")
    assert "on reliable links" in shown.partition("proved: ")[2]
    assert "fdla diverge" in topokit.analyze("a.json").notes[0]


def test_much_slower_weights_get_a_warning():
    graph = nx.Graph([(0, 1, {"loss": 0.1, "weight": 0.1}), (1, 2, {"loss": 0.2, "weight": 0.1})])
    usual = topokit.analyze(graph, weights="metropolis").failures.rounds
    with pytest.warns(InputWarning, match=f"use the weights metropolis-hastings, which need {usual}$"):
        topokit.spectral_gap(graph, weights="given")


def test_distance_heading_shows_a_non_default_memory_option(screen):
    ranked = topokit.design("ring", 5).recording(memory=0.98)
    ranked.save("ranked.json")
    for command, *more in (["analyze"], ["compare"], ["compare", "--for", "training", "--latex"]):
        assert "0.98)" in screen("--quiet", command, "ranked.json", *more).stdout
        assert "memory" not in screen("--quiet", command, "ring", "-n", 5, *more).stdout
    assert topokit.analyze(ranked).to_dict()["memory"] == 0.98
    with warnings.catch_warnings(action="error"):
        assert topokit.steady_distance(ranked) == topokit.steady_distance("ring", 5, memory=0.98)


@pytest.mark.parametrize("hosts", [HOSTS, ("host0", "host1", "host2", "host3")])
@pytest.mark.parametrize("options", ["--max-degree 2", "ring --place", "ring --weights fmmc"])
def test_a_design_for_a_network_keeps_the_names_of_its_hosts(run, hosts, options):
    slow = [set(hosts[::2]), set(hosts[1::2])]
    rows = [f"{a},{b},{10 if {a, b} in slow else 1000}Mbit/s,5ms\n" for a, b in permutations(hosts, 2)]
    Path("net.csv").write_text("source,target,bandwidth,latency\n" + "".join(rows))
    assert run("design", *options.split(), "--links", "net.csv", "--model-size", "10MB", "-o", "a.json").status == 0
    saved = topokit.Schedule.load("a.json")
    assert saved.labels == hosts
    assert not any({hosts[u], hosts[v]} in slow for W in saved.rounds for u, v in zip(W.source, W.target, strict=True))
    if options.startswith("--max"):
        ranking = topokit.recommend(4, max_degree=2, network=Network.load("net.csv"), message_bytes="10MB")
        assert {each.schedule.labels for each in ranking.candidates if each.ranked} == {hosts}


def test_a_removed_node_may_be_only_in_the_label_counts(field, run):
    Path("counts.csv").write_text("node,class_0,class_1\na,9,2\nb,3,9\nc,3,5\nd,8,2\nf,4,4\n")
    words = ("field.csv", "--label-counts", "counts.csv", "--without", "f")
    assert json.loads(run("analyze", *words, "--json").stdout)["nodes"] == 4
    assert run("train", *words, *STEPS, "-o", "run").status == 0
    assert run("train", "run/run.toml", "--steps", 3).status == 0


def test_an_array_of_counts_may_have_the_rows_of_removed_nodes():
    counts = np.array([[9, 1], [0, 0], [2, 8], [5, 4]])
    found = topokit.steady_distance(nx.cycle_graph(4), label_counts=counts, without=1)
    assert found == pytest.approx(topokit.steady_distance(nx.path_graph(3), label_counts=counts[[2, 3, 0]]))


def test_asynchronous_pairs_keep_the_names_of_their_graph(field, run):
    done = run("train", "field.csv", "--link-failures", 0, "--algorithm", "ad-psgd", *STEPS, "-o", "run")
    assert done.status == 0, done.stderr
    assert topokit.Schedule.load("run/schedule.json").labels == tuple("abcd")


def test_a_schedule_that_has_the_tables_rates_is_compared_as_equal(field):
    table = topokit.compare([topokit.with_failures("field.csv"), "field.csv"], columns=["gap"])
    assert "conditions" not in table.rows[0]


def test_the_graph_and_the_rates_each_get_their_header(field):
    Path("raw.csv").write_text("1,a,b\n1,b,c\n1,c,a\n1,c,d\n")
    expected, of_graph = topokit.spectral_gap("field.csv"), "delivery,source,target"
    table = topokit.compare("raw.csv", header=of_graph, link_failures="field.csv", columns=["gap"])
    assert table.rows[0]["gap_per_round"] == expected
    assert (
        topokit.spectral_gap("raw.csv", header=[of_graph, "source,target,loss"], link_failures="field.csv") == expected
    )


def test_a_number_refuses_a_column_that_may_hold_rates(run):
    Path("odd.csv").write_text("source,target,PER\na,b,0.5\nb,c,0.2\nc,d,0.3\n")
    with pytest.raises(topokit.InputError, match="'PER' may hold delivery or loss rates"):
        topokit.spectral_gap("odd.csv")


def test_a_matrix_of_rates_may_have_the_rows_of_removed_nodes():
    rates = np.add.outer(range(4), range(4)) / 10
    found = topokit.with_failures(nx.cycle_graph(4), link_failures=rates, without=1)
    assert found.rule.link_failures.content() == {"source": [0, 1], "target": [2, 2], "loss": [0.3, 0.5]}


def test_analyze_removes_nodes_once_and_names_the_rule(field, run):
    lines = run("analyze", "ring", "field.csv", "--without", "d", "--json").stdout.splitlines()
    assert [json.loads(line)["nodes"] for line in lines] == [3, 3]
    report = topokit.analyze(nx.cycle_graph(5), without=1)
    assert report.spectral_gap == pytest.approx(topokit.spectral_gap(nx.cycle_graph(5), without=1))


@pytest.mark.usefixtures("short_searches")
def test_the_network_and_the_counts_may_list_a_removed_node(field, run):
    rows = [f"{a},{b},100Mbit/s,5ms\n" for a, b in permutations("dbca", 2)]
    Path("net.csv").write_text("source,target,bandwidth,latency\n" + "".join(rows))
    Path("counts.csv").write_text("node,class_0,class_1\na,9,2\nb,3,9\nc,3,5\nd,8,2\n")
    for command in (
        "design field.csv --without b --step-time 9ms --max-degree 1 -o a.json",
        "analyze a.json",
        "compare a.json field.csv --without b",
        "design --avoid b --step-time 9ms --max-degree 1 -o b.json",
        "train b.json --step-time 9ms --steps 2 --batch-size 2",
    ):
        done = run(*command.split(), "--links", "net.csv", "--model-size", "1MB", "--label-counts", "counts.csv")
        assert done.status == 0, done.stderr
    assert {*topokit.Schedule.load("a.json").labels} == {*topokit.Schedule.load("b.json").labels} == set("acd")


def test_no_reliable_all_reduce_competes_with_failing_links(field):
    on_network = {"network": Network.uniform(4, "1Gbit/s"), "message_bytes": "1MB", "columns": ["seconds_to_shrink"]}
    with pytest.warns(InputWarning, match="all-reduce was left out"):
        table = topokit.compare("field.csv", **on_network)
    assert len(table.rows) == 1 < len(topokit.compare("saved.json", **on_network).rows)
    assert any("all-reduce was left out" in note for note in table.left_out)
