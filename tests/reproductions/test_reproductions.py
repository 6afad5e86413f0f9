"""Every experiment in small, the documentation against the results that it keeps, and the arithmetic by hand."""

import json
import shutil
from argparse import Namespace
from dataclasses import replace
from functools import partial
from importlib import import_module

import outer_tasks
import pytest
import reproduce_acid
import reproduce_compression
import reproduce_learned
import reproduce_outer
import reproduce_topologies
import reproduce_training
import training_heterogeneity
import training_search
import training_teleportation
from reproduce_compression import D_SGD, MODELS, SENT, SPARQ, SQUARM, Line
from results_page import documented, run
from training_runs import FIGURES, Result, Results, Run, Spread, load, perceptron, perform

REPRODUCTIONS = {
    module.__name__.removeprefix("reproduce_"): module.REPRODUCTION
    for module in (reproduce_training, reproduce_compression, reproduce_acid, reproduce_learned, reproduce_outer)
}
OUTER = reproduce_outer.Setup("digits", "digits", 6, 8, (0.01, 0.02), ((2, 3),), trials=1, stressed=((2, 3),))


def in_this_process(folder):
    return Namespace(folder=folder, results=folder / "results.jsonl", processes=1, seeds=1, draw=False)


def test_an_experiment_runs_once_and_goes_on_after_an_interruption(tmp_path, capsys, monkeypatch):
    task = outer_tasks.Task(lambda folder: load("digits", None, 4), partial(perceptron, hidden=4))
    monkeypatch.setitem(outer_tasks.TASKS, OUTER.task, task)
    parts = {part: partial(getattr(reproduce_outer, part), setups=[OUTER]) for part in ("stages", "tables")}
    experiment, options = replace(reproduce_outer.REPRODUCTION, **parts), in_this_process(tmp_path)
    assert run(experiment, options) == 0
    progress, _, tables = capsys.readouterr().out.partition("\n\n")
    assert progress.count("loss ") == len(options.results.read_text().splitlines())
    options.results.write_text(options.results.read_text()[:-100])  # an interruption cut the last line short
    assert run(experiment, options) == 0
    again, _, same = capsys.readouterr().out.partition("\n\n")
    assert again.startswith("[1/1]")
    assert same == tables


@pytest.mark.parametrize("name", ["training", "compression", "acid", "learned"])
def test_every_kind_of_run_can_be_done_again(name):
    kinds = {}
    for kept in sorted(Results(REPRODUCTIONS[name].results).found.values(), key=lambda kept: kept.run["nodes"]):
        kinds.setdefault((kept.run["algorithm"], kept.run["topology"], *kept.run.get("options", ()), *kept.teams), kept)
    for kept in kinds.values():
        small = {"steps": 6, "every": 3, "hidden": 4, "batch_size": 4, "data": "digits"}
        done = perform(Run(**kept.run | small | {"start": min(kept.run["start"], 4)}), None)
        assert done.columns.keys() >= kept.columns.keys() - {"silent_per_node"}, kept.run
        assert done.teams.keys() == kept.teams.keys()


@pytest.mark.parametrize(
    "name", ["training", "compression", "acid", "outer", pytest.param("learned", marks=pytest.mark.slow)]
)
def test_the_documentation_holds_what_has_been_run(name, tmp_path):
    experiment = REPRODUCTIONS[name]
    results = Results(shutil.copyfile(experiment.results, tmp_path / "results.jsonl"))  # stages add missing graphs
    seeds = experiment.seeds(results)
    assert len(seeds) >= 3
    assert {one.key for stage in experiment.stages(results, seeds) for one in stage} <= results.found.keys()
    for path, text in documented(experiment.tables(results, seeds)).items():
        assert path.read_text() == text, f"{path}: run reproduce_{name}.py --draw"
    assert all((FIGURES / file).exists() for file in experiment.figures(results, seeds))
    for table in experiment.tables(results, seeds[:1]).values():  # as with --seeds 1
        assert {len(row) for row in table.rows} == {len(table.head)}


def test_the_documentation_holds_the_tables_of_topologies():
    for path, text in documented(reproduce_topologies.tables(), reproduce_topologies.PAGE).items():
        assert path.read_text() == text, "run make reproduce NAME=topologies"


@pytest.mark.parametrize("name", REPRODUCTIONS)
def test_data_is_given_by_path(name, tmp_path, capsys):
    option = f"--{REPRODUCTIONS[name].data.lower()}"
    assert import_module(f"reproduce_{name}").main([option, str(tmp_path / "nowhere")]) == 1
    assert "nowhere is not a folder; give the folder that holds" in capsys.readouterr().err


