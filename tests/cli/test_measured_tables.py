"""From one measured table to a design, its analysis and its training."""

import json
import re
import shlex
from pathlib import Path

import networkx as nx
import numpy as np
import pytest

import topokit
from topokit import Schedule

from support.commands.words import with_options

pytestmark = pytest.mark.integration

RADIOS = [f"radio {k}" for k in (3, 1, 4, 5, 9, 2)]
LINKS = {frozenset((RADIOS[k], RADIOS[(k + 1) % 5])) for k in range(5)}
DESIGN = ("design", "survey.csv", "--for", "training", "--max-degree", 1, "-o", "rounds.json")
TRAIN = ("--steps", 4, "--problem", "quadratic:dimension=2", "--json")


def write_survey(radios, header="src,dst,pdr"):
    """Write all ordered pairs. A ring works both ways, and other pairs work in one direction."""
    rates = [(u, v, 0.8 if {u, v} in LINKS else 0.6 * (u < v)) for u in radios for v in radios if u != v]
    Path("survey.csv").write_text(f"{header}\n" + "".join(f"{u},{v},{p}\n" for u, v, p in rates))


def test_the_error_for_an_isolated_node_prints_the_option_that_gives_a_design(run, short_searches):
    write_survey(RADIOS)
    Path("counts.csv").write_text("node,a,b\n" + "".join(f"{name},{name[-1]},7\n" for name in sorted(RADIOS)))
    refused = run(*DESIGN, "--label-counts", "counts.csv")
    advice = shlex.split(re.search(r"--without '.*?'", refused.stderr)[0])
    done = run(*DESIGN, "--label-counts", "counts.csv", *advice)
    assert (refused.status, done.status) == (1, 0)
    assert done.stderr.count("left out 10 pairs with delivery in one direction only") == 1
    assert "36% of the links fail" in done.stdout or "loss rate of 36%" in done.stdout
    schedule = topokit.Schedule.load("rounds.json")
    pairs = np.argwhere(np.triu(sum(W.to_dense() for W in schedule.rounds), 1))
    assert {frozenset(schedule.labels[k] for k in pair) for pair in pairs} <= LINKS
    # The files still list the removed radio.
    failures = shlex.split(
        re.search(r"topokit train rounds.json --correct-drift .*(--link-failures \S+)", done.stdout)[1]
    )
    report = json.loads(run("analyze", "rounds.json", *failures, "--label-counts", "counts.csv", "--json").stdout)
    assert report["failures"]["link_failures"] == 0.36


def test_design_takes_the_schedule_that_export_saved(run, short_searches):
    graph = nx.cycle_graph(4)
    graph.add_node(4)
    nx.write_gml(graph, "mesh.gml")
    run("export", "mesh.gml", "--without", 4, "--to", "schedule", "-o", "rest.json")
    run("design", "rest.json", "--for", "training", "--max-degree", 1, "-o", "rounds.json")
    assert topokit.Schedule.load("rounds.json").nodes == 4
    assert "removes nodes from a graph" in run("design", "-n", 4, "--without", 1).stderr


@pytest.mark.parametrize("header", [[], ["--header", "source,target,delivery"]])
def test_the_commands_read_the_table_alike(run, header):
    write_survey(RADIOS[:5], "src,dst,quality" if header else "src,dst,pdr")
    run("design", "survey.csv", *header, "-o", "all.json")
    assert topokit.Schedule.load("all.json").kind == "cyclic"  # it is meant for real links
    for command, more in (("analyze", ["--json"]), ("train", TRAIN)):
        results = [
            run(command, *words, *more)
            for words in (
                ["survey.csv", *header],
                ["survey.csv", "--link-failures", "survey.csv", *header],
                ["all.json", "--link-failures", "survey.csv", *header],
                ["all.json", "--link-failures", 0.36],
                ["survey.csv", *header, "--link-failures", 0],
            )
        ]
        *failing, reliable = (re.search(r'"(hash|distance_to_optimum)": [^,]*', each.stdout)[0] for each in results)
        assert set(failing) == {failing[0]} != {reliable}
    assert "fail at the measured rates" in results[0].stderr
    assert "fail at the measured rates" in run("compare", "survey.csv", "all.json", *header).stderr


def test_a_sparse_network_needs_rates_only_for_its_links(run, short_searches):
    rows = [
        f"{u},{v},50Mbit/s,4ms,0.{k + 1}\n"
        for k, pair in enumerate(["ab", "bc", "cd", "da"])
        for u, v in (pair, pair[::-1])
    ]
    Path("links.csv").write_text("from,to,bandwidth,latency,loss\n" + "".join(rows))
    words = (
        "--links links.csv --link-failures links.csv --for training --model-size 1MB --step-time 25ms --max-degree 1"
    )
    assert run("design", *words.split(), "-o", "best.json").status == 0
    assert not sum(W.to_dense() for W in topokit.Schedule.load("best.json").rounds)[[0, 1], [2, 3]].any()


@pytest.mark.parametrize("command", ["design", "analyze", "compare", "train"])
def test_each_command_notes_once_that_nodes_were_matched_by_position(run, short_searches, command):
    Path("graph.csv").write_text("source,target\n0,1\n1,2\n")
    Path("counts.csv").write_text("node,0,1\noslo,9,1\nlima,1,9\npune,5,5\n")
    counts = ["--partition", "counts.csv", "--steps", 1, "--batch-size", 2] if command == "train" else []
    outcome = run(command, "graph.csv", *(counts or ["--label-counts", "counts.csv"]))
    assert outcome.stderr.count("matched by position, because only one side has names: oslo is 0, lima is 1") == 1


