"""Optimal weights on the command line: certificates, limits of time, Ctrl-C, and requests without an answer."""

import json
import os
import signal
from math import cos, pi

import networkx as nx
import pytest

import topokit_cli.printing.output
from topokit.schedule import Schedule
from topokit.weights.optimal.methods import METHODS

KARATE = ["--graph", "karate.csv"]
FDLA_OF_KARATE, FMMC_OF_KARATE = 0.924588622, 0.953552320  # re-solved from published problems


@pytest.fixture
def karate(tmp_path):
    lines = "".join(f"{u},{v}\n" for u, v in nx.karate_club_graph().edges)
    (tmp_path / "karate.csv").write_text(f"source,target\n{lines}")


@pytest.mark.parametrize(("weights", "optimum"), [("fdla", FDLA_OF_KARATE), ("fmmc", FMMC_OF_KARATE)])
def test_the_file_carries_a_certificate_that_analyze_checks(run, karate, weights, optimum):
    outcome = run("design", *KARATE, "--weights", weights, "-o", "s.json")
    assert outcome.status == 0
    assert "optimal weights  proved: no " in outcome.stdout
    shown = run("analyze", "s.json")
    assert shown.status == 0
    assert "optimal weights         proved: no " in shown.stdout
    values = json.loads(run("analyze", "s.json", "--json").stdout)
    assert values["slem"] == pytest.approx(optimum, abs=1e-6)
    assert values["optimality"]["lower"] == pytest.approx(optimum, abs=1e-6)
    assert values["optimality"]["width"] <= 1e-6
    assert values["optimality"]["objective"] == weights
    assert values["nonnegative"] == (weights == "fmmc")


def test_auto_takes_nonnegative_weights_only_where_they_cost_nothing(run, karate):
    run("design", *KARATE, "--weights", "auto", "-o", "karate.json")
    assert json.loads(run("analyze", "karate.json", "--json").stdout)["slem"] == pytest.approx(FDLA_OF_KARATE, abs=1e-6)
    # No weight of this grid gains from being negative.
    run("design", "--topology", "grid", "--nodes", "16", "--weights", "auto", "-o", "grid.json")
    assert json.loads(run("analyze", "grid.json", "--json").stdout)["nonnegative"]


def test_progress_shows_the_value_and_the_bound_on_standard_error(run, karate, monkeypatch):
    monkeypatch.setattr(topokit_cli.printing.output, "PROGRESS_INTERVAL_SECONDS", 0.0)
    outcome = run("design", *KARATE, "--weights", "fdla", "--json")
    lines = [line for line in outcome.stderr.splitlines() if line.startswith("interior-point ")]
    assert len(lines) > 5
    assert all(" SLEM 0." in line and "lower bound 0" in line for line in lines)
    json.loads(outcome.stdout)


def test_a_time_limit_keeps_the_best_so_far(run, karate):
    outcome = run("design", *KARATE, "--weights", "fdla", "--time-limit", "0.001", "-o", "s.json")
    assert outcome.status == 0
    schedule = Schedule.load("s.json")
    stored = schedule.provenance["optimality"]
    assert stored["stopped"] == "time"
    assert stored["lower"] < FDLA_OF_KARATE < stored["slem"] <= 0.949635 + 1e-6  # the best constant weight
    assert run("analyze", "s.json").status == 0


def test_ctrl_c_keeps_the_best_so_far_and_says_so(run, karate, monkeypatch):
    ticks = []

    def interrupt(self, progress):
        ticks.append(progress)
        if len(ticks) == 4:
            os.kill(os.getpid(), signal.SIGINT)

    monkeypatch.setattr(topokit_cli.printing.output.ProgressPrinter, "__call__", interrupt)
    outcome = run("design", *KARATE, "--weights", "fmmc", "-o", "s.json")
    assert outcome.status == 130
    stored = Schedule.load("s.json").provenance["optimality"]
    assert stored["stopped"] == "interrupt"
    assert stored["lower"] < FMMC_OF_KARATE < stored["slem"] <= ticks[-1].upper + 1e-12
    assert run("analyze", "s.json").status == 0


@pytest.mark.parametrize("method", METHODS[1:])
def test_every_solver_method_can_be_selected(run, method):
    if method == "sdp":
        pytest.importorskip("cvxpy")
    run("design", "--topology", "ring", "--nodes", "9", "--weights", "fdla", "--method", method, "-o", "s.json")
    stored = Schedule.load("s.json").provenance["optimality"]
    c, h = cos(2 * pi / 9), cos(pi / 9)
    assert stored["method"] == method
    assert stored["slem"] == pytest.approx((c + h) / (2 - c + h), abs=1e-6)


@pytest.mark.integration
def test_on_a_network_the_fewest_seconds_count(run, tmp_path):
    lines = "".join(f"{u},{v}\n" for u, v in nx.wheel_graph(9).edges)
    (tmp_path / "wheel.csv").write_text(f"source,target\n{lines}")
    network = ["--bandwidth", "1Gbit/s", "--model-size", "125MB"]
    outcome = run("design", "--graph", "wheel.csv", "--weights", "fmmc", *network, "-o", "s.json")
    assert outcome.status == 0
    stored = Schedule.load("s.json").provenance["optimality"]
    assert stored["seconds"] < 0.5 * stored["seconds_of_the_smallest_slem"]
    assert f"optimal weights  {stored['seconds']:.4g} s" in outcome.stdout
    assert run("analyze", "s.json").status == 0


@pytest.mark.parametrize("claim", ["yes", {"lower": 0.9, "slem": 0.9, "method": "fdla"}])
def test_a_claim_of_optimality_without_a_certificate_is_refused(run, tmp_path, claim):
    run("design", "--topology", "ring", "-n", 9, "--weights", "fdla", "-o", "s.json")
    content = json.loads((tmp_path / "s.json").read_text())
    content["provenance"]["optimality"] = claim
    content.pop("hash")
    (tmp_path / "s.json").write_text(json.dumps(content))
    outcome = run("analyze", "s.json")
    assert outcome.status == 1
    assert "ring-9: the file claims optimal weights without a certificate" in outcome.stderr


def test_compare_takes_the_options_of_optimal_weights(run, monkeypatch):
    monkeypatch.setattr(topokit_cli.printing.output, "PROGRESS_INTERVAL_SECONDS", 0.0)
    outcome = run("compare", "grid", "ring", "--nodes", 16, "--weights", "fmmc", "--width", "0.01")
    assert outcome.status == 0
    assert "lower bound" in outcome.stderr

    def interrupt(self, progress):
        os.kill(os.getpid(), signal.SIGINT)

    monkeypatch.setattr(topokit_cli.printing.output.ProgressPrinter, "__call__", interrupt)
    assert run("compare", "grid", "--nodes", 16, "--weights", "fmmc").status == 130
