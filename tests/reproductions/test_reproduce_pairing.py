"""Asynchronous gossip on real ranks: the page against the stored runs, and what they show."""

import numpy as np
import pytest
from pairing_runs import CURVATURES, Run, perform
from reproduce_pairing import CONTROLS, GAINS, PAGE, QUADRATIC, RESULTS, read_results, tables, with_seeds
from results_page import documented

pytestmark = pytest.mark.integration

STORED = read_results(RESULTS)


def test_the_page_has_the_stored_runs():
    assert documented(tables(STORED), PAGE) == {PAGE: PAGE.read_text()}, "run reproduce_pairing.py"


def test_turns_match_twice_the_poisson_rate_and_gain_with_acid():
    accuracies = np.array([[100 * STORED[one]["accuracy"] for one in with_seeds(run)] for run in GAINS]).mean(axis=1)
    against_twice_the_rate, with_acid, with_slow_ranks = accuracies[1::2] - accuracies[::2]
    assert against_twice_the_rate > -0.3
    assert with_acid > 1.5
    assert with_slow_ranks > 2.5


def test_turns_cost_no_loss_on_other_tasks_and_converge_at_large_rates():
    for poisson, turns in zip(CONTROLS[::2], CONTROLS[1::2], strict=True):
        assert STORED[turns]["loss"] < 1.02 * STORED[poisson]["loss"]
    for poisson, turns in (QUADRATIC[:2], QUADRATIC[2:4]):
        assert np.divide(STORED[turns]["losses"], STORED[poisson]["losses"]).max() < 2


@pytest.mark.slow
@pytest.mark.dist
def test_a_short_run_spends_its_budget_and_counts_all_edges():
    run = Run("turns", "quadratic", 1, steps=40)
    result = perform(run)
    assert sum(result["steps"]) >= run.total_steps
    assert (len(result["losses"]), len(result["edges"])) == (len(CURVATURES), 16)
    assert max(result["edges"]) > 0
