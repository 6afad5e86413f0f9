"""Every command that a message advises runs as printed."""

import re
import shlex

import pytest
from typer.main import get_command

from topokit_cli.main import app
from topokit_cli.options.sources import topology_registry

from .conftest import ROOT
from support.commands.quick_commands import leave_unpainted, once
from support.commands.words import with_options

ADVICE = re.compile(r"(?:^ *|: )topokit (.*)", re.MULTILINE)


def follow(command, words):
    """Run a command, the commands that it advises, and theirs in turn. Return how many were advised."""
    outcome = command(*words)
    assert outcome.status == 0, (words, outcome.stderr)
    advised = ADVICE.findall((outcome.stdout + outcome.stderr).replace("\\\n", ""))
    # Training is cut short, and nothing else is changed.
    lines = [with_options(line, "--steps", 2) if line[0] == "train" else line for line in map(shlex.split, advised)]
    return sum(1 + follow(command, line) for line in lines)


@pytest.mark.integration
@pytest.mark.parametrize(
    "line",
    [
        "design -n 4",
        "design ring -n 32 -o 'my ring.json'",
        "design ring -n 100",
        "design learned:degree=3 -n 6",
        "design exponential -n 6 --weights push-sum",
        "design teleportation -n 6 --active auto -T 4",
        pytest.param("design -n 4 --model-size 1GB --bandwidth 1Gbit/s", marks=pytest.mark.slow),
        "analyze ring -n 8",
        "compare ring random-matching one-peer-exponential -n 8 --weights metropolis,laplacian",
        "list topologies",
        "train ring -n 4 --steps 2 --out run",
        pytest.param("active-nodes -n 100 -T 4", marks=pytest.mark.slow),
        pytest.param("plan -n 4 --step-time 1s", marks=pytest.mark.slow),
    ],
)
def test_the_advice_on_a_terminal_runs(screen, rough_bounds, monkeypatch, line):
    leave_unpainted(monkeypatch)
    assert follow(screen, shlex.split(line)) > 0


@pytest.mark.integration
@pytest.mark.parametrize(
    ("line", "is_advised"),
    [
        ("path -n 5", True),
        ("'my links.csv' --header=-,source,target", True),
        ("complete -n 5", False),
        ("directed-ring -n 5", False),
        ("one-peer-exponential -n 5", True),
        ("one-peer-exponential -n 4", False),
        ("path -n 5 --link-failures 0.1", False),
        ("lossy.csv", False),
    ],
)
def test_analyze_points_to_the_exact_mean_only_where_it_can_be_designed(screen, tmp_path, line, is_advised):
    (tmp_path / "my links.csv").write_text("x,a,b\ny,b,c\nz,c,d\n")
    (tmp_path / "lossy.csv").write_text("source,target,loss\na,b,0.1\nb,c,0.2\n")
    outcome = screen("analyze", *shlex.split(line))
    assert outcome.status == 0, outcome.stderr
    commands = ADVICE.findall(outcome.stderr.replace("\\\n", ""))
    advised = [command for command in commands if "exact-mean" in command]
    assert len(advised) == is_advised
    for command in advised:
        designed = screen(*shlex.split(command))
        assert designed.status == 0, designed.stderr
        assert "averages exactly" in screen("analyze", "exact-mean.json").stdout


@pytest.mark.integration
@pytest.mark.parametrize("line", ["design -n 12", "list"])
def test_the_advice_in_a_log_runs(run, line):
    assert follow(run, line.split()) > 0


@pytest.mark.slow
@pytest.mark.parametrize("name", [name for name, entry in topology_registry().items() if entry.kind != "static"])
def test_the_advice_for_each_kind_of_rounds_runs(screen, monkeypatch, name):
    leave_unpainted(monkeypatch)
    source = {"teleportation": "teleportation:active=4"}.get(name, name)
    assert follow(screen, ["design", source, "-n", 16, "-o", "s.json"]) > 0


def test_the_commands_and_options_that_messages_mention_exist():
    commands = once(get_command)(app).commands
    files = [file for folder in ("topokit", "trainer", "cli") for file in (ROOT / folder).rglob("*.py")]
    mentions = [found for file in files for found in re.findall(r"`topokit ([a-z-]+)([^`]*)`", file.read_text("utf-8"))]
    assert mentions
    for name, rest in mentions:
        flags = {"--help", *(flag for parameter in commands[name].params for flag in parameter.opts)}
        assert set(re.findall(r"--[a-z-]+", rest)) <= flags, f"topokit {name}{rest}"