BRANCHES = [
    f"L{k},{201 + k % 14},{201 + (k + 1 + k // 14) % 14},{150 + k % 3 * 50},{200 + k % 3 * 50}" for k in range(28)
]


@pytest.mark.parametrize(
    ("lines", "advice"),
    [
        (["id,x,y", "s01,74.7,59.3", "s02,95.4,75.4", "s03,88.8,73.8"], "--header source=HEADING,target=HEADING"),
        (["Line,From Bus,To Bus,Normal,Emergency", *BRANCHES], "--header source=HEADING,target=HEADING"),
    ],
)
def test_an_error_suggests_no_role_that_the_cells_do_not_show(run, lines, advice):
    Path("table.csv").write_text("\n".join(lines))
    error = run("design", "table.csv", "--for", "training").stderr
    assert advice in error
    assert re.findall(r"--header[ =]\S+", error) == [f"{advice},"]  # it names no column


def test_no_header_is_suggested_that_drops_a_column_of_rates(run):
    rows = "Radio A,Radio B,Delivery A->B (%),Delivery B->A (%)\nRoof,Barn,95,91\nBarn,Mill,80,71\nMill,Roof,60,77\n"
    Path("mesh.csv").write_text(rows)
    assert "twice if each direction has a column" in run("design", "mesh.csv").stderr
    assert run("design", "mesh.csv", "--header", "source,target,delivery,delivery").status == 0


def test_one_error_names_the_headers_of_both_tables_and_both_apply(run, short_searches):
    write_survey(RADIOS[:5], header="source,target,heard")
    rows = "".join(f"{name},{'north' if k < 2 else 'south'},{k},7\n" for k, name in enumerate(RADIOS[:5]))
    Path("counts.csv").write_text(f"sensor,region,car,bus\n{rows}")
    refused = run(*DESIGN, "--label-counts", "counts.csv")
    headers = re.findall(r"--header \S+", refused.stderr)
    headers.remove("--header source,target,-")
    assert headers == ["--header source,target,delivery", "--header node,-,count,count"]
    for order in (headers, headers[::-1]):
        done = run(*DESIGN, "--label-counts", "counts.csv", *" ".join(order).split())
        assert done.status == 0
        assert "bus as count; ignored: region" in done.stderr
        assert all(header in done.stdout for header in headers)


def test_train_applies_the_header_of_the_graph_and_that_of_the_links(run):
    pairs = ["a,b", "b,c", "c,a"]
    Path("graph.csv").write_text("".join(f"7,{pair}\n" for pair in pairs))
    Path("links.csv").write_text("".join(f"1Mbit/s,{pair}\n1Mbit/s,{pair[::-1]}\n" for pair in pairs))
    Path("named.csv").write_text("bandwidth,source,target\n" + Path("links.csv").read_text())
    train = ("train", "graph.csv", "--steps", "2", "--step-time", "1ms", "--json")
    of_graph, of_links = "--header=-,source,target", "--header=bandwidth,source,target"
    expected = json.loads(run(*train, of_graph, "--links", "named.csv").stdout)["predicted_seconds"]
    for order in ((of_graph, of_links), (of_links, of_graph)):
        assert json.loads(run(*train, *order, "--links", "links.csv").stdout)["predicted_seconds"] == expected


def test_train_takes_headers_for_both_the_graph_and_the_rates(run):
    pairs = ["a,b", "b,c", "c,a"]
    Path("graph.csv").write_text("".join(f"7,{pair}\n" for pair in pairs))
    Path("rates.csv").write_text("".join(f"{pair},0.5\n" for pair in pairs))
    of_graph = "--header=-,source,target"
    options = ("--steps", "2", "--link-failures", "rates.csv", "--header=source,target,delivery")
    assert run("train", "graph.csv", of_graph, *options, "-o", "run").status == 0
    assert Schedule.load("run/schedule.json").rule.link_failures == 0.5
    assert run("design", "graph.csv", of_graph, "-o", "graph.json").status == 0
    assert run("train", "graph.json", *options).status == 0


def test_train_takes_the_headers_that_design_took(run, short_searches):
    rows = "".join(f"{RADIOS[k]},{RADIOS[(k + 1) % 4]},{k + 2.5},0.8\n" for k in range(4))
    Path("links.csv").write_text(f"sensor_a,sensor_b,distance_m,delivery_rate\n{rows}")
    classes = ",".join("jihgfedcba")
    counts = [",".join(str((3 * k + label) % 7) for label in range(10)) for k in range(4)]
    for name, heading, region in (("counts.csv", "region,", "north,"), ("clean.csv", "", "")):
        rows = "".join(f"{radio},{region}{row}\n" for radio, row in zip(RADIOS, counts, strict=False))
        Path(name).write_text(f"node,{heading}{classes}\n{rows}")
    design = ("design", "links.csv", "--for", "training", "--max-degree", "1", "-o", "rounds.json")
    advice = run(*design, "--header", "source,target,weight,delivery").stdout
    train = [*shlex.split(re.search(r"topokit (train .*--link-failures.*)", advice)[1]), "--steps", "3", "--json"]
    expected = json.loads(run(*with_options(train, "--partition", "clean.csv")).stdout)["loss"]

    on_counts = with_options(train, "--partition", "counts.csv")
    header = re.search(r"--header \S+", run(*on_counts).stderr)[0].split()
    assert "with --partition" in run(*train, *header).stderr
    assert json.loads(run(*on_counts, *header, "--out", "run").stdout)["loss"] == expected
    assert json.loads(run("train", "run/run.toml", "--json").stdout)["loss"] == expected
    on_ranks = run(*on_counts, *header, "--processes", "2")
    assert json.loads(on_ranks.stdout)["loss"] == pytest.approx(expected, rel=1e-6)
