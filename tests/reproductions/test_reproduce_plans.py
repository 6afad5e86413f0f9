"""The planner's constants and choices against the training runs that the documentation keeps."""

from math import inf
from statistics import median

import pytest
from reproduce_plans import (
    CELLS,
    RESULTS,
    Point,
    auto_errors,
    cells_of,
    choices,
    errors,
    factors,
    fit,
    fit_auto,
    fit_scaling,
    points,
    scaling_errors,
    steps_to,
    tables,
)
from results_page import documented
from training_runs import Result, Results
from tuned_steps import Counts, best_rate

from topokit.planner.steps import CALIBRATION, EXACT, GOSSIP, ISOTROPY_STEPS, SCALING, Effect

pytestmark = pytest.mark.integration


@pytest.fixture(scope="module")
def results():
    return Results(RESULTS)


def test_steps_to_a_loss_lie_between_evaluations():
    found = Result(
        run={}, columns={"step": [0, 10, 20], "loss": [3.0, 2.0, 1.0]}, teams={}, notes=[], seconds=0, day=""
    )
    assert [steps_to(found, target) for target in (4, 2.5, 1, 0.5)] == [0, 5, 20, inf]


def test_the_fit_finds_the_constants_that_factors_were_made_with():
    true = Effect(0.05, 0.8, 1.5, 2.0, 0.4), Effect(0.05, 0.8, 0.9, 1.5, 0.5)
    made = [
        Point(exact, z, noise, pull, true[exact](noise, pull, z), 10)
        for exact in (False, True)
        for z in (0, 0.3, 1)
        for noise, pull in ((0.5, 0.7), (2, 5), (7, 80))
    ]
    for effect, expected in zip(fit(made), true, strict=True):
        assert effect == pytest.approx(expected, rel=1e-3)


def test_the_planner_has_the_constants_of_the_fit(results):
    found = list(points(results, cells_of("digits")))
    refitted, own = errors(*fit(found), found), errors(GOSSIP, EXACT, found)
    assert sum(map(abs, own)) == pytest.approx(sum(map(abs, refitted)), rel=0.02)


@pytest.mark.slow
@pytest.mark.parametrize(("task", "number"), [("digits", 60), ("mnist", 30)])
def test_choices_are_near_the_best_and_not_behind_an_all_reduce(results, task, number):
    made = choices(results, task)
    assert len(made) == number
    assert sum(over <= 1.05 for over, _ in made) >= 0.8 * number
    assert max(over for _, over in made) <= 1.25


def test_the_planner_has_the_gain_of_auto_from_the_fit():
    assert fit_auto(Counts()) == pytest.approx(ISOTROPY_STEPS, rel=0.02)
    assert median(map(abs, auto_errors(ISOTROPY_STEPS, Counts()))) < 0.15


def test_the_planner_has_the_scaling_of_the_fit():
    assert fit_scaling(Counts()) == pytest.approx((CALIBRATION, *SCALING), rel=0.02)
    assert median(map(abs, scaling_errors((CALIBRATION, *SCALING), Counts()))) < 0.1


@pytest.mark.parametrize("start", [0.25, 2, 32])
def test_the_search_finds_the_best_rate_from_either_side(start):
    assert best_rate(lambda rate, _: rate + 4 / rate, start) == (4, 2)


def test_every_cell_has_been_run(results):
    assert all(set(factors(results, cell)) == {run.method for run in cell.runs(0)} for cell in CELLS)


@pytest.mark.slow
def test_the_documentation_holds_what_has_been_run(results):
    for path, text in documented(tables(results)).items():
        assert path.read_text() == text