def test_what_the_page_claims():
    found = {name: Results(experiment.results) for name, experiment in REPRODUCTIONS.items()}
    assert training_heterogeneity.correlation(training_heterogeneity.lines(found["training"], range(3))) > 0.9
    cells = training_teleportation.cells(found["training"], range(3))
    few = "TELEPORTATION, 4 on a ring"
    assert cells[few, 256].steps.mean < 1.5 * cells[few, 8].steps.mean
    assert cells["ring, D-SGD", 64].missed == 3
    searched = training_search.losses(found["training"], range(3))
    assert max(one.factor for one in searched.values()) <= 2
    for deal in reproduce_compression.TARGET:
        lines = reproduce_compression.lines(found["compression"], range(3), deal)
        assert reproduce_compression.saves(lines[SQUARM.name], lines[D_SGD.name], 50)[-1]


def test_what_the_page_claims_of_outer_steps():
    results = Results(reproduce_outer.REPRODUCTION.results)
    tables = reproduce_outer.tables(results, range(3))
    rows = [*tables["outer"].rows, *tables["outer-long-rounds"].rows]
    above_averaging, above_diloco = ([float(row[k].removesuffix(" %")) for row in rows] for k in (-2, -1))
    assert len(rows) == 17
    assert max(above_averaging) < 0
    assert sum(percent < 0 for percent in above_diloco) == 16
    methods = reproduce_outer.methods(results, range(3), reproduce_outer.GPT)
    sparse, dense = ([run.last("loss") for run in results.of(methods[m])] for m in ("`sparse-isoloco`", "tuned DiLoCo"))
    assert len(sparse) == len(dense) == 3
    assert max(sparse) < min(dense)


def test_a_run_that_cannot_be_is_told_and_the_others_are_done(tmp_path, capsys):
    good = replace(training_teleportation.plan([0])[0], nodes=6, steps=2, data="digits")
    runs, options = [replace(good, topology="hypercube"), good], in_this_process(tmp_path)
    assert run(replace(REPRODUCTIONS["training"], stages=lambda *_: [runs]), options) == 1
    assert "hypercube needs a power of two, got 6" in capsys.readouterr().err
    assert list(Results(options.results).found) == [good.key]


# By hand


def result(run, **columns):
    return Result(json.loads(run.key), columns, {}, [], 0.0, "2000-01-01")


def line_of(method, models, sent, averaged=None):
    """A line of one seed with evaluations of the nodes' models every ten steps."""
    columns = {"step": [10 * k for k in range(len(models))], MODELS: models, SENT: sent, "accuracy": averaged or models}
    return Line(method, [result(reproduce_compression.run_of(method, "iid", 0.1, 0), **columns)])


def test_the_rate_is_chosen_by_the_nodes_models(tmp_path):
    results = Results(tmp_path / "none")
    for trial, value in zip(reproduce_compression.trials(D_SGD, "iid"), (0.5, 0.7, 0.7, 0.6, None), strict=True):
        assert reproduce_compression.chosen(results, D_SGD, "iid") is None
        results.add(result(trial, **{MODELS: [0.1, value], "accuracy": [0.1, trial.lr]}))  # the last diverged
    assert reproduce_compression.chosen(results, D_SGD, "iid") == 0.06


def test_steps_and_bytes_to_an_accuracy():
    line = line_of(SPARQ, [0.1, 0.5, 0.8, 0.7], [0, 100, 200, 300])
    assert [spread.mean for spread in line.reaching(0.75)] == [20, 200]
    assert line.reaching(0.9) is None
    assert (line.within(150).mean, line.within(300).mean) == (50, 80)


@pytest.mark.parametrize(
    ("sent", "models", "averaged", "met"),
    [(20, 0.89, 0.89, True), (21, 0.89, 0.89, False), (20, 0.88, 0.90, False), (20, 0.90, 0.88, False)],
)
def test_a_saving_counts_only_within_a_point_of_both_accuracies(sent, models, averaged, met):
    line, base = line_of(SQUARM, [models], [sent], [averaged]), line_of(D_SGD, [0.895], [1000])
    assert reproduce_compression.saves(line, base, 50)[-1] is met


def test_what_acceleration_is_worth():
    def runs(distance, *models):
        steps = {"step": [0, 1, 2, 3], "consensus_distance": [100.0, 100.0, distance, distance]}
        return [Result({}, steps | {MODELS: [value]}, {}, [], 0.0, "") for value in models]

    claim = reproduce_acid.claim(runs(2.1, 0.90, 0.92), runs(2.0, 0.905, 0.927))
    assert claim == ["1.050", "met", "-0.60 ± 0.10", "not met"]
    assert Spread([1.0, 2.0, 3.0]).text(2) == "2.00 ± 1.00"
    assert training_search.Losses({1: 3.0, 2: 1.0, 4: 2.0}, {1: 3.0, 2: 1.5, 3: 1.0, 4: 2.0}).factor == 1.5
