"""``topokit design --learn`` and ``--place``: what is found, where it is kept, and requests without an answer."""

import json
import os
import signal

import networkx as nx
import numpy as np
import pytest

import topokit_cli.printing.output
from topokit.learned import OBJECTIVES
from topokit.network import Network, round_seconds
from topokit.schedule import Schedule

from support.oracles.small_graphs import figures

QUICK = ["--time-limit", "0.05"]
HOSTS = ["--model-size", "10MB", "--bandwidth", "1Gbit/s", "--nodes-per-host", "4"]
NETWORK = Network.uniform(8, "1Gbit/s", nodes_per_host=4)


def learn(run, *options):
    """Learn a schedule as the user would, and read the file."""
    outcome = run("design", "--learn", *options, "-o", "learned.json")
    assert outcome.status == 0, outcome.stderr
    return Schedule.load("learned.json"), outcome


def edges_of(schedule):
    """Pairs of nodes that exchange messages in the first round."""
    return {(int(u), int(v)) for u, v in np.argwhere(np.triu(schedule.round(0).to_dense(), 1))}


def slem_of(schedule):
    values = np.sort(np.abs(np.linalg.eigvalsh(schedule.round(0).to_dense())))
    return values[-2]


def test_the_best_graph_of_five_nodes_with_two_neighbours_each_is_the_ring(run):
    schedule, outcome = learn(run, "-n", 5, "--max-degree", 2)
    assert slem_of(schedule) == pytest.approx(5**-0.5)
    assert nx.is_isomorphic(nx.Graph(sorted(edges_of(schedule))), nx.cycle_graph(5))
    assert schedule.provenance["search"]["stopped"] == "bound"
    assert "learned gap 0.5528 with laplacian weights, by " in " ".join(outcome.stdout.split())
    shown = run("analyze", "learned.json").stdout
    assert "upper bound on the gap of such graphs is 0.5528 (not rechecked)" in shown
    assert run("compare", "learned.json", "ring", "-n", 5).status == 0


@pytest.mark.parametrize("objective", OBJECTIVES)
def test_every_objective_is_measured_on_the_graph_in_the_file(run, objective):
    schedule, _ = learn(run, "-n", 6, "--edges", 7, "--objective", objective, *QUICK)
    search = schedule.provenance["search"]
    value = abs(figures(nx.Graph(sorted(edges_of(schedule)))).get(objective, slem_of(schedule)))
    assert (search["objective"], search["value"]) == (objective, pytest.approx(value, abs=1e-5))


@pytest.mark.parametrize(
    ("weights", "objective"), [("uniform", "metropolis-hastings"), ("fdla", "fdla"), ("auto", "fmmc")]
)
def test_weights_choose_the_objective_that_suits_them(run, weights, objective):
    schedule, _ = learn(run, "-n", 6, "--max-degree", 3, "--weights", weights, *QUICK)
    assert (schedule.provenance["search"]["objective"], schedule.provenance["weights"]) == (objective, weights)
    assert run("analyze", "learned.json", "--require", "symmetric", "--require", "doubly-stochastic").status == 0


def test_input_graph_sets_the_allowed_edges_and_the_node_names(run, tmp_path):
    cluster = nx.barbell_graph(4, 1)
    lines = "".join(f"n{u},n{v}\n" for u, v in cluster.edges)
    (tmp_path / "cluster.csv").write_text(f"source,target\n{lines}")
    schedule, outcome = learn(run, "--graph", "cluster.csv", "--edges", 10, *QUICK)
    labels = schedule.provenance["labels"]
    assert sorted(labels) == sorted(f"n{node}" for node in cluster)
    assert "nodes were numbered: 0 = n" in outcome.stderr
    edges = edges_of(schedule)
    assert len(edges) <= 10
    assert all(cluster.has_edge(int(labels[u][1:]), int(labels[v][1:])) for u, v in edges)


def test_host_edges_limits_the_edges_between_hosts(run):
    schedule, _ = learn(run, "-n", 8, "--max-degree", 3, "--nodes-per-host", 4, "--host-edges", 2, *QUICK)
    assert sum((u < 4) != (v < 4) for u, v in edges_of(schedule)) in (1, 2)


def test_six_nodes_average_exactly_in_three_rounds_of_pairs(run):
    schedule, outcome = learn(run, "-n", 6, "--period", "auto")
    assert schedule.period == 3
    assert schedule.claims.exact_averaging
    assert "learned 3 rounds, exact (at least 3 are needed with 1 peer per round)" in " ".join(outcome.stdout.split())
    assert run("analyze", "learned.json", "--require", "exact").status == 0


def test_a_sequence_keeps_to_the_peers_and_the_allowed_pairs(run, tmp_path):
    (tmp_path / "ring.csv").write_text("source,target\n0,1\n1,2\n2,3\n3,4\n4,5\n5,0\n")
    schedule, _ = learn(run, "--graph", "ring.csv", "--period", 4, "--max-degree", 1, "--weights", "fmmc", *QUICK)
    assert schedule.period == 4
    for t in range(4):
        W = schedule.round(t).to_dense()
        assert ((W > 0).sum(axis=1) <= 2).all()
        assert all(abs(u - v) in (1, 5) for u, v in np.argwhere(np.triu(W, 1)))


