"""On a terminal, a ranking of `design` has one answer, a table and commands. Its advice runs as printed."""

import json
import re
import shlex
import shutil

import pytest

from .conftest import ROOT

pytestmark = [pytest.mark.integration, pytest.mark.usefixtures("always_short_searches")]

MAX_LINES = 20  # without empty lines, at 100 columns
SENSORS = "sensors.gml --label-counts sensor-labels.csv --link-failures sensor-losses.csv"
REGIONS = "--links region-links.csv --model-size 100MB"


@pytest.fixture
def terminal(run, monkeypatch):
    """Run a command as on a terminal of 100 columns, and return all that it prints."""
    monkeypatch.setenv("TTY_COMPATIBLE", "1")
    for pattern in ("sensor*.csv", "sensors.gml", "region*.csv"):
        for file in (ROOT / "docs/examples").glob(pattern):
            shutil.copy(file, ".")

    def run_on_terminal(line):
        outcome = run(*shlex.split(line))
        assert outcome.status == 0, outcome.stderr
        return outcome.stdout + outcome.stderr

    return run_on_terminal


@pytest.mark.parametrize("output", ["", "-o best.json"])
@pytest.mark.parametrize(
    "options",
    [
        "-n 20 --for training --max-degree 1",
        "-n 16 --for training",
        "-n 12 --for training --max-degree 2 --rounds-per-step 4 --link-failures 0.1",
        "grid -n 9 --for training",
        "star -n 12 --weights sdp --for training",
        pytest.param(f"{SENSORS} --for training --max-degree 1", marks=pytest.mark.slow),
        pytest.param(
            "sensors.gml --label-counts sensor-labels.csv --for training --max-degree 3 --rounds-per-step 4",
            marks=pytest.mark.slow,
        ),
        pytest.param(
            f"{REGIONS} --label-counts region-labels.csv --for training --step-time 10s", marks=pytest.mark.slow
        ),
        pytest.param(
            f"{REGIONS} --label-counts region-labels.csv --for training --step-time 10ms", marks=pytest.mark.slow
        ),
        pytest.param(REGIONS, marks=pytest.mark.slow),
        "-n 12 --link-failures 0.1 --node-failures 0.05",
        "star -n 9 --for agreement",
        "torus -n 16 --for exact-mean --max-degree 1",
    ],
)
def test_a_ranking_fits_into_twenty_lines(terminal, options, output):
    shown = terminal(f"design {options} {output}")
    lines = [line for line in shown.splitlines() if line.strip()]
    assert len(lines) <= MAX_LINES, shown
    assert max(map(len, lines)) <= 100


def test_the_all_reduce_in_every_second_step_has_a_row_and_a_condition_but_is_not_the_answer(terminal):
    line = "design -n 20 --for training --max-degree 1"
    headline, table, rest = terminal(line).split("\n\n", 2)
    assert headline == "Best for training on 20 nodes: random-matching peers=1."
    assert "all-reduce, every 2 steps" in table
    assert "every 2 steps suits SGD, if" in rest
    assert "local-sgd" not in rest
    full = " ".join(terminal(f"{line} --all").split())
    assert "--algorithm local-sgd --local-steps 2" in full
    assert "better with Adam" in full


@pytest.mark.parametrize(
    "options",
    [
        "star -n 5 --for exact-mean",
        "directed-ring -n 4 --for exact-mean",
        "-n 8 --for training --max-degree 1 --rounds-per-step 3",
    ],
)
def test_exact_rounds_advise_the_correction_for_adam_and_keep_their_settings(run, options):
    words = ["design", *options.split(), "-o", "exact.json"]
    assert "correct_drift" not in json.loads(run(*words, "--json").stdout)["settings"]
    report = run(*words).stdout
    assert "With Adam and different labels, add --correct-drift" in report
    train = shlex.split(re.search(r"topokit (train exact.json.*)", report)[1])
    assert run(*train, "--optimizer", "adamw", "--correct-drift", "--steps", 2).status == 0
