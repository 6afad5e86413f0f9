"""Files as other programs write them are read, and the advice about them works when it is pasted."""

import csv
import json
import re
from pathlib import Path

import networkx as nx
import numpy as np
import pytest

import topokit
from topokit.network import Network
from topokit.skew import as_label_counts
from topokit.text.tables import to_csv

COUNTS = (np.random.default_rng(0).dirichlet([0.3] * 4, 6) * 300).round().astype(int)
CLASSES = {f"class_{k}": column for k, column in enumerate(COUNTS.T)}
ANIMALS = dict(zip(["cat", "dog", "cow", "hen"], COUNTS.T, strict=True))
NODES = {"node_id": range(6)}
SETTINGS = {"topology": ["ring"] * 6, "rule": ["uniform"] * 6}
SEED = {"seed": [42] * 6}
TOTAL = {"total": COUNTS.sum(axis=1)}
WEIGHTED_EDGES = "source,target,weight\na,b,10\nb,c,1\nc,a,1\nc,d,5\n"


@pytest.fixture(autouse=True)
def in_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def write_columns(columns):
    rows = [columns, *zip(*columns.values(), strict=True)]
    Path("counts.csv").write_text("".join(",".join(map(str, row)) + "\n" for row in rows))
    return "counts.csv"


def advised_header(message):
    return re.search(r"--header[ =]([a-z,-]*[a-z-])", str(message))[1]


@pytest.mark.parametrize(
    ("title", "node_labels", "edge_labels"),
    [
        ("Backbone", "ABHCHD", "      "),
        ("", "ABHCHD", "xxxxxx"),
        ("Backbone", "AHHCHD", "x     "),
        ("", "      ", "uvwxyz"),
        ("", "ABCDE ", "x     "),
        ("Backbone", "ABCDEF", "uvwxyz"),
    ],
)
def test_labels_of_a_gml_graph_and_its_edges_are_no_labels_of_nodes(title, node_labels, edge_labels):
    def label(text):
        return f'  label "{text}"\n' if text.strip() else ""

    nodes = "".join(f"node [\n  id {k}\n{label(text)}]\n" for k, text in enumerate(node_labels))
    edges = "".join(
        f"edge [\n  source {k}\n  target {(k + 1) % 6}\n{label(text)}]\n" for k, text in enumerate(edge_labels)
    )
    Path("zoo.gml").write_text(f"graph [\n{label(title)}{nodes}{edges}]\n")
    schedule = topokit.as_schedule("zoo.gml")
    assert np.array_equal(schedule, topokit.design("ring", 6))
    assert list(schedule.labels or range(6)) == [text.strip() or k for k, text in enumerate(node_labels)]


def test_an_odd_column_beside_numbered_nodes_needs_a_role():
    nodes = {f"site_{k}": row for k, row in enumerate(COUNTS)}
    file = write_columns({"label": ["class_0", "class_1", "class_2", "other"]} | nodes | {"seed": [42] * 4})
    with pytest.raises(topokit.InputError, match="'seed' may not be a node") as refusal:
        as_label_counts(file)
    assert np.array_equal(as_label_counts(file, header=advised_header(refusal.value)).counts, COUNTS)


@pytest.mark.parametrize(
    "columns",
    [
        NODES | CLASSES | SEED | TOTAL,
        SETTINGS | SEED | NODES | CLASSES,
        SETTINGS | NODES | ANIMALS | TOTAL,
        SETTINGS | {"site": list("uvwxyz")} | ANIMALS,
        SETTINGS | {"id": range(6)} | CLASSES | SEED,
        SETTINGS | CLASSES,
    ],
    ids="+".join,
)
def test_the_advised_header_gives_the_counts(run, columns):
    arguments = ("analyze", "ring", "-n", 6, "--label-counts", write_columns(columns))
    refused = run(*arguments)
    assert refused.status == 1
    header = advised_header(refused.stderr)
    assert run(*arguments, f"--header={header}").status == 0
    assert np.array_equal(as_label_counts("counts.csv", header=header).counts, COUNTS)


