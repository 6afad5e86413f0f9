"""Failing links in the commands, and the ranking on measured links."""

import json
from itertools import combinations

import numpy as np
import pytest

import topokit
from topokit.kinds.failing import LinkLosses
from topokit.network import Network

pytestmark = pytest.mark.integration


def test_compare_answers_first_and_has_a_column_per_probability(screen):
    lines = screen(
        "compare", "euclid", "one-peer-exponential", "-n", 25, "--link-failures", "0,0.3"
    ).stdout.splitlines()
    assert lines[0] == "If 30% of the links fail, one-peer-exponential-25 needs the fewest rounds: 32."
    assert ["euclid-25", "1", "7", "40"] in map(str.split, lines)
    assert ["one-peer-exponential-25", "0", "0.11"] in map(str.split, lines)
    assert max(map(len, lines)) <= 80


def test_failures_do_not_look_faster_than_reliable_links():
    options = {"network": Network.uniform(24, "1Gbit/s"), "message_bytes": "1MB"}
    columns = ["rounds", "messages", "seconds"]
    reliable = topokit.compare("ring", 24, columns=columns, **options).table()[1][0][1:]
    table = topokit.compare("ring", 24, link_failures=[0, 0.1], columns=columns, **options)
    without_failures, failing = (row[2:] for row in table.table()[1])
    assert without_failures == pytest.approx(reliable)
    assert reliable[:2] == [301, 602]
    assert failing == pytest.approx([335, 670, reliable[2] * 335 / 301])
    row = table.rows[1]
    assert [row["rounds_to_agree"], row["messages_to_shrink"], row["seconds_to_shrink"]] == failing
    assert topokit.compare("ring", 24, link_failures=0.1, goal="agreement").answer.count("335 rounds") == 1


def test_rounds_from_random_values_are_shown_as_a_lower_bound(screen):
    outcome = screen("compare", "random-matching", "path", "-n", 4, "--link-failures", 0.1)
    text = " ".join(outcome.stdout.split())
    assert "needs the fewest rounds: at least" in text
    assert "From the worst start, another schedule may be faster." in text
    assert "random initial values" in " ".join(outcome.stderr.split()) + text


def test_the_plot_has_the_probability_on_its_axis():
    table = topokit.compare("complete", 2, link_failures=[0, 0.1], columns=["expected_rounds"])
    assert topokit.plot_sweep(table).axes[0].lines[0].get_xydata().tolist() == [[0, 1], [0.1, 6]]


def test_a_saved_schedule_has_the_same_report(run):
    words = ("ring", "-n", 4, "--node-failures", 0.2)
    run("design", *words, "-o", "ring.json")
    saved = json.loads(run("analyze", "ring.json", "--json").stdout)
    assert saved["failures"]["node_failures"] == 0.2
    assert saved == json.loads(run("analyze", *words, "--json").stdout)


def test_failures_change_the_winner_of_a_ranking(run):
    found = json.loads(run("design", "-n", 25, "--max-degree", 1, "--link-failures", 0.3, "--json").stdout)
    rounds = {row["name"]: row["rounds"] for row in found["ranking"]}
    assert (found["best"], found["kind"]) == ("epidemic", "sampled")
    assert (rounds["one-peer-exponential"], rounds["euclid"], rounds["base-2"]) == (32, 40, 68)


def test_a_ranking_counts_the_rounds_that_the_report_counts():
    ranking = topokit.recommend(9, max_degree=1, link_failures=0.3)
    measured = [each for each in ranking.candidates if each.ranked and each.period is not None]
    assert any(each.rounds > each.failures.rounds for each in measured)  # the worst start needs more than random ones
    for each in measured:
        assert each.rounds == topokit.analyze(each.schedule, link_failures=0.3).rounds_to_agree


@pytest.mark.parametrize("sites", ["aaaabbbb", "abbabaab"])
def test_a_placed_ranking_does_not_depend_on_the_order_of_the_hosts(run, tmp_path, sites):
    rows = [f"h{i},h{j},{1000 if sites[i] == sites[j] else 50}Mbit/s,5ms" for i, j in combinations(range(8), 2)]
    (tmp_path / "links.csv").write_text("\n".join(["from,to,bandwidth,latency", *rows]))
    words = ("design", "--links", "links.csv", "--model-size", "100MB", "--max-degree", 1)
    assert "--place" in run(*words).stderr
    best = json.loads(run(*words, "--place", "--json").stdout)["ranking"][0]
    assert best["seconds"] == pytest.approx(16 + 2 * 0.8 + 3 * 0.005)  # one round between the sites, two inside


@pytest.mark.parametrize("algorithm", ["allreduce", "local-sgd", "diloco", "choco-sgd", "exact-diffusion"])
def test_algorithms_that_need_every_message_are_refused(run, algorithm):
    outcome = run("train", "ring", "-n", 4, "--link-failures", 0.1, "--algorithm", algorithm, "--steps", 2)
    assert outcome.status == 1
    assert "10% of the links fail" in outcome.stderr


