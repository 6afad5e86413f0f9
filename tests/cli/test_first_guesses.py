"""A form that one command accepts works in the others, and a near miss gets a suggestion."""

import json

import pytest

from support.commands.quick_commands import leave_unpainted

pytestmark = pytest.mark.integration


@pytest.fixture(autouse=True)
def edges(tmp_path):
    (tmp_path / "edges.csv").write_text("source,target\na,b\nb,c\nc,a\nc,d\n")


@pytest.mark.parametrize(
    "forms",
    [
        ["ring -n 8", "-t ring -n 8", "-n 8 --topology=ring"],
        ["ring-lattice:degree=6 -n 9", "-t ring-lattice:degree=6 -n 9", "-t ring-lattice -n 9 -p degree=6"],
        ["edges.csv", "--graph edges.csv", "edges.csv --weights metropolis"],
        ["edges.csv --weights laplacian", "--graph edges.csv --weights laplacian"],
        ["learned:degree=3 -n 6", "-t learned -p degree=3 -n 6"],
        ["-t learned -n 6"],
    ],
    ids=lambda forms: forms[0],
)
def test_all_commands_mean_the_same_schedule(run, rough_bounds, forms):
    hashes = set()
    for form in forms:
        for command in ("design", "analyze", "compare"):
            found = json.loads(run(command, *form.split(), "--json").stdout)
            hashes.add((found[0] if command == "compare" else found)["hash"])
        assert run("export", *form.split(), "--to", "sendrecv", "--output", "-").status == 0
    assert len(hashes) == 1


@pytest.mark.parametrize(
    "line",
    [
        "design -t learned -n 6 --max-degree 3 --time-limit 0.05",
        "design --learn -n 6 --degree 3 --time-limit 0.05",
        "design matcha --graph edges.csv",
        "active-nodes -n 16 --steps 100",
        "plot ring torus -n 16 --what spectra -o a.png",
        "plot --graph edges.csv --weights metropolis,fdla --spectra -o a.png",
        "train --graph edges.csv --weights laplacian -T 2",
        "train edges.csv --algorithm ad-psgd --steps 2",
        "train -t ring-lattice -p degree=4 -n 6 -p 1 --steps 2",
    ],
)
def test_alternative_spellings_of_commands_run(run, monkeypatch, line):
    leave_unpainted(monkeypatch)
    outcome = run(*line.split())
    assert outcome.status == 0, outcome.stderr


@pytest.mark.parametrize("weights", ["metropolis,laplacian", "metropolis --weights laplacian"])
def test_several_weightings_of_one_graph(run, weights):
    words = ["edges.csv", "--weights", *weights.split(), "--json"]
    # The Laplacian has the eigenvalues 0, 1, 3 and 4.
    expected = pytest.approx({"edges-4 (metropolis)": 1 / 4, "edges-4 (laplacian)": 2 / 5})
    analysed = map(json.loads, run("analyze", *words).stdout.splitlines())
    for reports in (analysed, json.loads(run("compare", *words).stdout)):
        assert {report["name"]: report["gap_per_round"] for report in reports} == expected


def test_the_value_of_an_option_is_never_respelled(run):
    assert json.loads(run("compare", "ring", "--label", "-t", "-n", 4, "--json").stdout)[0]["name"] == "-t"


@pytest.mark.parametrize("command", ["design", "design --learn --edges 3", "analyze", "compare", "compare --csv"])
def test_ignored_edge_weights_are_noted_once(run, tmp_path, command):
    (tmp_path / "g.csv").write_text("source,target,weight\na,b,5\nb,c,2\nc,a,1\n")
    done = run(*command.split(), "g.csv")
    assert (done.stdout + done.stderr).count("edges were ignored") == 1


@pytest.mark.parametrize(
    ("line", "meant"),
    [
        ("design rong -n 8", "'ring'"),
        ("design 12", "--nodes 12"),
        ("design -n 8 --degree 3", "'--max-degree'"),
        ("design --learn -n 8 --objective fidler", "'fiedler'"),
        ("analyze ring -n 8 --require exakt", "'exact'"),
        ("compare ring -n 8 --columns perod", "'period'"),
        ("analyze ring -n 8 --exact", "'--require exact'"),
        ("list topology", "'topologies'"),
        ("learn -n 8", "'design --learn'"),
    ],
)
def test_mistyped_command_or_option_gets_a_suggestion(run, line, meant):
    outcome = run(*line.split())
    assert outcome.status in (1, 2)
    assert f"did you mean {meant}?" in outcome.stderr
