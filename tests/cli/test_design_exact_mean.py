"""``topokit design --for exact-mean``, and the exact mean in the answers for other goals."""

import json
import shlex
from dataclasses import replace
from pathlib import Path

import networkx as nx
import numpy as np
import pytest

from topokit import Schedule, recommend
from topokit.network import Link, Network

DESIGN = ("design", "links.csv", "--max-degree", 1)


@pytest.fixture(autouse=True)
def path_of_four(run):
    Path("links.csv").write_text("oslo,bonn\nbonn,rome\nrome,lima\n", encoding="utf-8")


def test_json_has_the_bound_and_the_file_has_the_names(run):
    found = json.loads(run(*DESIGN, "--for", "exact-mean", "--json", "-o", "mean.json").stdout)
    assert found["lower_bound"] == {"rounds": 3, "reason": "the graph's diameter is 3", "reached": True}
    assert (found["best"], found["period"], found["settings"]) == ("tree-mean", 3, {"rounds_per_step": 3})
    assert found["claims"]["exact_averaging"]
    assert set(Schedule.load("mean.json").labels) == {"oslo", "bonn", "rome", "lima"}


@pytest.mark.integration
def test_plot_export_and_the_printed_command_take_the_schedule(run):
    report = run(*DESIGN, "--for", "exact-mean", "-o", "mean.json").stdout
    run("export", "mean.json", "-o", "rounds.npy")
    assert np.linalg.multi_dot(np.load("rounds.npy")[::-1]) == pytest.approx(0.25)
    assert run("plot", "mean.json", "-o", "rounds.svg").status == 0
    assert Path("rounds.svg").read_text(encoding="utf-8").count('id="axes_') >= 3  # a panel for each round
    (command,) = (line for line in report.splitlines() if "topokit train" in line)
    trained = run(*shlex.split(command)[1:], "--steps", 2)
    assert trained.status == 0
    assert "preserve the mean" not in trained.stderr


def test_the_answer_gives_the_bound_and_its_reason(screen):
    text = " ".join(screen("design", "star", "-n", 5, "--for", "exact-mean", "--max-degree", 1).stdout.split())
    assert "exact after 7 rounds, proved" in text
    assert "at least 4 rounds within these limits: only node 0 joins 4 parts" in text


def test_measured_losses_are_refused(run):
    Path("survey.csv").write_text("source,target,loss\na,b,0.1\nb,c,0\n", encoding="utf-8")
    outcome = run("design", "survey.csv", "--for", "exact-mean")
    assert outcome.status == 2
    assert "pass --for training" in " ".join(outcome.stderr.split())


@pytest.mark.integration
@pytest.mark.usefixtures("always_short_searches")
@pytest.mark.parametrize("goal", ["agreement", "training"])
def test_other_goals_show_the_reference(run, goal):
    found = json.loads(run(*DESIGN, "--for", goal, "--json").stdout)["exact_mean"]
    assert (found["rounds"], found["messages"], found["models_sent"]) == (3, 2, pytest.approx(1.5))
    assert "the exact mean takes 3 rounds and up to 2 messages" in run(*DESIGN, "--for", goal).stdout


@pytest.mark.integration
@pytest.mark.usefixtures("always_short_searches")
def test_there_is_no_reference_on_links_that_the_network_lacks():
    links = tuple(Link(a, b, 1e8, 0.0) for k in range(3) for a, b in ((k, k + 1), (k + 1, k)))
    network = replace(Network.uniform(4, 1e8), links=links)
    options = {"network": network, "message_bytes": "1MB", "trees": False}
    assert recommend(nx.cycle_graph(4), **options).exact_mean is None
    assert recommend(nx.path_graph(4), **options).exact_mean.rounds == 3


@pytest.mark.integration
@pytest.mark.usefixtures("short_searches")
def test_a_ranking_on_a_network_keeps_its_times(run):
    network = ("--bandwidth", "1Gbit/s", "--model-size", "25MB", "--step-time", "100ms")
    heading = run("design", "links.csv", "--for", "training", *network).stdout.splitlines()[2]
    assert "step [s]" in heading
    assert "time" in heading.split()


def test_loading_a_file_proves_only_what_it_claims(run, monkeypatch):
    run(*DESIGN, "--for", "exact-mean", "-o", "mean.json")
    content = json.loads(Path("mean.json").read_text(encoding="utf-8"))
    for name in ("exact_averaging", "period_contraction"):
        content["claims"].pop(name)
    monkeypatch.setattr("topokit.schedule.claims._try_averaging_proof", None)
    assert Schedule.loads(json.dumps(content)).claims.exact_averaging is None


def test_the_advice_for_one_way_links_leads_to_a_schedule(run):
    Path("sent.csv").write_text("sender,receiver\na,b\nb,c\nc,a\nc,d\nd,e\n", encoding="utf-8")
    assert "--undirected" in run("design", "sent.csv", "--for", "exact-mean").stderr
    outcome = run("design", "sent.csv", "--for", "exact-mean", "--undirected", "--json")
    assert json.loads(outcome.stdout)["claims"]["exact_averaging"]
    assert "no exact mean in symmetric rounds" in outcome.stderr
    assert run(*DESIGN, "--for", "exact-mean", "--undirected").status != 0  # here, it can only ask for symmetry
