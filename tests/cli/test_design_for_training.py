"""``topokit design --for training``, and the steady distance in the other commands."""

import json
import shlex
from pathlib import Path

import numpy as np
import pytest

from topokit import Schedule, as_schedule, design
from topokit.skew import steady_distance

DESIGN = ("design", "-n", 12, "--max-degree", 2, "--for", "training")


@pytest.mark.integration
def test_the_answer_the_json_and_the_file_agree(run, screen):
    found = json.loads(run(*DESIGN, "--json", "-o", "best.json").stdout)
    distance = steady_distance(Schedule.load("best.json"))
    assert found["by_peers"][-1]["steady_distance"] == found["ranking"][0]["steady_distance"] == distance
    assert all((row["steady_distance"] is not None) == row["ranked"] for row in found["ranking"])
    shown = screen(*DESIGN).stdout
    assert shown.startswith(f"Best for training on 12 nodes: {found['best']}")
    assert f"{distance:.4g}" in shown.split()
    assert max(map(len, shown.splitlines())) <= 80


@pytest.mark.integration
def test_the_time_limit_reaches_the_searches_for_label_counts(run, monkeypatch):
    limits = []
    monkeypatch.setattr("topokit.request.judge.deadline_of", lambda seconds: limits.append(seconds) or 0)
    Path("counts.csv").write_text("cats,dogs\n" + "9,1\n" * 6 + "1,9\n" * 6)
    assert run(*DESIGN, "--label-counts", "counts.csv", "--time-limit", 90).status == 0
    assert limits == [90]


@pytest.mark.integration
def test_more_peers_are_suggested_only_below_the_bytes_of_an_all_reduce(screen):
    short = screen(*DESIGN, "--max-degree", 1).stdout
    assert ["all-reduce", "reference", "1.833", "0"] in map(str.split, short.splitlines())  # 2 * 11 / 12
    dear, cheap = (screen(*DESIGN, "--max-degree", peers, "--all").stdout for peers in (2, 1))
    assert ("sends 1.09 times" in dear, "raise --max-degree" in dear) == (True, False)
    assert ("times the bytes" in cheap, "raise --max-degree" in cheap) == (False, True)


@pytest.mark.integration
def test_the_full_answer_says_that_an_all_reduce_sends_less_and_names_a_schedule_that_sends_less_still(run, screen):
    found = json.loads(run(*DESIGN, "--json").stdout)
    cheap = [each for each in found["ranking"] if each["ranked"] and each["messages_per_round"] < 2 * 11 / 12]
    assert found["best_with_fewer_bytes"]["steady_distance"] == min(each["steady_distance"] for each in cheap)
    full = " ".join(screen(*DESIGN, "--all").stdout.split())
    assert "1.09 times the bytes of an all-reduce" in full
    assert f"less than an all-reduce is {found['best_with_fewer_bytes']['name']}" in full


@pytest.mark.integration
@pytest.mark.usefixtures("short_searches")
@pytest.mark.parametrize("counts", [None, [[9, 1, 0], [1, 9, 3], [5, 5, 5], [0, 2, 20]]])
def test_the_all_reduce_in_every_second_step_has_its_distance_and_its_bytes(run, counts):
    options = []
    if counts is not None:
        Path("my counts.csv").write_text("a,b,c\n" + "".join(f"{a},{b},{c}\n" for a, b, c in counts))
        options = ["--label-counts", "my counts.csv", "--link-failures", 0.1]
    found = json.loads(run("design", "-n", 4, "--max-degree", 1, "--for", "training", *options, "--json").stdout)
    periodic = found["periodic_all_reduce"]
    rounds = as_schedule([np.eye(4), np.full((4, 4), 1 / 4)])
    assert periodic["steady_distance"] == pytest.approx(steady_distance(rounds, counts))
    trained = json.loads(run(*shlex.split(periodic["command"])[1:], "--steps", 4, "--json").stdout)
    assert trained["bytes_sent_per_node"] / trained["model_bytes"] / 4 == pytest.approx(periodic["models_sent"])


@pytest.mark.integration
@pytest.mark.usefixtures("short_searches")
def test_sparse_links_get_no_all_reduce_in_every_second_step(run):
    assert "local-sgd" not in run("design", "path", "-n", 4, "--for", "training").stdout


@pytest.mark.integration
def test_the_ranking_for_agreement_shows_exactness_up_to_rounding(screen):
    rows = map(str.split, screen("design", "ring", "-n", 8, "--for", "agreement").stdout.splitlines())
    assert next(row[-1] for row in rows if row[:1] == ["chebyshev"]) == "numerical"


def test_too_many_nodes_are_refused_with_the_limit_for_training(run):
    assert "5,000 nodes" in run("design", "-n", 10**6, "--for", "training").stderr


@pytest.mark.integration
def test_default_ranking_only_suggests_the_training_goal(run, screen):
    assert "--for training" in screen("design", "-n", 12).stdout
    assert "steady_distance" not in run("design", "-n", 12, "--json").stdout


def test_analyze_and_compare_show_the_steady_distance(screen):
    distance = steady_distance(design("ring", 12))
    assert f"{distance:.3g}" in screen("analyze", "ring", "-n", 12).stdout.split()
    assert f"{distance:.4g}" in screen("compare", "ring", "torus", "-n", 12).stdout.split()


@pytest.mark.integration
@pytest.mark.parametrize("command", [DESIGN, ("compare", "ring", "complete", "-n", 6, "--columns", "steady")])
def test_design_and_compare_plot_the_steady_distance(run, command):
    assert run(*command, "--plot", "plot.svg").status == 0
    assert "messages per node and round" in Path("plot.svg").read_text()


@pytest.mark.parametrize(
    ("line", "advice"),
    [
        ("--for training --bandwidth 1Gbit/s --model-size 1MB", "--step-time"),
        ("--for training --learn", "--learn"),
        ("--for training --fewest rounds", "--fewest"),
        ("--for training --time-limit 5", "--label-counts"),
        ("--plot a.png", "--for training"),
    ],
)
def test_refusals(run, line, advice):
    outcome = run("design", "-n", 8, *line.split())
    assert outcome.status == 2
    assert advice in outcome.stderr


def test_the_steady_distance_does_not_move_the_column_of_eigenvalues(run):
    header = run("compare", "ring", "-n", 6, "--eigenvalues", "--csv").stdout.splitlines()[0]
    assert header.endswith(",symmetric,eigenvalues,steady_distance")
