"""What each command does when all is well, and the checks of `topokit analyze`."""

import csv
import io
import json
import re
from pathlib import Path

import networkx as nx
import numpy as np
import pytest
from scipy import sparse

import topokit
from topokit import design
from topokit.network import Network
from topokit.pictures import caption
from topokit.registry import TOPOLOGIES, WEIGHTS
from topokit.schedule import Schedule
from topokit.text.tables import format_for_display
from topokit.topologies.teleportation.active_nodes import optimal_active_nodes
from topokit_trainer.runner.config.catalog import ALGORITHMS

from support.commands.quick_commands import leave_unpainted

NETWORK = ("--model-size", "100MB", "--bandwidth", "100MB/s", "--latency", "1ms")
CONSTANTS = "--smoothness 1 --initial-gap 1 --sigma 1 --zeta 1"


def rows_of(outcome):
    return list(csv.DictReader(io.StringIO(outcome.stdout)))


@pytest.mark.parametrize(
    ("command", "shown"),
    [
        ("design -n 12", {"ranking": ("name", "why")}),
        (f"active-nodes -n 25 -T 1000 --inner ring --inner base-2 {CONSTANTS}", ("inner", "active", "bound", "growth")),
        ("list topologies", ("name", "sizes", "degree", "period", "exact", "source")),
        ("list topologies base-3", ("name", "summary", "sizes", "also")),
        ("list weights", ("name", "summary")),
        ("list objectives", ("name", "summary")),
        ("list models", ("name", "summary")),
        ("list compressors", ("name", "written", "bits")),
    ],
)
def test_json_has_the_same_values_as_the_table(run, command, shown):
    found = json.loads(run(*command.split(), "--json").stdout)
    if isinstance(shown, dict):
        ((key, shown),) = shown.items()
        found = found[key]
    text = " ".join(run(*command.split()).stdout.split())
    assert len(found) > 0
    for entry in found:
        assert all(" ".join(format_for_display(entry[key]).split()) in text for key in shown), entry


def test_require_exact_passes_exact_schedules_and_gives_a_counterexample_for_others(run):
    for nodes, status in ((16, 0), (12, 3)):
        run("design", "--topology", "one-peer-exponential", "--nodes", nodes, "-o", "s.json")
        outcome = run("analyze", "s.json", "--require", "exact")
        assert outcome.status == status
    assert "0.2091 per period" in outcome.stdout  # the results are printed all the same
    _headline, error = outcome.stderr.splitlines()
    assert error.startswith("error: one-peer-exponential-12: not exact after 4 rounds: node 0 holds 1/8")


def test_require_exact_computes_no_further_metrics_to_say_why_it_is_not_known(run, monkeypatch):
    monkeypatch.setattr("topokit.analysis.period_rates.MAX_PROOF_WORK", 10)
    monkeypatch.setattr("topokit.analysis.report.Report.notes", ("an unrelated note",))
    outcome = run("analyze", "base-2", "-n", 6, "--require", "exact")
    assert outcome.status == 3
    assert "exact averaging is not known" in outcome.stderr
    assert "unrelated" not in outcome.stderr


@pytest.mark.parametrize(
    ("check", "message"),
    [
        (["--min-gap", "0.32", "--max-contraction", "0.21"], None),
        (["--min-gap", "0.33"], "the gap per round is 0.3238, but at least 0.33 is required"),
        (["--max-contraction", "0.2"], "the contraction per period is 0.2091, but at most 0.2 is required"),
        (["--require", "doubly-stochastic", "--require", "nonnegative", "--require", "connected"], None),
        (["--require", "symmetric"], "not symmetric: in round 0 W[0, 1] is 1/2 and W[1, 0] is 0"),
    ],
)
def test_failed_checks_report_the_actual_value(run, check, message):
    outcome = run("--quiet", "analyze", "-", *check, stdin=design("one-peer-exponential", 12).dumps())
    assert outcome.status == (0 if message is None else 3)
    assert outcome.stderr == ("" if message is None else f"error: one-peer-exponential-12: {message}\n")


