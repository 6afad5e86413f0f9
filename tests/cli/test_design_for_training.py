"""``topokit design --for training``, and the steady distance in the other commands."""

import json
from pathlib import Path

import pytest

from topokit import Schedule, design
from topokit.skew import steady_distance

DESIGN = ("design", "-n", 12, "--max-degree", 2, "--for", "training")


def test_the_answer_the_json_and_the_file_agree(run, screen):
    found = json.loads(run(*DESIGN, "--json", "-o", "best.json").stdout)
    distance = steady_distance(Schedule.load("best.json"))
    assert found["by_peers"][-1]["steady_distance"] == found["ranking"][0]["steady_distance"] == distance
    shown = screen(*DESIGN).stdout
    assert shown.startswith(f"Best for training on 12 nodes: {found['best']}")
    assert f"{distance:.4g}" in shown.split()
    assert max(map(len, shown.splitlines())) <= 80


def test_the_default_ranking_only_points_to_it(run, screen):
    assert "--for training" in screen("design", "-n", 12).stdout
    assert "steady_distance" not in run("design", "-n", 12, "--json").stdout


def test_analyze_and_compare_show_it(screen):
    distance = steady_distance(design("ring", 12))
    assert f"{distance:.3g}" in screen("analyze", "ring", "-n", 12).stdout.split()
    assert f"{distance:.4g}" in screen("compare", "ring", "torus", "-n", 12).stdout.split()


@pytest.mark.integration
@pytest.mark.parametrize("command", [DESIGN, ("compare", "ring", "complete", "-n", 6, "--columns", "steady")])
def test_both_commands_plot_it(run, command):
    assert run(*command, "--plot", "plot.svg").status == 0
    assert "messages per node and round" in Path("plot.svg").read_text()


@pytest.mark.parametrize(
    ("line", "advice"),
    [
        ("--for training --bandwidth 1Gbit/s --model-size 1MB", "topokit plan"),
        ("--for training ring", "omit --topology"),
        ("--for training --fewest rounds", "--fewest"),
        ("--plot a.png", "--for training"),
    ],
)
def test_refusals(run, line, advice):
    outcome = run("design", "-n", 8, *line.split())
    assert outcome.status == 2
    assert advice in outcome.stderr
