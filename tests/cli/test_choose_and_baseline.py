"""``--choose`` and ``--baseline`` in `train`, `compare-runs` and Python."""

import csv
import io
import json
from pathlib import Path
from statistics import fmean

import pytest
import torch
from scipy import stats

from topokit import design_matrix
from topokit.errors import InputError
from topokit.schedule.recipe import with_recipe
from topokit_trainer import compare_runs, sweep

from support.cases.problems import blobs, linear
from support.commands.quick_commands import leave_unpainted

PROBLEM = {"nodes": 4, "problem": "quadratic:dimension=3,sigma=1,zeta=1", "steps": 6, "lr": 0.003, "seed": [0, 1]}
MOMENTA = {"momentum": [0.0, 0.5], "choose": "momentum"}
DIGITS = ("-n", 4, "--steps", 10, "--batch-size", 4, "--gradients", "loop", "--average-only")


class Wrapped(torch.nn.Sequential):
    pass


@pytest.fixture(autouse=True)
def no_plots(monkeypatch):
    leave_unpainted(monkeypatch)


def cells(table):
    return table.table(["lr", "momentum", "distance"])


@pytest.mark.parametrize(
    ("options", "reason"),
    [
        ({"choose": "momentum"}, "has no values; pass its values too"),
        ({"choose": "momentun", "momentum": [0, 0.5]}, "did you mean 'momentum'"),
        ({"choose": "seed"}, "mean over all its seeds"),
        ({"choose": "problem"}, "not comparable"),
        ({"choose": 3}, "takes the names of options"),
        ({"methods": {"A": {"choose": "momentum"}, "B": {"momentum": [0, 0.5]}}}, "A: --choose names 'momentum'"),
        (MOMENTA | {"baseline": "star"}, "the rows are 'ring'"),
    ],
)
def test_mistakes_are_refused_before_training(options, reason):
    steps = []
    with pytest.raises(InputError, match=reason):
        sweep("ring", on_step=steps.append, **PROBLEM | options)
    assert not steps


def test_a_single_run_has_no_baseline(run):
    assert "a single run has no other row" in run("train", "ring", "-n", 4, "--baseline", "ring").stderr


@pytest.mark.integration
def test_the_validation_loss_chooses_and_all_formats_agree(run):
    words = ("train", "ring", "star", *DIGITS, "--seed", "0,1,2", "--momentum", "0,0.9", "--choose", "momentum")
    runs = json.loads(run(*words, "--out", "runs", "--baseline", "ring", "--json").stdout)
    accuracies = {}
    for method in ("ring", "star"):
        candidates = [
            [one for one in runs if (one["method"], one["choice"]) == (method, {"momentum": m})] for m in (0, 0.9)
        ]
        best = min(candidates, key=lambda seeds: fmean(one["validation_loss"] for one in seeds))
        assert best == [one for one in runs if one["chosen"] and one["method"] == method]
        accuracies[method] = [one["accuracy"] for one in best]
    difference = best[0]["difference"]
    ends = (difference["low"], difference["high"])
    assert ends == pytest.approx(stats.ttest_rel(accuracies["star"], accuracies["ring"]).confidence_interval())

    again = ("compare-runs", "runs", "--baseline", "ring")
    assert [one["difference"] for one in json.loads(run(*again, "--json").stdout)] == [
        one["difference"] for one in runs
    ]
    _, star = csv.DictReader(io.StringIO(run(*again, "--csv").stdout))
    assert float(star["momentum"]) == best[0]["choice"]["momentum"]
    assert (float(star["accuracy difference low"]), float(star["accuracy difference high"])) == ends
    assert compare_runs("runs").differences("ring") == {"star": (difference["mean"], *ends)}
    assert run(*again, "--latex").stdout == run(*words, "--out", "runs", "--baseline", "ring", "--latex").stdout
    assert "paired test of 3 seeds" in run(*again).stderr


@pytest.mark.integration
def test_each_value_tunes_its_own_rate_also_in_shards(tmp_path):
    options = PROBLEM | {"lr": "tune", "momentum": [0.0, 0.5]}
    separate = sweep("ring", **options).to_pandas()
    best = separate.loc[separate["distance to optimum"].idxmin()]
    for shard in ("0/2", "1/2"):
        table = sweep("ring", choose="momentum", shard=shard, out=tmp_path, **options)
    [row] = table.to_pandas().to_dict("records")
    assert (f"ring-momentum={row['momentum']:g}", row["lr"]) == (best["run"], best["lr"])
    assert row["distance to optimum"] == best["distance to optimum"]
    assert cells(compare_runs(tmp_path)) == cells(table)


@pytest.mark.integration
def test_a_method_chooses_in_its_own_table(run):
    Path("own.toml").write_text(
        'schedule = "ring"\nnodes = 4\nproblem = "quadratic"\nsteps = 4\nlr = 0.003\nbaseline = "Plain"\n'
        '[methods.Plain]\n[methods.Heavy]\nmomentum = [0.1, 0.5]\nchoose = "momentum"\n'
        '[methods.Graph]\nschedule = ["star", "complete"]\nchoose = ["schedule"]\n'
        "[methods.Both]\nmomentum = [0.1, 0.5]\n"
    )
    runs = json.loads(run("train", "own.toml", "--json").stdout)
    shown = {one["method"]: list(one.get("choice", ())) for one in runs if one["chosen"]}
    both = {"Both, momentum=0.1": [], "Both, momentum=0.5": []}
    assert shown == {"Plain": [], "Heavy": ["momentum"], "Graph": ["schedule"], **both}
    assert sum(one["difference"] is not None for one in runs) == 4