def test_analyze_takes_several_files_a_seed_and_a_network(run):
    for name in ("a.json", "b.json"):
        design("ring", 8).save(name)
    outcome = run("analyze", "a.json", "b.json", "--json", "--seed", 3, *NETWORK)
    one, other = map(json.loads, outcome.stdout.splitlines())
    assert (one["name"], other["name"], one["rounds_to_shrink"]["seed"]) == ("ring-8 (a.json)", "ring-8 (b.json)", 3)
    assert one["prediction"]["round"]["seconds"] == pytest.approx(2.001)
    text = run("analyze", "a.json", *NETWORK).stdout
    assert f"seconds                 2.001 per round, {2.001 * one['rounds_to_shrink']['worst_case']:.4g} to" in text
    outcome = run("--quiet", "analyze", "a.json", "b.json", "--require", "exact", "--min-gap", "0.3")
    named = [line.split(":")[0].strip() for line in outcome.stderr.splitlines()]
    assert named == ["error", "ring-8 (a.json)", "ring-8 (b.json)", "ring-8 (b.json)"]


def test_analyze_writes_a_page(run, tmp_path, monkeypatch):
    leave_unpainted(monkeypatch)
    design("ring", 4).save("ring.json")
    outcome = run("analyze", "ring.json", "--html", "report.html")
    _headline, *notes = outcome.stderr.splitlines()
    assert (outcome.status, notes) == (0, ["wrote report.html"])
    assert "ring-4" in (tmp_path / "report.html").read_text(encoding="utf-8")


@pytest.mark.parametrize("nodes", [5, 12])
def test_design_picks_the_best_topology_and_prints_its_command(run, nodes):
    outcome = run("design", "--nodes", nodes)
    command = outcome.stderr.splitlines()[-1].partition(": topokit ")[2].split()
    _headline, table, legend = outcome.stdout.split("\n\n")
    assert len(table.splitlines()) == 3 + sum(entry.ranked for entry in TOPOLOGIES.values())
    assert "Best candidate by messages" in legend
    assert run(*command).status == 0
    run("design", "--nodes", nodes, "-o", "best.json")
    assert Schedule.load(command[-1]).content_hash == Schedule.load("best.json").content_hash


@pytest.mark.integration
def test_design_ranks_by_the_requested_cost(run):
    rounds = run("design", "--nodes", 12, "--fewest", "rounds", "--max-degree", 1).stdout
    assert rounds.startswith("Best for 12 nodes: euclid. It averages exactly in 4 rounds.")
    assert "Best candidate by rounds" in rounds
    on_network = run("design", "--nodes", 4, "--max-degree", 1, *NETWORK).stdout
    assert "A ring all-reduce takes" in on_network
    assert on_network.split("\n")[2].split()[4] == "seconds"


@pytest.mark.parametrize("target", ["s.json", "s.json.gz", "s.npz", "-", None])
def test_design_writes_to_the_requested_output(run, tmp_path, target):
    arguments = ["--topology", "random-regular", "--nodes", 12, "-p", "degree=3", "--seed", 7, "--weights", "laplacian"]
    outcome = run("design", *arguments, *(["-o", target] if target else []))
    expected = design("random-regular", 12, weights="laplacian", degree=3, seed=7)
    if target == "-":
        assert outcome.stdout == expected.dumps()
    elif target:
        assert Schedule.load(tmp_path / target).content_hash == expected.content_hash
    else:
        assert outcome.stdout.startswith("random-regular-12: 1 round, at most 3 messages per node per round")
        assert "no file was written" in outcome.stderr
        assert not list(tmp_path.iterdir())


def test_design_takes_a_graph_from_a_file(run, tmp_path):
    nx.write_graphml(nx.petersen_graph(), tmp_path / "petersen.graphml")
    run("design", "--graph", "petersen.graphml", "--weights", "uniform", "-o", "s.json")
    schedule = Schedule.load(tmp_path / "s.json")
    assert (schedule.name, schedule.rounds[0].nonzeros) == ("petersen-10", 40)
    (tmp_path / "g.csv").write_text("source,target,weight\n0,1,7.1\n1,2,1\n2,0,1\n0,2,1\n")
    outcome = run("design", "--graph", "g.csv", "--directed", "-o", "one-way.json")
    assert Schedule.load(tmp_path / "one-way.json").provenance["weights"] == "balanced"
    assert "edges were ignored" in outcome.stderr


def test_the_number_of_active_nodes_is_found(run, tmp_path):
    best = optimal_active_nodes(25, "ring", iterations=10_000)
    outcome = run(*f"active-nodes --nodes 25 --iterations 10000 --inner ring --inner complete {CONSTANTS}".split())
    answer, _, _, _, _, ring, *_ = outcome.stdout.splitlines()
    [command] = re.findall("(?m)^Save it: (.*)", outcome.stderr)
    assert answer == f"Recommended: {best.active} of 25 nodes active on ring."
    assert (ring.split()[:2], ring.split()[-1]) == (["ring", str(best.active)], str(best.bound_active))
    assert run(*command.split()[1:]).status == 0
    assert Schedule.load("schedule.json").rule.active == best.active
    teleportation = ("design", "--topology", "teleportation", "--nodes", 25, "-p", "inner=ring", "-o", "t.json")
    for words, active in ((["auto", "--iterations", 10_000], [best.recommended]), (["1,2,4"], [1, 2, 4])):
        outcome = run(*teleportation, "--active", *words)
        assert outcome.status == 0
        assert ("without knowing your task" in outcome.stderr) == ("auto" in words)
        assert [team.active for team in Schedule.load(tmp_path / "t.json").rule.teams] == active


