"""``topokit design --add-edges``, and the messages that lead to it."""

import json
import re
import shlex
from pathlib import Path

import networkx as nx
import numpy as np
import pytest

import topokit
from topokit_cli.printing.spinner import shorten

PATH = "source,target\na,b\nb,c\nc,d\nd,e\n"


@pytest.fixture(autouse=True)
def path_file(run):
    Path("path.csv").write_text(PATH)


def test_the_answer_names_the_links_with_the_figures_of_analyze(screen):
    outcome = screen("design", "path.csv", "--add-edges", 1, "-o", "better.json")
    laplacian, metropolis = (
        np.asarray(topokit.design("path", 5, weights=rule)) for rule in ("laplacian", "metropolis")
    )
    before = topokit.analyze((laplacian + 2 * metropolis) / 3)
    after = topokit.analyze("better.json")
    assert f"from {before.spectral_gap:.4g} to {after.spectral_gap:.4g}." in " ".join(outcome.stdout.split())
    assert outcome.stdout.startswith("With laplacian+metropolis weights, adding 1 link")
    assert "laplacian weights alone can train worse with momentum" in " ".join(outcome.stdout.split())
    assert re.search("new links +a - e\n", outcome.stdout)
    assert f"{after.rounds_to_agree} (before: {before.rounds_to_agree})" in outcome.stdout


@pytest.mark.parametrize(
    "text",
    ["d,a\n", "source,target,bandwidth,latency\n" + "".join(f"{u},{v},1Gbit/s,1ms\n" for u, v in ["ed", "da", "cb"])],
)
def test_a_links_file_lists_the_allowed_pairs(run, text):
    Path("pairs.csv").write_text(text)
    outcome = run("design", "path.csv", "--add-edges", 1, "--links", "pairs.csv", "--json")
    assert json.loads(outcome.stdout)["added"] == [["a", "d"]]


def test_the_notes_on_the_file_advise_no_option_that_is_refused(run):
    Path("weighted.csv").write_text("source,target,weight\na,b,3\nb,c,1\nc,d,2\n")
    notes = " ".join(run("design", "weighted.csv", "--add-edges", 1).stderr.split())
    assert "read as an undirected edge list" in notes
    assert "the values on the graph's edges were ignored" in notes
    assert not re.search("--directed|--weights given|--links", notes)


def test_a_ring_gets_no_single_link_and_the_reason(run):
    outcome = run("design", "ring", "-n", 24, "--add-edges", 1)
    assert "No link was added" in outcome.stdout
    assert "can lower the weights" in outcome.stdout


def test_the_error_for_a_disconnected_graph_offers_enough_links(run):
    Path("parts.csv").write_text("source,target\na,b\nb,c\nd,e\n")
    assert "--add-edges 1 " in run("analyze", "parts.csv").stderr
    assert run("design", "parts.csv", "--add-edges", 1, "-o", "joined.json").status == 0
    assert topokit.analyze("joined.json").connected


@pytest.mark.integration
def test_learn_says_that_it_only_removes_links(run):
    assert re.search("only removes .* 4 given links.* --add-edges", run("design", "path.csv", "--learn").stderr)


@pytest.mark.parametrize(
    ("options", "reason"),
    [
        (["path.csv", "--directed"], "this one is directed"),
        (["trace.csv"], "change by round"),
        (["path.csv", "--label-counts", "counts.csv"], "no goal and no data"),
        (["path.csv", "--for", "training"], "no goal and no data"),
        (["path.csv", "--for", "exact-mean"], "no goal and no data"),
        (["path.csv", "--learn"], "search of its own"),
        (["path.csv", "--bandwidth", "1Gbit/s", "--model-size", "1MB"], "only maximizes the spectral gap"),
        (["-n", 8], "adds links to a graph"),
    ],
)
def test_refusals(run, options, reason):
    Path("trace.csv").write_text("round,source,target\n0,a,b\n1,b,c\n")
    Path("counts.csv").write_text("node,x,y\na,1,2\nb,2,1\nc,3,3\nd,1,1\ne,4,1\n")
    outcome = run("design", *options, "--add-edges", 1)
    assert outcome.status in (1, 2)
    assert reason in " ".join(outcome.stderr.split())