@pytest.mark.integration
def test_editing_the_values_trains_only_new_ones_and_leaves_no_stale_rival(tmp_path):
    def repeat(**changes):
        steps = []
        table = sweep("ring", out=tmp_path, on_step=steps.append, **PROBLEM | MOMENTA | changes)
        return table, len(steps) // (2 * PROBLEM["steps"])

    assert repeat(choose=None)[1] == 2
    table, trained = repeat()
    assert (list(table.methods), trained) == (["ring"], 0)
    assert cells(compare_runs(tmp_path)) == cells(table)
    table, trained = repeat(momentum=[0.0, 0.1])
    assert trained == 1
    assert list(compare_runs(tmp_path).methods) == ["ring", "ring-momentum=0.5"]
    assert cells(compare_runs(tmp_path))[1][0] == cells(table)[1][0]


@pytest.mark.integration
def test_values_of_two_experiments_do_not_compete(tmp_path):
    for steps in (2, 4):
        sweep("ring", out=tmp_path / str(steps), **PROBLEM | MOMENTA | {"steps": steps})
    assert [row[1] for row in compare_runs([tmp_path / "2", tmp_path / "4"]).table(["steps"])[1]] == [2, 4]


@pytest.mark.integration
@pytest.mark.parametrize("change", [{"nodes": 5}, {"weights": "laplacian"}, {"schedule": {"mine": "star"}}])
def test_values_on_other_graphs_are_not_averaged_as_seeds(tmp_path, change):
    options = PROBLEM | MOMENTA | {"schedule": {"mine": "path"}, "weights": "metropolis"}
    tables = [sweep(out=tmp_path / "a", **options), sweep(out=tmp_path / "b", **options | change)]
    joined = compare_runs([tmp_path / "a", tmp_path / "b"])
    assert [row[1:] for row in cells(joined)[1]] == [cells(table)[1][0][1:] for table in tables]


@pytest.mark.integration
def test_values_with_other_models_are_not_averaged_as_seeds(tmp_path):
    options = MOMENTA | {"nodes": 2, "steps": 2, "gradients": "loop", "data": blobs()}
    sweep("ring", model=linear, out=tmp_path / "a", **options)
    sweep("ring", model=lambda: Wrapped(linear()), out=tmp_path / "b", **options)
    joined = compare_runs([tmp_path / "a", tmp_path / "b"])
    assert [len(seeds) for seeds in joined.methods.values()] == [1, 1]


@pytest.mark.integration
def test_the_trigger_is_chosen_by_the_steps_to_the_target_and_shows_what_it_skips():
    options = {"nodes": 4, "steps": 40, "batch_size": 8, "lr": 0.3, "target_loss": 2.0, "gradients": "loop"}
    options |= {"algorithm": ["dsgd", "squarm-sgd"], "consensus_step": 0.5, "local_steps": 2, "momentum": 0.5}
    table = sweep("ring", trigger=["constant:1e9", "constant:1e-9"], choose="trigger", **options)
    never, always = table.records[1:]
    assert (never.skipped_messages, always.skipped_messages) == (1, 0)
    best = min(never, always, key=lambda run: [each.cost(run.rows[-1:]) for each in run.criteria])
    assert best.rows[-1]["steps_to_target"]
    assert table.table(["trigger", "skipped"])[1] == [
        ["ring-dsgd", None, None],
        ["ring-squarm-sgd", best.config.trigger, best.skipped_messages],
    ]


@pytest.mark.integration
def test_close_values_compete_too():
    table = sweep("ring", momentum=[0.9999, 0.99994], choose="momentum", **PROBLEM)
    assert len(table.methods["ring"]) == 2
    assert "momentum 0.99994: " in table.notes[0]


@pytest.mark.integration
def test_a_dropped_seed_stays_in_its_row_when_the_values_change(tmp_path):
    def seeds_by_row(**changes):
        sweep("ring", out=tmp_path, **PROBLEM | MOMENTA | changes)
        return {name: len(seeds) for name, seeds in compare_runs(tmp_path).methods.items()}

    assert seeds_by_row() == {"ring": 2}
    more = {"seed": 0, "momentum": [0.0, 0.5, 0.1]}
    assert seeds_by_row(**more) == {"ring": 2}
    assert seeds_by_row(**more, choose=None) == {"ring-momentum=0": 2, "ring-momentum=0.5": 2, "ring-momentum=0.1": 1}


def result_of_search(weight):
    """Return what one request has given on some machine."""
    return {"mine": with_recipe(design_matrix([[1 - weight, weight], [weight, 1 - weight]]), "one request")}


@pytest.mark.integration
def test_values_compete_although_their_shards_have_other_results_of_a_search(tmp_path):
    options = PROBLEM | MOMENTA | {"nodes": 2, "seed": 0}
    for shard, weight in enumerate((0.3, 0.31)):
        sweep(result_of_search(weight), out=tmp_path / "shards", shard=f"{shard}/2", **options)
    assert list(compare_runs(tmp_path / "shards").methods) == ["mine"]


@pytest.mark.integration
def test_two_results_of_a_search_are_not_averaged_as_seeds(tmp_path):
    options = PROBLEM | MOMENTA | {"nodes": 2, "seed": 0}
    sweep(result_of_search(0.3), out=tmp_path / "a", **options)
    sweep(result_of_search(0.31), out=tmp_path / "b", **options)
    joined = compare_runs([tmp_path / "a", tmp_path / "b"])
    assert [len(seeds) for seeds in joined.methods.values()] == [1, 1]
