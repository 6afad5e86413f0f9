"""``topokit train``: several runs in one command, the search for active nodes, and what a terminal shows meanwhile."""

import json
import sys
from statistics import mean, stdev

import pytest

from topokit import design
from topokit.pictures import plot_consensus
from topokit.schedule import Schedule
from topokit_trainer.runner.folder.stored_run import read_metrics

from support.commands.quick_commands import leave_unpainted
from support.runner.breaking import without_time

OPTIONS = ("--steps", 6, "--batch-size", 4, "--eval-every", 3, "--device", "cpu", "--gradients", "loop")


@pytest.fixture(autouse=True)
def schedules(run, tmp_path, monkeypatch):
    leave_unpainted(monkeypatch)
    for name in ("ring", "star"):
        design(name, 4).save(tmp_path / f"{name}.json")


@pytest.mark.integration
def test_runs_in_a_sweep_equal_the_same_runs_alone(run, tmp_path):
    words = ("train", "ring.json", "star.json", "--seed", "0,3", *OPTIONS, "--out", "runs")
    outcome = run(*words)
    assert outcome.status == 0, outcome.stderr
    found = {path.name: read_metrics(path) for path in (tmp_path / "runs").glob("*/")}
    assert set(found) == {"ring-seed0", "ring-seed3", "star-seed0", "star-seed3"}
    run("train", "star.json", "--seed", "3", *OPTIONS, "--out", "alone")
    assert without_time(found["star-seed3"]) == without_time(read_metrics(tmp_path / "alone"))
    losses = [found[f"star-seed{seed}"][-1]["loss"] for seed in (0, 3)]
    assert f"{mean(losses):.4g} ± {stdev(losses):.2g}" in outcome.stdout.splitlines()[2]

    # The same command goes on with what is missing.
    (tmp_path / "runs" / "ring-seed3").rename(tmp_path / "before")
    left = (tmp_path / "runs" / "ring-seed0" / "summary.json").stat().st_mtime_ns
    again = json.loads(run(*words, "--json").stdout)
    assert (tmp_path / "runs" / "ring-seed0" / "summary.json").stat().st_mtime_ns == left
    assert [(row["run"], row["schedule"], row["seed"]) for row in again[:2]] == [
        ("ring-seed0", "ring.json", 0),
        ("ring-seed3", "ring.json", 3),
    ]
    assert again[1]["loss"] == found["ring-seed3"][-1]["loss"]

    # What has ended is not taken for what is asked for now.
    changed = json.loads(run(*words, "--lr", "0.2", "--json").stdout)
    run("train", "ring.json", "--seed", "3", *OPTIONS, "--lr", "0.2", "--out", "changed")
    assert changed[1]["loss"] == read_metrics(tmp_path / "changed")[-1]["loss"] != again[1]["loss"]


def test_failed_run_is_reported_and_the_sweep_continues(run, tmp_path):
    (tmp_path / "runs").mkdir()
    (tmp_path / "runs" / "star-seed0").touch()  # where its folder would be
    outcome = run("train", "star.json", "ring.json", *OPTIONS, "--out", "runs")
    assert outcome.status == 1
    (error,) = (line for line in outcome.stderr.splitlines() if line.startswith("error"))
    assert error.startswith("error: star-seed0: ")
    assert [line.split()[0] for line in outcome.stdout.splitlines()] == ["run", "ring"]


def test_terminal_shows_a_progress_line_and_erases_it_at_the_end(run, monkeypatch):
    monkeypatch.setattr(sys.stderr, "isatty", lambda: True, raising=False)
    said = run("train", "ring.json", *OPTIONS).stderr
    assert "\rstep 2 of 6  " in said
    for line in said.rstrip("\n").split("\n"):
        assert line.rpartition("\r")[2].startswith(("device: cpu", "loss: ", "gradients", "step      ", "ring has "))
    assert "\r" not in run("--quiet", "train", "ring.json", *OPTIONS).stderr