@pytest.mark.integration
def test_the_summary_names_a_narrow_bottleneck_and_offers_a_command_that_runs(screen):
    Path("my lab.csv").write_text("a,b\nb,c\nc,a\nc,d\nd,e\ne,f\nf,d\n")
    outcome = screen("analyze", "my lab.csv")
    assert re.search(r"bottleneck +1 link \(c - d\) joins 3 nodes to the other 3\n", outcome.stdout)
    (command,) = re.findall("topokit (design .*--add-edges.*)", outcome.stderr)
    assert screen(*shlex.split(command)).status == 0
    assert "bottleneck" not in screen("analyze", "better.json").stdout


def test_a_built_in_topology_has_its_bottleneck_only_in_the_full_report(screen):
    outcome = screen("analyze", "ring", "-n", 24)
    assert "bottleneck" not in outcome.stdout
    assert "--add-edges" not in outcome.stderr
    assert "join 12 nodes to the other 12" in " ".join(screen("analyze", "ring", "-n", 24, "--all").stdout.split())


TWO_TRIANGLES = ["a,b", "b,c", "c,a", "c,d", "d,e", "e,f", "f,d"]


def write_triangles(column, value):
    rows = [f"{link},{value}\n" for link in TWO_TRIANGLES]
    Path("lab.csv").write_text("".join([f"source,target,{column}\n", *rows]))


def assert_advice_starts_from_the_report(screen, run, *arguments):
    (command,) = re.findall(
        "topokit (design .*--add-edges.*)", screen("analyze", *arguments).stderr.replace("\\\n", "")
    )
    outcome = run(*shlex.split(command), "--json")
    assert "reliable links" not in outcome.stderr
    report = json.loads(run("analyze", *arguments, "--json").stdout)
    assert json.loads(outcome.stdout)["gap_before"] == pytest.approx(report["gap_per_round"], abs=1e-6)


@pytest.mark.integration
@pytest.mark.parametrize("options", [[], ["--weights", "laplacian"], ["--weights", "max-degree"]])
def test_the_advised_command_keeps_the_weights_of_the_report(screen, run, options):
    write_triangles("loss", 0.1)
    assert_advice_starts_from_the_report(screen, run, "lab.csv", "--link-failures", 0, *options)


@pytest.mark.integration
def test_uniform_weights_are_advised_as_the_equal_metropolis_weights(screen, run):
    Path("ring.csv").write_text("".join(f"n{k},n{(k + 1) % 20}\n" for k in range(20)))
    assert_advice_starts_from_the_report(screen, run, "ring.csv", "--weights", "uniform")


@pytest.mark.parametrize(("column", "options"), [("loss", []), ("weight", ["--weights", "given"])])
def test_no_command_is_advised_that_would_drop_losses_or_given_weights(screen, column, options):
    write_triangles(column, 0.25)
    outcome = screen("analyze", "lab.csv", *options)
    assert "bottleneck" in outcome.stdout
    assert "--add-edges" not in outcome.stderr


@pytest.mark.integration
def test_the_advised_command_accepts_a_directed_file_whose_links_go_both_ways(screen, run):
    nx.write_graphml(nx.DiGraph(nx.barbell_graph(3, 0)), "both.graphml")
    assert_advice_starts_from_the_report(screen, run, "both.graphml")


def test_json_has_the_ids_of_the_new_links(run):
    assert json.loads(run("design", "path.csv", "--add-edges", 1, "--json").stdout)["added_ids"] == [["a", "e"]]


@pytest.mark.parametrize("width", [20, 39, 79])
def test_a_narrow_terminal_shows_whole_words_of_the_progress(width):
    line = "/ [2 s] search 12: gap 0.123456, no graph of 50 nodes within the limits has a gap above 0.654321"
    expected = "/ [2 s] search ..." if width == 20 else "/ [2 s] search 12: gap 0.123456"
    assert shorten(line, width) == expected


def test_the_disconnected_graph_of_a_function_gets_connected(run):
    outcome = run("design", "networkx:empty_graph", "-n", 3, "--add-edges", 3, "--json")
    assert json.loads(outcome.stdout)["added"] == [[0, 1], [0, 2], [1, 2]]


@pytest.mark.parametrize("command", ["design path.csv --add-edges 1", "analyze path.csv"])
def test_the_printed_name_of_the_blend_is_refused_with_the_way_to_get_it(run, command):
    error = run(*command.split(), "--weights", "laplacian+metropolis").stderr
    assert "is the default of --add-edges, so omit --weights there" in " ".join(error.split())