def test_compare_and_analyze_report_the_same_values(run, monkeypatch):
    leave_unpainted(monkeypatch)
    design("ring", 16).save("mine.json")
    names = ["ring", "one-peer-exponential", "mine.json"]
    outcome = run("compare", *names, "--nodes", 16, "--plot", "c.svg")
    labels = ["ring-16 (ring)", "one-peer-exponential-16", "ring-16 (mine.json)"]
    table, _legend = outcome.stdout.split("\n\n")
    assert [" ".join(row.split()[:-14]) for row in table.splitlines()[1:]] == labels
    assert outcome.stderr.endswith("wrote c.svg\n")
    reports = json.loads(run("compare", *names, "--nodes", 16, "--json").stdout)
    assert reports[2] == json.loads(run("analyze", "mine.json", "--json").stdout) | {"name": labels[2]}
    for report, row in zip(reports, rows_of(run("compare", *names, "--nodes", 16, "--csv")), strict=True):
        assert float(row["contraction"]) == report["contraction"]
        assert int(row["worst_case_rounds"]) == report["rounds_to_shrink"]["worst_case"]


@pytest.mark.integration
def test_compare_predicts_seconds_on_a_network_and_shows_all_reduces(run, tmp_path):
    ring, reduce, tree, packed = rows_of(run("compare", "ring", "--nodes", 8, *NETWORK, "--csv"))
    assert float(ring["seconds_per_round"]) == pytest.approx(2.001)
    assert float(ring["bytes_per_node"]) == 2e8
    assert (reduce["name"], float(reduce["seconds_per_round"])) == ("all-reduce (ring)", pytest.approx(14 * 0.126))
    assert tree["name"] == "all-reduce (tree)"
    assert packed["name"] == "all-reduce (tree-packing)"
    assert float(packed["seconds_per_round"]) == pytest.approx(14 * 0.125, rel=0.01)
    Network.uniform(8, "50MB/s").save(tmp_path / "links.csv")
    ring, *_ = rows_of(run("compare", "ring", "-n", 8, "--links", "links.csv", "--model-size", "100MB", "--csv"))
    assert float(ring["seconds_per_round"]) == pytest.approx(4)


@pytest.mark.integration
def test_design_packs_trees_for_a_network_or_ranks_them(run, tmp_path):
    Network.uniform(3, "50MB/s").save(tmp_path / "links.csv")
    network = ["--links", "links.csv", "--model-size", "1GB"]
    named = json.loads(run("design", "-t", "tree-packing", *network, "--json").stdout)
    assert named["provenance"]["packing"]["bound"] == pytest.approx(4 / 3 * 20)
    assert "certificate" not in named["provenance"]["packing"]
    assert json.loads(run("design", *network, "--json").stdout)["hash"] == named["hash"]
    assert json.loads(run("design", *network, "--place", "--json").stdout)["kind"] == "cyclic"


def test_compare_sweeps_over_sizes_and_seeds(run, tmp_path, monkeypatch):
    leave_unpainted(monkeypatch)
    sweep = ("compare", "ring", "random-regular:degree=3", "--nodes", "8:32", "--nodes", "12", "--seeds", 2)
    outcome = run(*sweep, "--csv", "--plot", "gap.pdf", "--figure-width", 3.3, "--label", "C_n", "--label", "drawn")
    rows = rows_of(outcome)
    assert [row["nodes"] for row in rows if row["name"] == "C_n"] == ["8", "16", "32", "12"]
    assert [row["seed"] for row in rows if row["name"] == "drawn"] == ["0", "1"] * 4
    assert float(rows[0]["gap_per_round"]) == pytest.approx(2 / 3 * (1 - np.cos(np.pi / 4)))
    assert (tmp_path / "gap.pdf").exists()
    assert json.loads(run(*sweep, "--json").stdout)[0]["gap_per_round"] == float(rows[0]["gap_per_round"])
    lines = run(*sweep, "--latex").stdout.splitlines()
    assert (lines[0], lines[-1]) == (r"\begin{tabular}{lrlr}", r"\end{tabular}")
    assert {line.count("&") for line in lines if "&" in line} == {3}


