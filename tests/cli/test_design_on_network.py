"""The design for training on a network, and the race that it prints."""

import json
import shlex
from dataclasses import replace
from itertools import permutations
from pathlib import Path

import networkx as nx
import numpy as np
import pytest

from topokit import InputError, Schedule, recommend
from topokit.network import Link, Network, seconds_per_step
from topokit.pictures import plot_steady_distance
from topokit.request import fast_links
from topokit.skew import steady_distance

# Six sites along a line, in milliseconds from the first. The file does not list them in that order.
PLACES = {"oslo": 0, "rome": 42, "bonn": 20, "kiel": 9, "bari": 55, "bern": 30}
LATENCY = np.abs(np.subtract.outer(*[list(PLACES.values())] * 2))
COUNTS = {name: [900 if k % 6 == place else 10 for k in range(10)] for place, name in enumerate(sorted(PLACES))}
DESIGN = "design --links links.csv --model-size 1MB --step-time 25ms --for training"


@pytest.fixture(autouse=True)
def files(run, short_searches, monkeypatch):
    monkeypatch.setattr(fast_links, "DELAYS", 3)
    monkeypatch.setattr(fast_links, "PEERS", (1,))
    rows = [f"{u},{v},1Gbit/s,{abs(PLACES[u] - PLACES[v])}ms\n" for u, v in permutations(PLACES, 2)]
    Path("links.csv").write_text("from,to,bandwidth,latency\n" + "".join(rows))
    rows = [",".join(map(str, row)) for row in [["site", *range(10)], *([n, *c] for n, c in COUNTS.items())]]
    Path("counts.csv").write_text("\n".join(rows))


def ranked(*what, **options):
    known = {"network": Network.load("links.csv"), "message_bytes": "1MB", "step_seconds": "25ms"}
    return recommend(*what, goal="training", **known | options)


def links_of(schedule):
    return (sum(W.to_dense() for W in schedule.rounds) != 0) & ~np.eye(6, dtype=bool)


def test_the_ranking_follows_from_seconds_and_distances():
    ranking = ranked(label_counts=COUNTS, waiting="published")
    network = Network.load("links.csv")
    for each in ranking.candidates:
        assert each.schedule.labels == tuple(PLACES)
        assert each.seconds == seconds_per_step(each.schedule, network, "1MB", "25ms", waiting="published")
        assert each.steady_distance == pytest.approx(steady_distance(each.schedule.rule, [COUNTS[n] for n in PLACES]))
        if "delay" in each.parameters:  # a megabyte takes 8 ms
            assert LATENCY[links_of(each.schedule)].max() + 8 <= float(each.parameters["delay"][:-2])
    times = [each.seconds * (1 + ranking.distance_cost * each.steady_distance) for each in ranking.candidates]
    assert times == pytest.approx(sorted(times), rel=1e-4)
    for shown in ranking.front:
        assert not any(
            c.seconds < shown.seconds and c.steady_distance < shown.steady_distance for c in ranking.candidates
        )

    # On a line, the tree is the line, and the shortest ring goes there and back.
    baselines = {each.name: links_of(each.schedule) for each in ranking.baselines}
    assert LATENCY[baselines["spanning-tree"]].sum() == LATENCY[baselines["shortest-ring"]].sum() == 2 * 55
    assert (baselines["shortest-ring"].sum(), baselines["complete"].sum()) == (6, 30)

    axes = plot_steady_distance(ranking).axes[0]
    assert axes.get_xlabel() == "predicted seconds per step"
    assert axes.lines[0].get_xydata().tolist() == [[ranking.best.seconds, ranking.best.steady_distance]]


def test_the_winner_changes_with_the_labels_and_the_step_time():
    equal, skewed = (ranked(label_counts=counts).best for counts in (dict.fromkeys(PLACES, (1,) * 10), COUNTS))
    assert equal.seconds < skewed.seconds
    assert ranked(label_counts=COUNTS, step_seconds="100s").best.name == "complete"


@pytest.mark.parametrize(
    "limits",
    [{"max_degree": 1}, pytest.param({"undirected": True, "link_failures": 0.1}, marks=pytest.mark.integration)],
)
def test_limits_and_given_links_combine(limits):
    graph = nx.cycle_graph(sorted(PLACES))
    graph.add_edge("oslo", "bern")
    fitting = [each for each in ranked(graph, **limits).candidates if each.ranked]
    assert fitting
    for each in fitting:
        assert not (links_of(each.schedule) & (nx.to_numpy_array(graph, each.schedule.labels) == 0)).any()
        assert each.max_degree <= limits.get("max_degree", 3)
        assert each.symmetric or "undirected" not in limits


def test_missing_links_are_avoided_or_named():
    star = [Link(*pair, 1e8, 0.01) for k in range(1, 6) for pair in ((0, k), (k, 0))]
    network = replace(Network.load("links.csv"), links=tuple(star))
    ranking = ranked(network=network)
    assert links_of(ranking.best.schedule).sum() == 10
    assert "no ring" in ranking.candidates[-1].why
    assert "do not connect all nodes" in ranked(network=replace(network, links=tuple(star[1:]))).sentence()


@pytest.mark.integration
@pytest.mark.parametrize("more", ["--label-counts counts.csv", "--avoid rome --waiting published --tcp-window 64kB"])
def test_the_printed_race_runs_with_the_same_seconds(run, more):
    outcome = run(*f"{DESIGN} {more} -o best.json --json".split())
    assert outcome.status == 0, outcome.stderr
    best = json.loads(outcome.stdout)["ranking"][0]
    words = shlex.split(outcome.stderr[outcome.stderr.index("topokit train") :])[1:]
    assert {"best-race/shortest-ring.json", "best-race/spanning-tree.json"} < set(words)
    if "counts" in more:
        assert Schedule.load("best.json").content_hash == ranked(label_counts=COUNTS).best.schedule.content_hash
        shares = np.loadtxt("best-race/shares.csv", delimiter=",", skiprows=1, usecols=range(1, 11))
        assert shares * 6 == pytest.approx(np.array([np.divide(COUNTS[n], sum(COUNTS[n])) for n in PLACES]))
    race = run(*words, "--lr", 0.1, "--target-loss", 9, "--json")
    assert race.status == 0, race.stderr
    first = json.loads(race.stdout)[0]
    assert first["seconds_to_target"] == pytest.approx(first["steps_to_target"] * best["seconds"])
    assert Path("best-race/race.pdf").exists()


@pytest.mark.integration
def test_the_report_mentions_tighter_targets_and_outer_steps(run):
    told = run(*DESIGN.split(), "--step-time", "1ms").stdout
    assert "A tighter target favours denser schedules" in told
    assert "Outer steps are predicted to be" in told
    assert "Outer steps" not in run(*DESIGN.split(), "--step-time", "100s").stdout


def test_a_step_time_needs_the_goal_and_the_network(run):
    assert "speed-up" in run(*DESIGN.split()[:-2]).stdout  # without a goal, it is the planner
    for words in (DESIGN.replace("--step-time 25ms", ""), "design -n 6 --for training --step-time 1s"):
        assert "to predict the time to a target loss" in run(*words.split()).stderr
    assert "only applies to training plans" in run(*DESIGN.split(), "--jitter", 0.1).stderr
    with pytest.raises(InputError, match="expected one of mixer, warm, published"):
        ranked(waiting="never")
