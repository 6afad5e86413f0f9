"""The design for training on a network, and the race that it saves."""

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
from topokit.request import on_network
from topokit.skew import steady_distance

from support.commands.words import with_options

pytestmark = pytest.mark.integration

# Six sites along a line, in milliseconds from the first. The file does not list them in that order.
PLACES = {"oslo": 0, "rome": 42, "bonn": 20, "kiel": 9, "bari": 55, "bern": 30}
LATENCY = np.abs(np.subtract.outer(*[list(PLACES.values())] * 2))
COUNTS = {name: [900 if k % 6 == place else 10 for k in range(10)] for place, name in enumerate(sorted(PLACES))}
DESIGN = "design --links links.csv --model-size 1MB --step-time 25ms --for training"


@pytest.fixture(autouse=True)
def files(run, always_short_searches, monkeypatch):
    monkeypatch.setattr(on_network, "NUM_DELAY_THRESHOLDS", 3)
    monkeypatch.setattr(on_network, "PEER_COUNTS_TO_TRY", (1,))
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
    measured = [each for each in ranking.candidates if each.ranked]
    for each in measured:
        assert each.schedule.labels == tuple(PLACES)
        assert each.seconds == seconds_per_step(each.schedule, network, "1MB", "25ms", waiting="published")
        assert each.steady_distance == pytest.approx(steady_distance(each.schedule.rule, [COUNTS[n] for n in PLACES]))
        if "delay" in each.parameters:  # a megabyte takes 8 ms
            assert LATENCY[links_of(each.schedule)].max() + 8 <= float(each.parameters["delay"][:-2])
    costs = [ranking.corrected_cost if each.settings else ranking.distance_cost for each in measured]
    assert min(costs) == ranking.corrected_cost < ranking.distance_cost
    times = [each.seconds * (1 + cost * each.steady_distance) for each, cost in zip(measured, costs, strict=True)]
    assert times == pytest.approx(sorted(times), rel=1e-4)
    for shown in ranking.front:
        steps = shown.score / shown.seconds
        assert not any(c.seconds < shown.seconds and c.score / c.seconds < steps for c in measured)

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
    assert ranked(label_counts=COUNTS, step_seconds="100s").best.steady_distance == 0


def test_trees_compete_and_searches_that_cannot_win_are_skipped():
    slow = Network.uniform(6, "100Mbit/s", "1ms")
    assert ranked(network=slow, label_counts=900 * np.eye(6)).best.name == "tree-packing"
    assert ranked(network=slow, label_counts=900 * np.eye(6), trees=False).best.name != "tree-packing"
    ranking = ranked(label_counts=COUNTS, message_bytes="100MB")
    skipped = [each for each in ranking.candidates if "too slow to win" in each.why]
    assert skipped
    for each in skipped:
        earlier = (c for c in ranking.candidates if c.ranked and c.name == each.name)
        assert max(c.seconds for c in earlier) >= ranking.best.score


@pytest.mark.parametrize(
    "limits",
    [{"max_degree": 1}, {"undirected": True, "link_failures": 0.1}],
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
    ranking = ranked(network=network, trees=False)
    assert links_of(ranking.best.schedule).sum() == 10
    assert any("no ring" in each.why for each in ranking.candidates)
    assert "do not connect all nodes" in ranked(network=replace(network, links=tuple(star[1:]))).sentence()


@pytest.mark.parametrize("more", ["--label-counts counts.csv", "--avoid rome --waiting published --tcp-window 64kB"])
def test_the_race_runs_with_the_same_seconds(run, more):
    outcome = run(*f"{DESIGN} {more} -o best.json --json".split())
    assert outcome.status == 0, outcome.stderr
    answer = json.loads(outcome.stdout)
    seconds = {each["name"]: each["seconds"] for each in reversed(answer["ranking"])}
    if "counts" in more:
        assert Schedule.load("best.json").content_hash == ranked(label_counts=COUNTS).best.schedule.content_hash
        shares = np.loadtxt("best-race/shares.csv", delimiter=",", skiprows=1, usecols=range(1, 11))
        assert shares * 6 == pytest.approx(np.array([np.divide(COUNTS[n], sum(COUNTS[n])) for n in PLACES]))
    words = shlex.split(outcome.stderr[outcome.stderr.index("topokit train") :])[1:]
    race = run(*words, "--lr", 0.1, "--steps", 30, "--target-loss", 0, "--seed", 0, "--json")
    assert race.status == 0, race.stderr
    assert race.stderr.count("seconds are predicted for a model of 1MB, but bytes are those of the run") == 1
    rows = {row["method"]: row for row in json.loads(race.stdout)}
    first, *_, plan, limit = rows.values()
    assert first["predicted_seconds"] == pytest.approx(30 * seconds[answer["best"]])
    for baseline in ("shortest-ring", "spanning-tree"):
        assert rows[baseline]["predicted_seconds"] == pytest.approx(30 * seconds[baseline])
    assert (plan["algorithm"], limit["algorithm"]) == (answer["plan"]["algorithm"], "allreduce")
    assert plan["predicted_seconds"] == pytest.approx(30 * answer["plan"]["step_seconds"], rel=0.25)
    assert Path("best-race/race.pdf").exists()


def test_the_first_sentence_names_outer_steps_with_a_command_that_runs(run, monkeypatch):
    assert "outer steps" not in run(*DESIGN.split(), "--step-time", "100s").stdout
    monkeypatch.setenv("TTY_COMPATIBLE", "1")
    monkeypatch.setenv("COLUMNS", "200")
    sentence, command, mixer, *_ = run(*DESIGN.split(), "--step-time", "1ms", "-o", "best.json").stdout.splitlines()
    assert sentence.startswith("Outer steps")
    assert mixer.startswith('  mixer = GossipMixer(model, "best-race/plan.json", every=')
    assert run(*with_options(shlex.split(command)[1:], "--steps", 30)).status == 0
    race = run("train", "best-race/race.toml", "--steps", 1, "--lr", 0.1, "--seed", 0)
    assert race.stdout.startswith("No run reached its target"), race.stderr
    assert Schedule.load("best.json").content_hash == ranked(step_seconds="1ms").best.schedule.content_hash


def test_an_all_reduce_is_advised_in_a_fast_cluster():
    known = {"network": Network.uniform(6, "10Gbit/s"), "message_bytes": "100MB", "step_seconds": "150ms"}
    assert ranked(label_counts=900 * np.eye(6), **known).sentence().startswith("an all-reduce is predicted")


@pytest.mark.parametrize("limit", [{"max_degree": 2}, {"node_failures": 0.1}])
def test_no_plan_is_advised_that_ignores_a_limit(limit):
    assert ranked(step_seconds="1ms", **limit).plan is None


def test_a_step_time_needs_the_goal_and_the_network(run):
    assert "run `topokit plan`" in run(*DESIGN.split()[:-2]).stderr
    for words in (DESIGN.replace("--step-time 25ms", ""), "design -n 6 --for training --step-time 1s"):
        assert "to predict the time" in run(*words.split()).stderr
    with pytest.raises(InputError, match="expected one of mixer, warm, published"):
        ranked(waiting="never")