@pytest.mark.slow
@pytest.mark.timed
def test_on_a_network_the_fewest_seconds_decide(run):
    schedule, outcome = learn(run, "-n", 8, *HOSTS, "--time-limit", 2)
    assert "static graph" in outcome.stderr
    assert "a sequence of rounds 0.16 s" in outcome.stderr
    assert schedule.claims.exact_averaging  # inside the hosts, between them, at most two vectors through a card
    assert schedule.provenance["search"]["seconds"] <= 0.161
    one, _ = learn(run, "-n", 8, *HOSTS, "--time-limit", 1, "--edges", 12)
    assert (one.period, one.provenance["search"]["objective"]) == (1, "seconds")
    assert len(edges_of(one)) <= 12
    pairs, _ = learn(run, "-n", 8, *HOSTS, "--time-limit", 1, "--max-degree", 1)
    assert all(((pairs.round(t).to_dense() > 0).sum(axis=1) <= 2).all() for t in range(pairs.period))


def test_links_file_restricts_the_allowed_pairs(run, tmp_path):
    hosts = "".join(f"host{k},{k},400Mbit/s,400Mbit/s,inf,inf\n" for k in range(6))
    pairs = [(a, b) for a in range(6) for b in range(6) if a != b and {a, b} != {0, 5}]
    links = "".join(f"host{a},host{b},400Mbit/s,0s\n" for a, b in pairs)
    text = f"host,nodes,send,receive,both,inside\n{hosts}\nfrom,to,bandwidth,latency\n{links}"
    (tmp_path / "links.csv").write_text(text)
    network = ["--links", "links.csv", "--model-size", "10MB"]
    schedule, _ = learn(run, "-n", 6, *network, "--objective", "laplacian", *QUICK)
    assert edges_of(schedule) <= {(a, b) for a, b in pairs if a < b}
    schedule, _ = learn(run, "-n", 6, *network, *QUICK)
    rounds = [schedule.round(t).to_dense() for t in range(schedule.period)]
    assert all(W[0, 5] == W[5, 0] == 0 for W in rounds)


@pytest.mark.slow
def test_placement_speeds_up_a_ring_across_hosts(run, tmp_path):
    order = [0, 4, 1, 5, 2, 6, 3, 7]
    ring = nx.Graph()
    ring.add_nodes_from(f"n{node}" for node in range(8))
    ring.add_edges_from((f"n{a}", f"n{b}") for a, b in zip(order, [*order[1:], order[0]], strict=True))
    nx.write_graphml(ring, tmp_path / "shuffled.graphml")
    run("design", "--graph", "shuffled.graphml", "-o", "before.json")
    outcome = run("design", "--graph", "shuffled.graphml", *HOSTS, "--place", "-o", "placed.json")
    assert outcome.status == 0
    assert "placed: 0.16 s per round (before: 0.64 s;" in outcome.stderr
    before, placed = Schedule.load("before.json"), Schedule.load("placed.json")
    assert round_seconds(placed.round(0), NETWORK, "10MB").seconds == pytest.approx(0.16)
    assert [place.host for place in placed.placement] == ["host0"] * 4 + ["host1"] * 4
    assert [place.rank for place in placed.placement] == list(range(8))
    # The same edges between the same names.
    assert _named_edges(placed) == _named_edges(before)
    names = placed.provenance["labels"]
    assert f"nodes were numbered: 0 = {names[0]}, 1 = {names[1]}" in outcome.stderr


def _named_edges(schedule):
    names = schedule.provenance["labels"]
    return {frozenset((names[u], names[v])) for u, v in edges_of(schedule)}


def test_json_progress_and_pipes(run, monkeypatch):
    monkeypatch.setattr(topokit_cli.printing.output, "PROGRESS_INTERVAL_SECONDS", 0.0)
    outcome = run("design", "--learn", "-n", 5, "--max-degree", 2, "--json")
    search = json.loads(outcome.stdout)["provenance"]["search"]
    assert (search["objective"], search["stopped"]) == ("laplacian", "bound")
    lines = [line for line in outcome.stderr.splitlines() if line.startswith("search ")]
    assert lines
    assert all(": gap 0." in line and "with laplacian weights has a gap above 0.552787" in line for line in lines)
    piped = run("design", "--learn", "-n", 5, "--max-degree", 2, "-o", "-")
    assert "learned gap 0.5528 with laplacian weights, by " in " ".join(piped.stderr.split())
    assert json.loads(run("analyze", "-", "--json", stdin=piped.stdout).stdout)["slem"] == pytest.approx(5**-0.5)