@pytest.mark.slow
def test_the_search_for_active_nodes_marks_the_best_and_leaves_its_model(run, tmp_path):
    run("design", "--topology", "teleportation", "--nodes", "6", "--active", "2", "-p", "inner=ring", "-o", "s.json")
    search = ("train", "s.json", "--search-active", *OPTIONS)
    outcome = run(*search, "--out", "search")
    rows = [line.split() for line in outcome.stdout.splitlines()[1:]]
    assert [row[0] for row in rows] == ["1", "2", "6"]
    (best,) = (row[0] for row in rows if row[1] == "*")
    assert f"* best: {best} of 6 nodes active, mixing by ring" in outcome.stderr
    folder = tmp_path / "search"
    assert Schedule.load(folder / "schedule.json").rule.active == int(best)
    assert {"averaged-model.pt", "search.json", "together", "everyone"} <= {path.name for path in folder.iterdir()}
    found = json.loads(run("--quiet", *search, "--json").stdout)
    losses = {c["active"]: c["validation_loss"] for c in found["candidates"]}
    assert found["best"] == min(losses, key=losses.get) == int(best)


@pytest.mark.integration
def test_a_sweep_chooses_the_active_nodes_and_the_rate_by_the_mean_validation_loss(run, tmp_path):
    (tmp_path / "sweep.toml").write_text(
        'schedule = "ring"\nnodes = 4\nseed = [0, 1]\n[methods]\n'
        "plain = {}\nsearch = { search-active = true, lr = [0.01, 0.3] }\n"
    )
    words = ("train", "sweep.toml", *OPTIONS, "--out", "runs")
    outcome = run(*words, "--json")
    assert outcome.status == 0, outcome.stderr
    tried = {}
    for lr, seed in ((0.01, 0), (0.01, 1), (0.3, 0), (0.3, 1)):
        together, everyone = (
            read_metrics(tmp_path / "runs" / f"search-{part}-lr{lr}-seed{seed}")[-1]
            for part in ("together", "everyone")
        )
        for k, row in ((1, together["teams"]["k=1"]), (2, together["teams"]["k=2"]), (4, everyone)):
            tried.setdefault((lr, k), []).append(row)
    lr, k = min(tried, key=lambda choice: mean(row["validation_loss"] for row in tried[choice]))
    chosen = [row for row in json.loads(outcome.stdout) if row["chosen"]]
    assert [(row["method"], row.get("active")) for row in chosen] == [("plain", None)] * 2 + [("search", k)] * 2
    assert [row["loss"] for row in chosen[2:]] == [row["loss"] for row in tried[lr, k]]
    assert all("validation_loss" in row for row in chosen), "all methods train on the same data"
    assert f"search: lr {lr} with {k} active chosen by validation loss" in outcome.stderr
    again = run(*words)
    assert "10 runs had already finished" in again.stderr
    assert again.stdout.splitlines()[2].split()[:3] == ["search", str(lr), str(k)]
    assert run("compare-runs", "runs").stdout == again.stdout


@pytest.mark.slow
def test_named_topologies_use_the_learning_rate_with_the_best_validation_loss(run, tmp_path):
    outcome = run("train", "ring", "-n", 4, "--lr", "0,0.1,1e30", *OPTIONS, "--out", "runs", "--json")
    rows = json.loads(outcome.stdout)
    assert [(row["schedule"], row["chosen"]) for row in rows] == [("ring", False), ("ring", True), ("ring", False)]
    assert "ring: lr 0.1 chosen by validation loss" in outcome.stderr
    again = run("train", "runs/ring-lr0.1-seed0/run.toml", "--out", "again", "--json")
    assert json.loads(again.stdout)["validation_loss"] == rows[1]["validation_loss"]
    network = ("--against", "predicted", "--bandwidth", "1Gbit/s", "--step-time", "1ms")
    shown = run("compare-runs", "runs", "--latex", "--label", "a_b", "--plot", "p.pdf", *network)
    assert (shown.status, r"a\_b & 0.1 & 0." in shown.stdout) == (0, True)
    assert "--sigma" in run("compare", "ring", "-n", 4, "--from-run", "again").stderr


def test_labels_go_to_rows_by_name_or_in_order(run):
    run("train", "ring.json", "star.json", *OPTIONS, "--out", "runs")

    def compare(*labels):
        return run("compare-runs", "runs", *(f"--label={label}" for label in labels))

    def rows(*labels):
        return [line.split()[0] for line in compare(*labels).stdout.splitlines()[1:]]

    assert rows() == ["ring", "star"]
    assert rows("star=S", "ring=R") == ["R", "S"]
    assert rows("star=n=4") == ["ring", "n=4"]
    assert rows("n=4", "S") == ["n=4", "S"]
    assert "ring is labelled S" in compare("S", "R").stderr
    assert "'stra=S' names no row" in compare("ring=R", "stra=S").stderr
    assert "ring has two labels" in compare("ring=R", "ring=S").stderr
    assert "one label for each of ring, star" in compare("R").stderr


