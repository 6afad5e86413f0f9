"""The manual's table of losses on given links, and what the manual concludes from it."""

from statistics import mean

import pytest
from link_runs import RESULTS, SETTINGS, perform
from reproduce_links import RIVALS, ROUNDS, SKEWED, designs, extra_loss, outcomes, pages
from reproduce_ways import Runs
from training_runs import Results

pytestmark = pytest.mark.integration

STORED = Runs(Results(RESULTS), lambda run: pytest.fail(f"this run is not stored: {run}"))


def test_the_manual_shows_the_stored_runs():
    for path, text in pages(STORED).items():
        assert path.read_text() == text


def test_more_rounds_come_closer_to_the_all_reduce_than_each_rival():
    rows = [outcomes(STORED, name) for name in SKEWED]
    one, two, four, *rivals = (mean(extra_loss(row, column) for row in rows) for column in (*ROUNDS, *RIVALS))
    assert four < two < one
    assert four < min(3, *rivals)


@pytest.mark.parametrize("length", ["", ", short"])
def test_with_one_round_the_design_is_about_as_good_as_its_pairs_with_halves(length):
    for row in (designs(STORED, name) for name in SETTINGS):
        assert row[f"one round{length}"].loss.mean < 1.05 * row[f"halves{length}"].loss.mean


@pytest.mark.slow
def test_a_stored_run_can_be_repeated():
    run = outcomes(STORED, "triangular lattice, sorted labels")["four rounds"].run
    assert perform(run).last("loss") == pytest.approx(STORED.loss(run, 1).mean, rel=0.05)