@pytest.mark.parametrize("name", ["ring", pytest.param("one-peer-exponential", marks=pytest.mark.slow)])
def test_four_processes_equal_the_simulated_nodes(run, tmp_path, name):
    from topokit_trainer.runner.folder.stored_run import read_metrics

    def curves(folder, *more):
        outcome = run("train", name, "-n", 4, "--steps", 12, "--eval-every", 3, "--device=cpu", "--out", folder, *more)
        assert outcome.status == 0, outcome.stderr
        return [row[key] for row in read_metrics(tmp_path / folder) for key in ("loss", "consensus_distance")]

    failures = ("--link-failures", 0.3, "--node-failures", 0.1)
    simulated = pytest.approx(curves("simulated", *failures), rel=1e-4, abs=1e-7)
    assert curves("processes", *failures, "--processes", 4) == simulated
    assert curves("reliable") != simulated


def test_answer_names_the_node_count_that_it_compares(screen):
    said = screen("compare", "ring", "complete", "-n", "4,6", "--link-failures", 0.1).stdout
    assert said.startswith("With 6 nodes, if 10% of the links fail, complete-6 needs the fewest rounds")


LOSSES = "source,target,loss\nb,a,0.2\nb,c,50%\n"


@pytest.fixture
def lossy(tmp_path):
    """Write a path of three nodes and its loss rates, and return the schedule that they stand for."""
    (tmp_path / "links.csv").write_text("source,target\na,b\nb,c\n")
    (tmp_path / "losses.csv").write_text(LOSSES)
    (tmp_path / "other.csv").write_text("rssi,per,tx,rx\n-60,0.2,a,b\n-80,0.5,c,b\n")
    return topokit.with_failures(tmp_path / "links.csv", link_failures=LinkLosses(3, [0, 1], [1, 2], [0.2, 0.5]))


@pytest.mark.parametrize("words", [["losses.csv"], ["other.csv", "--header=-,loss,source,target"]])
def test_analyze_and_design_read_each_links_rate(run, lossy, words):
    assert (
        json.loads(run("analyze", "links.csv", "--json", "--link-failures", *words).stdout)["hash"]
        == lossy.content_hash
    )
    assert topokit.Schedule.loads(run("design", "links.csv", "-o", "-", "--link-failures", *words).stdout) == lossy


def test_compare_has_a_column_for_a_file_of_rates(screen, lossy):
    lines = screen("compare", "links.csv", "--link-failures", "losses.csv,0").stdout.splitlines()
    rounds = topokit.analyze(lossy).failures.worst_case
    assert lines[0] == f"If links as in losses.csv fail, links-3 needs {rounds} rounds."
    assert ["links-3", "2", str(rounds), "18"] in map(str.split, lines)  # (2/3)^18 is below 1/1000


def test_a_header_for_loss_rates_needs_their_file(run):
    outcome = run("analyze", "ring", "-n", 4, "--link-failures", 0.1, "--header", "source,target,loss")
    assert (outcome.status, "but none was passed" in outcome.stderr) == (1, True)


def test_a_run_keeps_its_rates_and_resumes_only_with_them(run, lossy, tmp_path):
    words = ("train", "links.csv", "--link-failures", "other.csv", "--header=-,loss,source,target", "--steps", 2)
    assert run(*words, "--out", "run").status == 0
    assert topokit.Schedule.load(tmp_path / "run" / "schedule.json") == lossy
    assert run(*words, "--out", "run").status == 0
    (tmp_path / "other.csv").write_text("rssi,per,tx,rx\n-60,0.3,a,b\n-80,0.5,c,b\n")
    changed = run(*words, "--out", "run")
    assert (changed.status, "schedule" in changed.stderr) == (1, True)


def test_a_design_says_that_sdp_weights_diverge_at_the_links_own_rates(run, tmp_path):
    points = np.random.default_rng(0).random((30, 2))
    distance = np.linalg.norm(points[:, None] - points[None], axis=2)
    near = (distance > 0) & (distance <= 0.3)
    loss = 1 - 0.3 ** ((distance / 0.3) ** 2)
    rows = [f"{u},{v},{loss[u, v]}" for u, v in np.argwhere(np.triu(near))]
    (tmp_path / "radio.csv").write_text("\n".join(["source,target,loss", *rows]))
    words = ("design", "radio.csv", "--weights", "sdp", "-o", "radio.json", "--link-failures")
    assert "diverge" not in run(*words, loss[near].mean()).stderr
    assert "make gossip diverge" in run(*words, "radio.csv").stderr
    mean = topokit.Schedule.load("radio.json").rule.base.round(0).to_dense() * (1 - loss) * near
    assert np.linalg.eigvalsh(mean + np.diag(1 - mean.sum(axis=1)))[-1] > 1.05