@pytest.mark.integration
@pytest.mark.parametrize("seeds", ["0", "0,1"])
def test_an_edited_algorithm_does_not_keep_its_old_results(run, tmp_path, monkeypatch, seeds):
    def train(*more):
        for module in ("edited", "edited_step"):  # as in a new process
            monkeypatch.delitem(sys.modules, module, raising=False)
        return run(
            "train", "ring.json", "--seed", seeds, *OPTIONS, "--algorithm", "edited:Mine", "--out", "runs", *more
        )

    monkeypatch.syspath_prepend(tmp_path)
    (tmp_path / "edited.py").write_text(
        "from topokit_trainer.runner.algorithms import Algorithm\nimport edited_step\n"
        "class Mine(Algorithm):\n    name = 'mine'\n    step = edited_step.step\n    def check(self, *_): pass\n"
    )
    descend = "def step(self, nodes, step):\n    nodes.descend(step)\n"
    (tmp_path / "edited_step.py").write_text(descend + "    nodes.mix(step)\n")
    first, again = train(), train()
    assert (first.status, again.status, again.stdout) == (0, 0, first.stdout)
    (tmp_path / "edited_step.py").write_text(descend)
    edited = train()
    assert "the code of algorithm (Mine.step)" in " ".join(edited.stderr.split())
    assert edited.status == (0 if "," in seeds else 1)  # a sweep trains again, and a single run is refused
    assert edited.stdout != first.stdout
    assert train("--overwrite").stdout not in ("", first.stdout)


def test_mistakes_in_settings_are_named(run, tmp_path):
    (tmp_path / "empty.TOML").write_text('schedule = ""\nnodes = 4\n')
    assert "the schedule is empty" in run("train", "empty.TOML").stderr
    refused = run("train", "ring.json", "--algorithm", "mine:Mine,beta=0.1,0.3")
    assert "mine:Mine,beta=0.1,mine:Mine,beta=0.3" in refused.stderr


def test_a_single_run_has_a_label_in_latex_and_its_name_in_a_pipe(run):
    asked = "train", "teleportation:active=2", "-n", 4, *OPTIONS
    assert "teleportation (active 2) & " in run(*asked, "--latex").stdout
    assert "teleportation:active=2 " in run(*asked).stdout


@pytest.mark.integration
def test_compare_runs_has_the_names_and_the_order_of_the_methods(run, tmp_path):
    methods = '"ring (ours)" = { schedule = "ring.json" }\n"D-SGD, star" = { schedule = "star.json" }\n'
    (tmp_path / "e.toml").write_text(f"[methods]\n{methods}")
    trained = run("train", "e.toml", *OPTIONS, "--out", "runs", "--latex").stdout
    assert [line.split(" & ")[0] for line in trained.splitlines()[4:6]] == ["ring (ours)", "D-SGD, star"]
    assert run("compare-runs", "runs", "--latex").stdout == trained
    # A row can also be named by its folders.
    shown = run("compare-runs", "runs", "--csv", "--columns", "steps", "--label", "D-SGD-star=B").stdout
    assert shown.splitlines() == ["run,seeds,steps,steps std", "ring (ours),1,6,", "B,1,6,"]
    assert "there is no column 'los s'" in run("compare-runs", "runs", "--columns", "los s").stderr
    # Another run in the same folder does not inherit the name.
    run("train", "ring.json", *OPTIONS, "--out", "runs/D-SGD-star-seed0", "--overwrite")
    assert "D-SGD, star" not in run("compare-runs", "runs").stdout


@pytest.mark.slow
def test_train_and_compare_runs_give_the_rows_the_same_styles(run, tmp_path, monkeypatch):
    drawn = []
    monkeypatch.setattr("topokit.pictures.save_figure", lambda figure, *_: drawn.append(figure))
    (tmp_path / "e.toml").write_text(
        'schedule = "ring.json"\n[methods]\nA = { algorithm = "gradient-tracking" }\nB = {}\n'
    )
    plot = ("--plot", "a.png", "--metric", "loss")
    run("train", "e.toml", *OPTIONS, "--out", "runs", *plot)
    run("compare-runs", "runs", *plot)
    trained, compared = ([(line.get_color(), line.get_marker()) for line in figure.axes[0].lines] for figure in drawn)
    assert trained == compared
    assert trained[1][0] != trained[0][0] == plot_consensus(design("ring", 4)).axes[0].lines[0].get_color()