@pytest.mark.integration
def test_links_of_hubs_are_chosen_for_the_weights_that_are_saved(run):
    nx.write_edgelist(nx.dual_barabasi_albert_graph(20, 1, 2, 0.5, seed=3), "hubs.txt", data=False)
    limits = ("--graph", "hubs.txt", "--edges", 23)
    saved, _ = learn(run, *limits)
    for_laplacian, _ = learn(run, *limits, "--objective", "laplacian")
    assert saved.origin.weights == for_laplacian.origin.weights == saved.provenance["search"]["objective"] == "fmmc"
    assert saved.provenance["search"]["gap"] == pytest.approx(1 - saved.claims.period_contraction, rel=1e-3)
    assert saved.claims.period_contraction < for_laplacian.claims.period_contraction - 1e-4


# Every better graph is told of at once, not only after a second.
TALKATIVE = """
import sys

import topokit_cli.printing.output
from topokit_cli.main import main
topokit_cli.printing.output.PROGRESS_INTERVAL_SECONDS = 0.0
sys.exit(main())
"""


@pytest.mark.integration
@pytest.mark.parametrize("workers", ["1", pytest.param("2", marks=pytest.mark.slow)])
def test_ctrl_c_keeps_the_best_so_far(start, tmp_path, workers):
    words = ["design", "--learn", "-n", "100", "--edges", "150", "--workers", workers, "-o", "s.json"]
    process = start(*words, code=TALKATIVE, start_new_session=True)
    assert process.stderr.readline().startswith("search ")
    os.killpg(process.pid, signal.SIGINT)  # as a terminal does: to all processes of the group
    stdout, stderr = process.communicate(timeout=60)
    assert process.returncode == 130, stderr
    assert "; interrupted" in stdout
    assert stderr.endswith("wrote s.json\ninterrupted; the result is the best so far\n")
    schedule = Schedule.load(tmp_path / "s.json")
    assert schedule.provenance["search"]["stopped"] == "interrupt"
    assert len(edges_of(schedule)) <= 150


@pytest.mark.integration
@pytest.mark.parametrize(("workers", "kill"), [("1", os.kill), pytest.param("2", os.killpg, marks=pytest.mark.slow)])
def test_sigterm_keeps_the_best_so_far(start, tmp_path, workers, kill):
    words = ["design", "--learn", "-n", "100", "--edges", "150", "--workers", workers, "--time-limit", "600"]
    process = start(*words, "-o", "s.json", code=TALKATIVE, start_new_session=True)
    assert process.stderr.readline().startswith("search ")
    kill(process.pid, signal.SIGTERM)
    kill(process.pid, signal.SIGTERM)  # as `timeout` does
    _, stderr = process.communicate(timeout=60)
    assert process.returncode == 143, stderr
    assert stderr.endswith("wrote s.json\nterminated; the result is the best so far\n")
    assert Schedule.load(tmp_path / "s.json").provenance["search"]["stopped"] == "interrupt"


@pytest.mark.integration
def test_the_workers_end_with_a_killed_command(start):
    words = ["design", "--learn", "-n", "100", "--edges", "150", "--workers", "2", "--time-limit", "120"]
    process = start(*words, code=TALKATIVE)
    assert process.stderr.readline().startswith("search ")
    process.kill()
    process.communicate(timeout=60)  # the workers hold the pipes open for as long as they run
    assert process.returncode == -signal.SIGKILL


def test_sigterm_before_there_is_a_graph_writes_nothing(run, tmp_path, monkeypatch):
    before = signal.getsignal(signal.SIGTERM)
    monkeypatch.setattr("topokit.learned.graphs.random_connected_graph", lambda *_: signal.raise_signal(signal.SIGTERM))
    outcome = run("design", "--learn", "-n", 8, "--edges", 9, "-o", "s.json")
    assert (outcome.status, outcome.stderr) == (143, "error: terminated before there was a result\n")
    assert not (tmp_path / "s.json").exists()
    assert signal.getsignal(signal.SIGTERM) is before


def test_ctrl_c_before_there_is_a_graph_writes_nothing(run, tmp_path, monkeypatch):
    def interrupt(*arguments, **options):
        raise KeyboardInterrupt

    monkeypatch.setattr("topokit.learned.graphs.random_connected_graph", interrupt)
    outcome = run("design", "--learn", "-n", 8, "--edges", 9, "-o", "s.json")
    assert (outcome.status, outcome.stderr) == (130, "error: interrupted\n")
    assert not (tmp_path / "s.json").exists()


def test_ctrl_c_while_a_graph_is_searched_keeps_the_sequence(run, monkeypatch):
    def interrupt(*arguments, **options):
        raise KeyboardInterrupt

    monkeypatch.setattr("topokit.request.searches.learn_on_network", interrupt)
    outcome = run("design", "--learn", "-n", 8, *HOSTS, "--time-limit", 1, "-o", "s.json")
    assert outcome.status == 130
    assert Schedule.load("s.json").provenance["search"]["stopped"] == "interrupt"