def test_compare_applies_several_weightings_to_a_graph(run, tmp_path):
    (tmp_path / "hosts.csv").write_text("source,target\na,b\nb,c\nc,d\nd,a\na,c\n")
    weights = ["metropolis-hastings", "laplacian"]
    chosen = ("--weights", ",".join(weights), "--columns", "gap")
    rows = rows_of(run("compare", "ring", "--graph", "hosts.csv", *chosen, "--csv"))
    assert [row["name"] for row in rows] == [f"{name}-4 ({rule})" for name in ("ring", "hosts") for rule in weights]


@pytest.mark.parametrize("options", [["--rounds", "1:3", "--layout", "spectral"], ["--spectra"], ["-w", "consensus"]])
def test_plot_draws_the_requested_figure(run, monkeypatch, options):
    drawn = []
    monkeypatch.setattr("topokit.pictures.save_figure", lambda figure, *_: drawn.append(figure))
    design("base-2", 12).save("s.json")
    names = ["--label", "ours", "--label", "$x_1$"]
    outcome = run("plot", "s.json", "-", *options, *names, "-o", "p.png", stdin=design("torus", 8).dumps())
    assert (outcome.status, outcome.stdout, outcome.stderr) == (
        0,
        "",
        f"caption for p.png: {caption(drawn[0])}\nwrote p.png\n",
    )
    (axes, *_), legends = drawn[0].axes, drawn[0].legends
    if options[0] == "--rounds":
        assert [axes.get_xlabel() for axes in drawn[0].axes[:2]] == ["round 1 of 5", "round 2 of 5"]
    else:
        texts = legends[0].get_texts()[:2] if legends else axes.get_yticklabels()
        assert [text.get_text() for text in texts] == ["ours", "$x_1$"]


def test_export_writes_one_file_or_one_per_round(run, tmp_path):
    schedule = design("one-peer-exponential", 8)
    schedule.save("s.json")
    outcome = run("export", "s.json", "--to", "npz", "-o", "w.npz", "--rounds", "1:3")
    assert outcome.stderr == "wrote w.1.npz\nwrote w.2.npz\n"
    np.testing.assert_array_equal(sparse.load_npz(tmp_path / "w.2.npz").toarray(), schedule.rounds[2].to_dense())
    lists = json.loads(run("export", "s.json", "--to", "sendrecv", "-o", "-").stdout)
    assert lists["rounds"][2]["nodes"][0]["sends"] == [4]


def test_list_shows_all_registered_names(run, monkeypatch):
    for what, registry in (("topologies", TOPOLOGIES), ("weights", WEIGHTS), ("algorithms", ALGORITHMS)):
        entries = json.loads(run("list", what, "--json").stdout)
        assert sorted(entry["name"] for entry in entries) == sorted(registry)
        assert all(entry["summary"] and entry["source"] for entry in entries)
    for entry in json.loads(run("list", "topologies", "--json").stdout):
        assert entry["described"].keys() == entry["parameters"].keys(), entry["name"]
        assert all(entry["described"].values()), entry["name"]
    for width in (60, 120):
        monkeypatch.setenv("COLUMNS", str(width))
        text = run("list", "algorithms").stdout
        assert width - 12 < max(map(len, text.splitlines())) <= width
        assert all(" ".join(facts.memory.split()) in " ".join(text.split()) for facts in ALGORITHMS.values())


def test_quiet_drops_notes_and_keeps_results(run):
    words = ("design", "--nodes", 8, "--topology", "ring", "-o", "s.json")
    assert (run("-q", *words).stdout, run("-q", *words).stderr) == (run(*words).stdout, "")
    assert "wrote" in run(*words).stderr


def test_version(run):
    outcome = run("--version")
    assert (outcome.status, outcome.stdout) == (0, f"topokit {topokit.__version__}\n")


@pytest.mark.integration
@pytest.mark.parametrize(("width", "pixels"), [(3, 900), (14, 2772)])
def test_a_png_has_300_pixels_per_inch_unless_it_is_larger_than_a_page(run, width, pixels):
    assert run("plot", "ring", "-n", 3, "--figure-width", width, "-o", "p.png").status == 0
    across, down = (int.from_bytes(Path("p.png").read_bytes()[k : k + 4]) for k in (16, 20))
    assert (across, across * down <= 8e6) == (pixels, True)
