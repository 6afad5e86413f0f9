"""The settings that `design --for training` prints, and the race that it saves."""

import csv
import json
import tomllib
from pathlib import Path

import networkx as nx
import numpy as np
import pytest

from topokit import Schedule, recommend
from topokit.network.losses import as_link_failures
from topokit.pictures import plot_steady_distance
from topokit.skew import as_label_counts
from topokit_trainer import compare_runs, plot_runs, sweep

NAMES = ["#1", "a, b", 'the "hub"', "né", "5", "x y"]
LINKS = {(0, 1): 0.1, (1, 2): 0.2, (2, 3): 0.3, (3, 4): 0.4, (4, 5): 0.15, (0, 2): 0.25, (3, 5): 0.35}
COUNTS = 40 * np.eye(6, 10, dtype=int) + 2
DESIGN = "design survey.csv --for training --max-degree 1 --label-counts counts.csv -o best.json"
SHORT = "--steps 2 --lr 0.1"


def write(name, rows):
    with Path(name).open("w", newline="", encoding="utf-8") as file:
        csv.writer(file, quoting=csv.QUOTE_NONNUMERIC).writerows(rows)


@pytest.fixture(autouse=True)
def files(run, always_short_searches):
    write("survey.csv", [["source", "target", "loss"], *([NAMES[u], NAMES[v], p] for (u, v), p in LINKS.items())])
    write("counts.csv", [["node", *range(10)], *([NAMES[k], *COUNTS[k].tolist()] for k in (3, 1, 5, 0, 4, 2))])


def succeed(run, command):
    outcome = run(*command.split())
    assert outcome.status == 0, outcome.stderr
    return outcome


def race():
    return tomllib.loads(Path("best-race/race.toml").read_text(encoding="utf-8"))


@pytest.mark.integration
def test_the_race_has_the_finalists_with_their_settings_and_the_conditions_of_the_design(run):
    ranking = json.loads(succeed(run, f"{DESIGN} --node-failures 0.05 --json").stdout)
    assert ranking["settings"] == ranking["ranking"][0]["settings"] == {"correct_drift": True}
    methods = race()["methods"]
    winner, _, matcha, all_links, limit = methods
    assert methods[winner] == {"schedule": "best.json", "correct-drift": True}
    assert (matcha.split()[0], all_links) == ("matcha", "all-links weights=learned")
    assert methods[limit]["algorithm"] == "allreduce"
    assert race()["node-failures"] == 0.05

    names = Schedule.load("best.json").names
    order = [NAMES.index(name) for name in names.labels]
    shares = as_label_counts(race()["partition"]).of_nodes(6, names).counts
    assert shares * 6 == pytest.approx(COUNTS[order] / 60)
    ends = np.argsort(order)[list(LINKS)]
    assert as_link_failures(race()["link-failures"], names).rates(*ends.T).tolist() == list(LINKS.values())


@pytest.mark.integration
def test_the_printed_lines_have_the_settings(run):
    printed = succeed(run, DESIGN).stdout
    assert "  topokit train best.json --correct-drift\n" in printed
    assert '  mixer = GossipMixer(model, "best.json", optimizer=optimizer, correct_drift=True)\n' in printed
    write("counts.csv", [["node", 0, 1], *([name, 7, 7] for name in NAMES)])
    assert '  topokit train best.json\n  mixer = GossipMixer(model, "best.json")\n' in succeed(run, DESIGN).stdout


@pytest.mark.integration
def test_a_new_design_removes_the_files_of_the_last_one_and_nothing_else(run):
    succeed(run, DESIGN)
    for name in ("mine.json", "race.pdf"):
        Path("best-race", name).write_text("kept")
    with Path("best-race/race.toml").open("a") as file:
        file.write('[methods.mine]\nschedule = "best-race/mine.json"\n')
    succeed(run, "design path -n 4 --for training --max-degree 1 -o best.json")
    used = {Path(method["schedule"]).name for method in race()["methods"].values()} - {"best.json"}
    assert {path.name for path in Path("best-race").iterdir()} == {*used, "race.toml", "mine.json", "race.pdf"}


@pytest.mark.integration
@pytest.mark.parametrize("own", ["best-race", "best-race/race.toml"])
def test_a_file_of_the_user_is_not_replaced(run, own):
    Path(own).parent.mkdir(exist_ok=True)
    Path(own).write_text("kept")
    outcome = run("design", "path", "-n", 4, "--for", "training", "-o", "best.json")
    assert outcome.status
    assert "best.json was saved, but not its race in best-race" in outcome.stderr
    assert Path(own).read_text() == "kept"


@pytest.mark.integration
@pytest.mark.parametrize("design", [DESIGN, "design --label-counts counts.csv --max-degree 2 -o best.json"])
def test_two_commands_give_a_table_and_a_figure(run, design):
    succeed(run, design)
    outcome = succeed(run, f"train best-race/race.toml {SHORT} --latex")
    assert outcome.stdout.count(r"\\") == 1 + len(race()["methods"])
    assert "by position" not in outcome.stderr
    assert Path("best-race/race.pdf").exists()


@pytest.mark.integration
def test_the_ranking_names_the_baselines_in_the_colours_of_the_race(run):
    graph = nx.Graph(list(LINKS))
    nx.write_edgelist(graph, "graph.txt", data=False)
    succeed(run, "design graph.txt --for training --max-degree 1 --link-failures 0.1 -o best.json")
    succeed(run, f"train best-race/race.toml {SHORT} --out runs")

    def colours(figure):
        (legend,) = figure.legends
        labels = (" ".join(text.get_text().split()) for text in legend.get_texts())
        return {label: line.get_color() for label, line in zip(labels, legend.get_lines(), strict=True)}

    ranked = colours(plot_steady_distance(recommend("graph.txt", goal="training", max_degree=1, link_failures=0.1)))
    raced = colours(plot_runs(compare_runs("runs")))
    assert "all-links weights=learned (baseline)" in ranked
    del ranked["other candidates"], raced["all-reduce without failures"]
    assert {label.split(" (")[0]: colour for label, colour in ranked.items()} == raced
    assert len(set(raced.values())) == len(raced)


@pytest.mark.integration
def test_a_curve_over_seeds_reaches_the_target():
    runs = sweep("ring", nodes=4, partition="dirichlet", lr=0.3, eval_every=2, target_loss=1.2, seed=[0, 1, 2])
    ends = [record.rows[-1]["step"] for record in runs.records]
    assert len(set(ends)) > 1
    step, loss = plot_runs(runs).axes[0].lines[0].get_xydata()[-1]
    assert step == pytest.approx(np.mean(ends))
    assert loss <= 1.2
