"""``topokit design --for training`` on given links."""

import json
import shutil
from pathlib import Path

import networkx as nx
import numpy as np
import pytest

from topokit import Schedule, design, recommend, spectral_gap
from topokit.learned import place_for_data
from topokit.skew import steady_distance

EXAMPLES = Path(__file__).parents[2] / "docs" / "examples"
SENSORS, LABELS = EXAMPLES / "sensors.gml", EXAMPLES / "sensor-labels.csv"
DESIGN = ("design", SENSORS, "--for", "training", "--max-degree", 1, "--label-counts", LABELS)


@pytest.mark.integration
def test_one_peer_beats_the_simple_rules_and_matcha_and_analyze_agrees(run):
    found = json.loads(run(*DESIGN, "--json", "-o", "rounds.json").stdout)
    rows = {row["name"]: row for row in found["ranking"]}
    distance = rows["learned-rounds"]["steady_distance"]
    assert found["best"] == "learned-rounds"
    assert all(distance < 0.7 * rows[name]["steady_distance"] for name in ("edge-colouring", "random-pairs", "matcha"))
    assert (rows["matcha"]["ranked"], rows["all-links"]["ranked"]) == (False, False)
    matcha = design("matcha", 30, graph=nx.read_gml(SENSORS), budget=0.14)
    sent = sum(map(matcha.rule.messages, range(3000))) / 3000 / 30
    assert rows["matcha"]["messages_per_round"] == pytest.approx(sent, rel=0.05)
    assert rows["all-links"]["messages_per_round"] > 4 * rows["learned-rounds"]["messages_per_round"]
    assert "positions" in Schedule.load("rounds.json").provenance
    again = ("rounds.json", "--label-counts", LABELS, "--json")
    assert json.loads(run("analyze", *again).stdout)["steady_distance"] == pytest.approx(distance)
    compared = run("compare", SENSORS, *again[:-1])
    assert f"{distance:.4g}" in compared.stdout.split()
    assert "the memory 0.98" in compared.stderr
    usual = json.loads(run("analyze", *again, "--memory", 0.9).stdout)["steady_distance"]
    assert usual == pytest.approx(steady_distance(Schedule.load("rounds.json"), LABELS))


@pytest.mark.integration
def test_the_terminal_shows_the_baselines_within_80_columns(screen):
    shutil.copytree(EXAMPLES, "examples")  # the printed command repeats the paths, and cannot wrap long ones
    options = ("--label-counts", "examples/sensor-labels.csv", "--link-failures", "examples/sensor-losses.csv")
    lines = screen("design", SENSORS, "--for", "training", "--max-degree", 1, *options).stdout.splitlines()
    assert [line.split()[0] for line in lines if " baseline " in line] == ["matcha", "all-links"]
    assert max(map(len, lines)) <= 80


@pytest.mark.integration
def test_more_peers_are_never_worse_and_the_order_of_the_nodes_hardly_matters():
    graph, counts = nx.read_gml(SENSORS), np.loadtxt(LABELS, delimiter=",", skiprows=1)[:, 1:]
    distances = [c.score for c in recommend(graph, label_counts=counts).by_peers]
    assert len(distances) > 1
    assert distances == sorted(distances, reverse=True)
    order = np.random.default_rng(0).permutation(30)
    shuffled = nx.to_numpy_array(graph)[np.ix_(order, order)]
    best = recommend(shuffled, label_counts=counts[order], max_degree=1).best
    assert best.score == pytest.approx(distances[0], rel=0.15)


@pytest.mark.parametrize("counts", [[[9, 0]] * 8 + [[0, 9]] * 8, [[9, 0], [0, 9]] * 8], ids=["sorted", "alternating"])
@pytest.mark.integration
def test_without_a_graph_no_placed_sequence_beats_the_recommendation(counts):
    ranking = recommend(16, max_degree=1, label_counts=counts)
    assert any(c.name == "learned-rounds" and c.ranked for c in ranking.candidates)
    by_hand = steady_distance(place_for_data(design("base-2", 16), counts), counts)
    assert ranking.best.steady_distance <= 1.1 * by_hand


@pytest.mark.integration
def test_pairs_leave_out_the_links_that_go_one_way():
    graph = nx.DiGraph(nx.cycle_graph(6))
    graph.add_edge(0, 3)
    rounds = recommend(graph, goal="training", max_degree=1).best.schedule.rounds
    assert not any(W.to_dense()[0, 3] or W.to_dense()[3, 0] for W in rounds)


@pytest.mark.integration
def test_the_values_on_a_graph_need_no_warning():
    graph = nx.Graph([("a", "b", {"weight": 3}), ("b", "c", {"weight": 5})])
    assert recommend(graph, max_degree=1).best.schedule.labels == ("a", "b", "c")


@pytest.mark.integration
def test_the_search_for_agreement_agrees_sooner_than_that_for_training():
    graph = nx.Graph(nx.karate_club_graph().edges)
    agreeing, training = (recommend(graph, goal=goal, max_degree=1).best.schedule for goal in ("agreement", "training"))
    assert spectral_gap(agreeing) > 1.2 * spectral_gap(training)


@pytest.mark.integration
def test_the_advice_does_not_train_with_rounds_that_amplify_errors(screen):
    shown = screen("design", "path", "-n", 8, "--for", "agreement", "-o", "agree.json")
    assert "chebyshev" in shown.stdout.splitlines()[0]
    assert "topokit analyze agree.json" in shown.stderr + shown.stdout
