"""The manual's table of losses on given links, and what the manual concludes from it."""

from statistics import mean

import pytest
from link_runs import RESULTS, perform
from reproduce_links import SKEWED, extra_losses, outcomes, pages
from reproduce_ways import Runs
from training_runs import Results

pytestmark = pytest.mark.integration

STORED = Runs(Results(RESULTS), lambda run: pytest.fail(f"this run is not stored: {run}"))


def test_the_manual_shows_the_stored_runs():
    for path, text in pages(STORED).items():
        assert path.read_text() == text


def test_the_settings_remove_half_of_the_extra_loss_and_never_do_harm():
    extra = extra_losses(STORED)
    advised, plain = (mean(extra[name][column] for name in SKEWED) for column in ("one peer", "one peer, plain"))
    assert advised < min(plain / 2, 12)
    assert all(100 + row["one peer"] < 1.02 * (100 + row["one peer, plain"]) for row in extra.values())


@pytest.mark.slow
def test_a_stored_run_can_be_repeated():
    run = outcomes(STORED, "triangular lattice, sorted labels")["one peer"].run
    assert perform(run).last("loss") == pytest.approx(STORED.loss(run, 1).mean, rel=0.05)
