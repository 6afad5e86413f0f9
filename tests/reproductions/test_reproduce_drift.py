"""The stored runs on different data, and what the manual says of them."""

from statistics import median

import pytest
import torch
from drift_tasks import divided
from reproduce_drift import RESULTS, ROWS, gaps, table
from reproduce_ways import Runs
from results_page import documented
from training_runs import Results

pytestmark = pytest.mark.integration


@pytest.fixture(scope="module")
def stored():
    return Runs(Results(RESULTS), perform=lambda run: pytest.fail(f"this run is not stored: {run}"))


def test_training_validation_and_test_samples_are_disjoint():
    numbers = torch.arange(50)
    tuning, testing = (divided(numbers, numbers, numbers, validates, held_out=10) for validates in (True, False))
    found = torch.cat([part.tensors[0] for part in (testing.train, tuning.test, testing.test)])
    assert sorted(found.tolist()) == numbers.tolist()


def test_the_manual_shows_the_stored_runs(stored):
    for path, text in documented({"drift": table(stored)}).items():
        assert path.read_text() == text


@pytest.mark.parametrize("optimizer", ["SGD", "AdamW"])
def test_the_correction_removes_a_third_of_the_gap_on_most_tasks_with_skewed_labels(stored, optimizer):
    found = [gaps(stored, row) for row in ROWS if row.optimizer == optimizer and row.task != "GPT"]
    assert median(each["corrected"][0] / each["plain"][0] for each in found) < 2 / 3
