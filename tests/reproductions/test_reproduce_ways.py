"""The tuning of learning rates, runs on real ranks, and the tables that the manual shows."""

import json
from dataclasses import replace
from math import log2

import pytest
from reproduce_ways import PARTS, RESULTS, SMALL_GPT, Runs, perform, time_figure
from results_page import documented
from training_runs import Result, Results

from support.processes.hosts import namespaces_allowed

pytestmark = pytest.mark.integration


def with_best_rate(best, tmp_path, diverges_at=None):
    """Return runs whose loss is the distance from the best rate in doublings, plus their seed."""

    def made_up(run):
        loss = None if run.lr == diverges_at else abs(log2(run.lr / best)) + run.seed
        columns = {"seconds": [10.0], "loss": [loss]}
        return Result(json.loads(run.key), columns, {}, [], 0.0, "")

    return Runs(Results(tmp_path / "runs.jsonl"), made_up)


@pytest.mark.parametrize("best", [0.002, 0.016, 0.064])
def test_tuning_tries_both_neighbours_of_the_best_rate(best, tmp_path):
    runs = with_best_rate(best, tmp_path)
    assert runs.tuned(SMALL_GPT.on_ranks("ddp", 2)).lr == best
    assert {best / 2, 2 * best} <= {result.run["lr"] for result in runs.results.found.values()}


def test_tuning_lowers_a_rate_that_diverges(tmp_path):
    runs = with_best_rate(0.004, tmp_path, diverges_at=SMALL_GPT.lr)
    assert runs.tuned(SMALL_GPT.on_ranks("ddp", 2)).lr == 0.004
    assert max(result.run["lr"] for result in runs.results.found.values()) == SMALL_GPT.lr


def test_the_picture_shows_the_mean_of_the_seeds_at_the_best_rate(tmp_path):
    lines = time_figure(with_best_rate(0.001, tmp_path)).axes[0].lines
    assert [line.get_xydata().tolist() for line in lines] == [[[10.0, 0.5]]] * 6


@pytest.mark.slow
@pytest.mark.dist
def test_neither_the_link_nor_evaluations_change_the_loss(tmp_path):
    if not namespaces_allowed():
        pytest.skip("needs network namespaces")
    (tmp_path / "text.txt").write_text("all nodes send one message to one peer. " * 60)
    run = replace(SMALL_GPT, steps=6).on_ranks("overlap-int8", 2)
    first, last = perform(replace(run, every=3, options={"mbit": 100}), tmp_path).columns["loss"]
    assert last < first
    assert last == pytest.approx(perform(run, tmp_path).last("loss"), rel=1e-3)


@pytest.mark.parametrize("part", PARTS)
def test_the_manual_shows_the_stored_runs(part):
    stored = Runs(Results(RESULTS), perform=lambda run: pytest.fail(f"this run is not stored: {run}"))
    for path, text in documented({f"ways-{part}": PARTS[part](stored)}).items():
        assert path.read_text() == text
