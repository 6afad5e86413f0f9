"""The pages show the stored runs of nodes that count by their samples."""

import re

import numpy as np
import pytest
from reproduce_samples import PAGE, RESULTS, SPLITS, Results, tables
from results_page import documented
from training_runs import DOCS

pytestmark = pytest.mark.integration

STORED = Results(RESULTS, perform=lambda **run: pytest.fail(f"this run is not stored: {run}"))


def test_the_tables_show_the_stored_runs():
    assert documented(tables(STORED), PAGE) == {PAGE: PAGE.read_text()}


def test_the_manual_has_the_gains_and_the_loss():
    def change(split, **task):
        runs = [STORED.tuned(split, method, **task) for method in ("SGD, equal", "SGD, samples")]
        equal, samples = (np.mean([run["loss"] for run in seeds]) for seeds in runs)
        return round(100 * (samples / equal - 1))

    (paragraph,) = [line for line in (DOCS / "training.md").read_text().splitlines() if "NAME=samples" in line]
    lowered, raised, lowered_if_standardized = map(int, re.findall(r"(\d+) %", paragraph))
    assert [change(split) for split in SPLITS] == [raised, -lowered]
    assert change(SPLITS[0], standardized=True) == -lowered_if_standardized
