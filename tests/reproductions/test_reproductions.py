"""Every experiment in small, and the documentation against the stored results."""

from argparse import Namespace
from dataclasses import replace
from functools import partial
from importlib import import_module

import outer_tasks
import pytest
import reproduce_outer
import reproduce_topologies
import reproduce_training
from results_page import documented, run
from training_runs import FIGURES, Results, Run, load, perceptron, perform

pytestmark = pytest.mark.integration

REPRODUCTIONS = {
    module.__name__.removeprefix("reproduce_"): module.REPRODUCTION for module in (reproduce_training, reproduce_outer)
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


@pytest.mark.slow
def test_every_kind_of_run_can_be_done_again():
    kinds = {}
    for kept in sorted(Results(REPRODUCTIONS["training"].results).found.values(), key=lambda kept: kept.run["nodes"]):
        kinds.setdefault((kept.run["algorithm"], kept.run["topology"]), kept)
    for kept in kinds.values():
        small = {"steps": 6, "every": 3, "hidden": 4, "batch_size": 4, "data": "digits"}
        done = perform(Run(**kept.run | small | {"start": min(kept.run["start"], 4)}), None)
        assert done.columns.keys() >= kept.columns.keys(), kept.run


@pytest.mark.parametrize("name", REPRODUCTIONS)
def test_the_documentation_holds_what_has_been_run(name):
    experiment = REPRODUCTIONS[name]
    results = Results(experiment.results)
    seeds = experiment.seeds(results)
    assert len(seeds) >= 3
    assert {one.key for stage in experiment.stages(results, seeds) for one in stage} <= results.found.keys()
    for path, text in documented(experiment.tables(results, seeds)).items():
        assert path.read_text() == text, f"{path}: run reproduce_{name}.py --draw"
    assert all((FIGURES / file).exists() for file in experiment.figures(results, seeds))
    for table in experiment.tables(results, seeds[:1]).values():  # as with --seeds 1
        assert {len(row) for row in table.rows} == {len(table.head)}


@pytest.mark.slow
def test_the_documentation_holds_the_tables_of_topologies():
    for path, text in documented(reproduce_topologies.tables(), reproduce_topologies.PAGE).items():
        assert path.read_text() == text, "run make reproduce NAME=topologies"


@pytest.mark.parametrize("name", REPRODUCTIONS)
def test_data_is_given_by_path(name, tmp_path, capsys):
    option = f"--{REPRODUCTIONS[name].data.lower()}"
    assert import_module(f"reproduce_{name}").main([option, str(tmp_path / "nowhere")]) == 1
    assert "nowhere is not a folder; give the folder that holds" in capsys.readouterr().err


def test_twelve_methods_rank_as_published():
    results = Results(reproduce_training.REPRODUCTION.results)
    assert reproduce_training.correlation(reproduce_training.lines(results, range(3))) > 0.9


def test_what_the_page_claims_of_outer_steps():
    results = Results(reproduce_outer.REPRODUCTION.results)
    tables = reproduce_outer.tables(results, range(3))
    rows = [*tables["outer"].rows, *tables["outer-long-rounds"].rows]
    above_averaging, above_diloco = ([float(row[k].removesuffix(" %")) for row in rows] for k in (-2, -1))
    assert len(rows) == 17
    assert max(above_averaging) < 0
    assert max(above_diloco) < 0
    assert sum(float(diloco) > float(averaging) for averaging, diloco in (row[-5:-3] for row in rows)) == 7
    methods = reproduce_outer.methods(results, range(3), reproduce_outer.GPT)
    sparse, dense = ([run.last("loss") for run in results.of(methods[m])] for m in ("`sparse-isoloco`", "DiLoCo"))
    assert len(sparse) == len(dense) == 3
    assert max(sparse) < min(dense)


def test_a_run_that_cannot_be_is_told_and_the_others_are_done(tmp_path, capsys):
    good = replace(reproduce_training.plan([0])[3], nodes=6, start=0, steps=2, data="digits")
    runs, options = [replace(good, topology="hypercube"), good], in_this_process(tmp_path)
    assert run(replace(REPRODUCTIONS["training"], stages=lambda *_: [runs]), options) == 1
    assert "hypercube needs a power of two, got 6" in capsys.readouterr().err
    assert list(Results(options.results).found) == [good.key]
