"""The manual's table of how well the steady distance predicts training, and what the manual concludes from it."""

from dataclasses import replace

import pytest
from reproduce_ways import Runs
from results_page import RAW_PAGE, documented
from topology_measures import gain_on_digits, held_out, table_of
from topology_runs import FITTED, HELD_OUT, RESULTS, perform
from training_runs import Results

STORED = Runs(Results(RESULTS), lambda run: pytest.fail(f"this run is not stored: {run}"))


@pytest.mark.slow
def test_the_manual_shows_the_stored_runs():
    table = table_of([setting.summary for setting in held_out(STORED)])
    assert documented({"training": table}, RAW_PAGE) == {RAW_PAGE: RAW_PAGE.read_text()}


@pytest.mark.integration
def test_designing_for_training_lowers_the_loss_on_sorted_digits():
    assert gain_on_digits(STORED) >= 0.15


@pytest.mark.slow
@pytest.mark.parametrize("first", [FITTED["sorted digits"], HELD_OUT["quadratic"]])
def test_a_stored_run_can_be_repeated(first):
    run = STORED.tuned(replace(STORED.tuned(first), topology="epidemic:peers=4"))
    assert perform(run).last("loss") == pytest.approx(STORED.loss(run, 1).mean, rel=0.05)
