"""Each metric has one value, in every command and function, and in every format."""

import csv
import io
import json
from pathlib import Path

import pytest

import topokit
from topokit.registry import TOPOLOGIES

pytestmark = [
    pytest.mark.integration,
    pytest.mark.filterwarnings("ignore:.*the steady distance is only an estimate"),
]

NODES = 8
NEEDED_PARAMETERS = {"teleportation": ":active=4", "circulant": ":offsets=3", "learned": ":degree=3,searches=1"}
FILES = ("lossy.csv", "four.json", "mean.json")
COLUMNS = ("gap_per_round", "worst_case_rounds", "messages_to_shrink", "steady_distance")


def prepare(what, run):
    """Return the argument for a topology or a file, and its number of nodes."""
    if what not in FILES:
        name = topokit.building.named.Name.read(what + NEEDED_PARAMETERS.get(what, ""))
        arguments = name.entry.arguments(name.parameters)
        nodes = next(n for n in range(NODES, 40) if name.entry.obstacle(n, **arguments) is None)
        return what + NEEDED_PARAMETERS.get(what, ""), nodes
    if what == "lossy.csv":
        Path(what).write_text("source,target,loss\na,b,0.5\nb,c,0.1\nc,d,0.2\nd,e,0\ne,a,0.3\n")
    else:
        goal = ["training", "--rounds-per-step", 4] if what == "four.json" else ["exact-mean"]
        assert run("design", "path", "-n", 5, "--for", *goal, "-o", what).status == 0
    return what, 5


def value_or_none(function, what, nodes):
    try:
        return function(what, nodes=nodes)
    except topokit.InputError:
        return None


def metrics_in_json(report):
    assert report["spectral_gap"] == report["gap_per_round"]
    worst_case = report["rounds_to_shrink"]["worst_case"]
    return [report["spectral_gap"], worst_case, report["messages"]["to_shrink"], report["steady_distance"]]


@pytest.mark.parametrize("what", [*TOPOLOGIES, *FILES])
def test_each_metric_is_equal_in_all_commands_and_functions(run, what):
    what, nodes = prepare(what, run)
    report = topokit.analyze(what, nodes=nodes)
    expected = [report.spectral_gap, report.worst_case_rounds, report.messages_to_shrink, report.steady_distance]
    chosen = ("--columns", ",".join(COLUMNS))
    (python_row,) = topokit.compare([what], nodes, columns=COLUMNS).rows
    (csv_row,) = csv.DictReader(io.StringIO(run("compare", what, "-n", nodes, "--csv", *chosen).stdout))
    answers = {
        "functions": [
            value_or_none(topokit.spectral_gap, what, nodes),
            value_or_none(topokit.worst_case_rounds, what, nodes),
            report.messages_to_shrink,
            value_or_none(topokit.steady_distance, what, nodes),
        ],
        "to_dict": metrics_in_json(report.to_dict()),
        "compare": [python_row[key] for key in COLUMNS],
        "analyze --json": metrics_in_json(json.loads(run("analyze", what, "-n", nodes, "--json").stdout)),
        "compare --json": metrics_in_json(json.loads(run("compare", what, "-n", nodes, "--json").stdout)[0]),
        "compare --csv": [float(csv_row[key]) if csv_row[key] else None for key in COLUMNS],
    }
    assert answers == dict.fromkeys(answers, pytest.approx(expected))
    if report.spectral_gap and report.spectral_gap < 0.99:
        assert f"{report.spectral_gap:.4g}" in dict(report.lines())["spectral gap"]
        checks = [run("analyze", what, "-n", nodes, "--min-gap", x * report.spectral_gap) for x in (0.99, 1.01)]
        assert [check.status for check in checks] == [0, 3]


@pytest.mark.parametrize("what", ["four.json", "mean.json"])
def test_each_row_has_the_rounds_per_step_of_its_design(run, what):
    prepare(what, run)
    table = topokit.compare([what, "ring"], columns=["distance"])
    designed, ring = table.rows
    assert (designed["rounds_per_step"], ring["rounds_per_step"]) == (4, 1)
    assert designed["steady_distance"] == topokit.steady_distance(what, rounds_per_step=4)
    assert ring["steady_distance"] == topokit.steady_distance("ring", 5, memory=table.memory)
