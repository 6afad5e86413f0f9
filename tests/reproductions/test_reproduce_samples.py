"""The pages show the stored runs of nodes that count by their samples."""

import re

import numpy as np
import pytest
from reproduce_samples import PAGE, RESULTS, SPLITS, Results, table
from results_page import documented
from training_runs import DOCS

pytestmark = pytest.mark.integration

STORED = Results(RESULTS, perform=lambda **run: pytest.fail(f"this run is not stored: {run}"))


def test_the_table_shows_the_stored_runs():
    assert documented({"samples": table(STORED)}, PAGE) == {PAGE: PAGE.read_text()}


def test_the_manual_has_the_gain_on_one_split_and_the_loss_on_the_other():
    def loss(split, method):
        return np.mean([run["loss"] for run in STORED.tuned(split, method)])

    changes = [round(100 * (loss(split, "SGD, samples") / loss(split, "SGD, equal") - 1)) for split in SPLITS]
    (paragraph,) = [line for line in (DOCS / "training.md").read_text().splitlines() if "NAME=samples" in line]
    lowered, raised = map(int, re.findall(r"(\d+) %", paragraph))
    assert changes == [raised, -lowered]
