"""A pipe gets the legends, the references and the commands that a terminal shows."""

from contextlib import redirect_stderr, redirect_stdout
from pathlib import Path

import pytest

from topokit_cli.main import main


@pytest.fixture
def lossy_path(run):
    Path("path.csv").write_text("source,target,loss\na,b,0.1\nb,c,0.3\n")


def test_compare_explains_its_table(run, screen, lossy_path):
    for outcome in (run("compare", "path.csv", "ring"), screen("compare", "path.csv", "ring")):
        assert "Rounds and messages: what" in outcome.stdout
        assert 'Failures "as in path": each link fails at its own loss rate' in outcome.stdout
        assert "Plot it:" in outcome.stderr
    assert "Plot it:" not in run("compare", "path.csv", "ring", "--csv").stderr


def test_active_nodes_labels_the_command_that_saves(run):
    outcome = run("active-nodes", "ring", "-n", 6, "-T", 10)
    assert "Save it: topokit design" in outcome.stderr
    assert "topokit design" not in outcome.stdout


def test_a_ranking_for_training_has_its_references_and_explains_its_scores(run, lossy_path):
    shown = run("design", "path.csv", "--link-failures", 0, "--for", "training", "--max-degree", 1).stdout
    assert [line.split("  ")[0] for line in shown.splitlines() if "  reference" in line] == ["exact mean", "all-reduce"]
    assert "  as trained" in shown
    assert "\nAs trained: " in shown


@pytest.mark.parametrize("topology", [["teleportation", "--active", "4"], ["tree-packing"], ["ring"]])
def test_a_schedule_is_described_once_if_both_streams_are_joined(run, topology):
    description = run("design", *topology, "-n", 6).stdout.splitlines()[0]
    with open("log", "w") as log, redirect_stdout(log), redirect_stderr(log):
        assert main(["design", *topology, "-n", "6"]) == 0
    assert Path("log").read_text().count(description) == 1