@pytest.mark.parametrize(("file", "write"), [("silos.gml", nx.write_gml), ("silos.graphml", nx.write_graphml)])
def test_the_advice_on_capacities_names_a_table_that_works(run, file, write):
    graph = nx.cycle_graph(["north", "east", "south", "west"])
    nx.set_edge_attributes(graph, 1e9, "capacity")
    write(graph, file)
    timed = ("analyze", file, "--model-size", "40MB", "--links")
    for message in (run("analyze", file).stdout, run(*timed, file).stderr):
        headings = re.search(r"CSV table .* such as (\S+),", message)[1]
        Path("links.csv").write_text(f"{headings}\n" + "".join(f"{u},{v},1000,2\n" for u, v in graph.edges))
        assert run(*timed, "links.csv").status == 0


def test_a_saved_schedule_gives_no_advice_that_needs_its_edge_list(run):
    Path("sent.csv").write_text("sender,receiver,weight\na,b,2\nb,c,1\nc,d,1\nd,a,1\na,c,1\n")
    assert "pass --undirected" in run("analyze", "sent.csv").stdout
    assert "not symmetric" not in run("analyze", "sent.csv", "--undirected").stdout
    assert run("design", "sent.csv", "-o", "sent.json").status == 0
    saved = run("analyze", "sent.json").stdout
    assert "edges were ignored" in saved
    assert " --" not in saved
    assert "keeps its one-way links" in run("analyze", "sent.json", "--undirected").stderr


@pytest.mark.parametrize("command", ["analyze ring", "compare ring grid", "design ring", "export ring"])
def test_a_bare_number_gets_the_option_for_nodes(run, command):
    assert "pass -n 8" in run(*command.split(), 8).stderr


def test_a_second_number_gets_the_advice_on_commas(run):
    assert "with commas" in run("compare", "ring", "-n", 8, 16).stderr


def test_a_column_of_weights_is_not_both_used_and_ignored(run):
    Path("w.csv").write_text(WEIGHTED_EDGES)
    printed = run("analyze", "w.csv").stdout
    assert "columns read: source, target, weight\n" in printed
    assert "edges were ignored" in printed


@pytest.mark.parametrize("command", ["plot -o w.svg", "compare"])
def test_notes_on_one_file_are_printed_once_for_all_weightings(run, command):
    Path("w.csv").write_text(WEIGHTED_EDGES)
    done = run(*command.split(), "w.csv", "--weights", "metropolis,laplacian")
    printed = done.stdout + done.stderr
    for note in ("of 4 nodes, with metropolis-hastings and laplacian weights", "columns read", "edges were ignored"):
        assert printed.count(note) == 1


def formulas_in(file):
    cells = (cell for row in csv.reader(Path(file).read_text().splitlines()) for cell in row)
    return [cell for cell in cells if cell.startswith(("=", "+", "@", "-"))]


def test_headings_and_links_files_escape_formulas():
    assert to_csv(["=a"], [{"=a": "@b"}]) == "'=a\n'@b\n"
    network = Network.loads("source,target,bandwidth,latency\n=1+1,@home,1Gbit/s,1ms\n@home,-x,1Gbit/s,2ms\n")
    network.save("links.csv")
    assert formulas_in("links.csv") == []
    assert Network.load("links.csv") == network


