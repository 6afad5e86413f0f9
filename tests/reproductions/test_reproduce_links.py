"""The manual's table of losses on given links, and what the manual concludes from it."""

from statistics import mean

import pytest
from link_runs import RESULTS, first_run, perform
from reproduce_links import outcome, pages, ratios
from reproduce_ways import Runs
from training_runs import Results

pytestmark = pytest.mark.integration

STORED = Runs(Results(RESULTS), lambda run: pytest.fail(f"this run is not stored: {run}"))


def test_the_manual_shows_the_stored_runs():
    for path, text in pages(STORED).items():
        assert path.read_text() == text


@pytest.mark.parametrize("other", ["MATCHA", "simple rule"])
def test_one_peer_has_a_lower_loss_on_average(other):
    assert mean(ratios(STORED, "one peer", other).values()) < 1


def test_learned_weights_match_soft_dsgd():
    ours, theirs = (
        outcome(STORED, "sensors, 10 to 70 % lost", method).loss.mean for method in ("learned", "soft-dsgd")
    )
    assert ours <= theirs


@pytest.mark.slow
def test_a_stored_run_can_be_repeated():
    run = STORED.tuned(first_run("small world, quadratic", "peers 1"))
    assert perform(run).last("loss") == pytest.approx(STORED.loss(run, 1).mean, rel=0.2)
