"""The manual's table of what a topology gains in training, and what the manual concludes from it."""

from dataclasses import replace
from functools import partial
from itertools import product

import pytest
from reproduce_topologies import PAGE
from reproduce_ways import Runs
from results_page import documented
from topology_runs import LOSSES, MOMENTA, RESULTS, TASK, TOPOLOGIES, perform, training_table, tuned_loss
from training_runs import Results

STORED = Runs(Results(RESULTS), lambda run: pytest.fail(f"this run is not stored: {run}"))
loss = partial(tuned_loss, STORED)


def largest_deviation(column):
    return max(loss(topology, momentum, column).deviation for topology, momentum in product(TOPOLOGIES, MOMENTA))


def test_the_manual_shows_the_stored_runs():
    assert documented({"training": training_table(STORED)}, PAGE) == {PAGE: PAGE.read_text()}
    for model, column in LOSSES.items():
        assert f"{largest_deviation(column):.3f} ({model})" in PAGE.read_text()


def test_the_fewest_rounds_train_no_better():
    for momentum, column in product(MOMENTA, LOSSES.values()):
        gain = loss("one-peer-exponential", momentum, column).mean - loss("euclid", momentum, column).mean
        assert gain < largest_deviation(column)


def test_four_peers_reach_the_complete_graph_only_with_mixed_momentum():
    complete = loss("complete", "local", "loss")
    for topology in ("torus", "learned:degree=4"):
        assert loss(topology, "mixed", "loss").mean == pytest.approx(complete.mean, abs=complete.deviation)
        assert loss(topology, "local", "loss").mean > complete.mean + complete.deviation


@pytest.mark.integration
def test_one_run_of_the_complete_graph_serves_for_both_kinds_of_momentum():
    run = replace(TASK, topology="complete", data="digits", nodes=4, steps=20)
    local, mixed = (perform(replace(run, method=momentum)) for momentum in MOMENTA)
    assert mixed.last("loss") == pytest.approx(local.last("loss"), rel=1e-3)
    assert (local.last("peers"), local.last("rounds")) == (3, 1)