@pytest.mark.integration
@pytest.mark.usefixtures("always_short_searches")
def test_the_tables_of_a_race_escape_formulas_and_are_read_back(run):
    names = ["=1+1", "+2+2", "@home", "plain"]
    links = "".join(f"{names[k - 1]},{names[k]},0.{k + 1}\n" for k in range(4))
    Path("links.csv").write_text(f"source,target,loss\n{links}")
    write_columns({"node": names, "=3+3": [50, 2, 8, 20], "dog": [3, 61, 1, 25], "bird": [7, 9, 44, 0]})
    options = ("--for", "training", "--max-degree", 1, "--label-counts", "counts.csv", "-o", "best.json")
    assert run("design", "links.csv", *options).status == 0
    assert formulas_in("best-race/shares.csv") == formulas_in("best-race/losses.csv") == []
    shares = as_label_counts("best-race/shares.csv")
    assert (set(shares.names), shares.classes) == (set(names), ("=3+3", "dog", "bird"))
    assert set(topokit.as_schedule("best-race/losses.csv").labels) == set(names)
    assert run("train", "best-race/race.toml", "--steps", 2, "--warmup", 0, "--lr", 0.1, "--seed", 0).status == 0


DEPTH = 20_000
DEEP_LIST = "[" * DEPTH + "1" + "]" * DEPTH
GRAPHML_GROUP = '<graph edgedefault="undirected"><node id="n{}" yfiles.foldertype="group">'
GRAPHML_GROUPS = "".join(map(GRAPHML_GROUP.format, range(1500))) + "</node></graph>" * 1500
DEEP_FILES = {
    "analyze deep.gml": "graph [ " + "a [ " * 1500 + "] " * 1500 + "]",
    "analyze deep.graphml": f'<graphml xmlns="http://graphml.graphdrawing.org/xmlns">{GRAPHML_GROUPS}</graphml>',
    "analyze deep.json": json.dumps({"nodes": [{"id": 0}], "edges": []}).replace("0", DEEP_LIST),
    "analyze deep.edgelist": f"0 1 {{'a':{DEEP_LIST}}}\n",
    "analyze ring -n 4 --label-counts deep.json": DEEP_LIST,
    "train list.toml": f"nodes = {DEEP_LIST}",
    "train keys.toml": "nodes" + ".a" * 1200 + " = 1",
}


@pytest.mark.parametrize("command", DEEP_FILES)
def test_deep_nesting_gets_a_short_error(run, command):
    file = command.split()[-1]
    Path(file).write_text(DEEP_FILES[command])
    done = run(*command.split())
    assert done.status == 1
    assert done.stderr.startswith(f"error: {file}")
    assert len(done.stderr) < 400


@pytest.mark.parametrize("content", [DEEP_LIST, "[[1]]"], ids=["deep", "list"])
def test_deep_nesting_in_a_run_gets_a_short_error(run, content):
    Path("run").mkdir()
    Path("run/config.json").write_text(content)
    Path("run/metrics.jsonl").write_text(DEEP_LIST)
    done = run("compare-runs", "run")
    assert done.status == 1
    assert "config.json" in done.stderr


def test_each_size_of_a_sweep_gets_its_own_network(run):
    timing = ("--step-time", "100ms", "--bandwidth", "10Mbit/s", "--model-size", "1MB")
    settings = ("--problem", "quadratic", "--steps", 5, "--out", "runs")

    trained = run("train", "complete", "-n", "4,6", *settings, *timing)
    assert trained.status == 0, trained.stderr
    assert "predicted" in trained.stdout
    rows = csv.DictReader(
        run("compare-runs", "runs", *timing, "--csv", "--columns", "predicted_seconds").stdout.splitlines()
    )
    # In each step, a node sends 8 Mbit to each of the others.
    expected = [5 * (0.1 + 0.8 * (nodes - 1)) for nodes in (4, 6)]
    assert [float(row["predicted_seconds"]) for row in rows] == pytest.approx(expected)


def test_each_size_of_a_sweep_in_python_reads_the_links_file():
    from topokit_trainer import sweep

    Path("links.csv").write_text("from,to,bandwidth,latency\n*,*,10Mbit/s,0ms\n")
    timing = {"step_time": "100ms", "links": "links.csv", "model_size": "1MB"}
    runs = sweep("ring", nodes=[4, 6], problem="quadratic", steps=5, **timing)
    small, large = (run.last()["predicted_seconds"] for run in runs.records)
    assert small == pytest.approx(large)  # in a ring, each node has two links
    assert small > 5 * 0.8
