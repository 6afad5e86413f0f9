"""The stored runs on different data, and what the manual says of them."""

from dataclasses import replace
from statistics import median

import pytest
import torch
from drift_tasks import LastLayer, divided
from reproduce_drift import RESULTS, ROWS, SORTED, VALIDATION, by_rate, gaps, tables
from reproduce_ways import Runs
from results_page import RAW_PAGE, documented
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
    for path, text in documented(tables(stored), RAW_PAGE).items():
        assert path.read_text() == text


@pytest.mark.parametrize("optimizer", ["SGD", "AdamW"])
def test_the_correction_removes_a_third_of_the_gap_on_most_tasks_with_skewed_labels(stored, optimizer):
    found = [gaps(stored, row) for row in ROWS if row.optimizer == optimizer and row.task != "GPT"]
    assert median(each["corrected"][0] / each["plain"][0] for each in found) < 2 / 3


@pytest.mark.parametrize("row", [row for row in ROWS if row.optimizer == "AdamW"], ids=lambda row: row.task)
def test_adams_best_rate_is_one_to_eight_times_that_of_ddp(stored, row):
    runs = row.run("allreduce"), row.run("dsgd", correct_drift=True)
    ddp, corrected = (stored.tuned(replace(run, experiment=VALIDATION)).lr for run in runs)
    assert 1 <= corrected / ddp <= 8


@pytest.mark.parametrize(("setup", "best"), list(zip(SORTED, (0.032, 0.016), strict=True)))
def test_sorted_labels_need_far_more_than_the_default_rate_and_stay_above_ddp(stored, setup, best):
    ddp, corrected = (by_rate(stored, setup, method) for method in ("DDP", "corrected"))
    assert min(corrected, key=corrected.get) == best
    assert 1 <= best / min(ddp, key=ddp.get) <= 8
    assert corrected[best] / min(ddp.values()) == pytest.approx(1.3, abs=0.02)


def test_the_shortened_last_layer_equals_that_of_transformers():
    transformers = pytest.importorskip("transformers")
    sizes = {"hidden_size": 24, "intermediate_size": 8, "num_hidden_layers": 2}
    model = transformers.BertModel(transformers.BertConfig(initializer_range=0.5, **sizes)).double().eval()
    *_, before, after = model(torch.arange(15).view(3, 5), output_hidden_states=True).hidden_states
    last = LastLayer(model.encoder.layer[-1]).double()
    torch.testing.assert_close(last(before), last.head(after[:, 0]))
