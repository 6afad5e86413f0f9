"""The experiment on active nodes: its loop, its tuning, and the manual's table."""

from statistics import fmean

import active_runs
import numpy as np
import pytest
import reproduce_active
import torch
from active_runs import IMAGE_SIDES, Setting, build_model, final_losses
from reproduce_active import (
    CONVEX,
    NEURAL,
    PAGE,
    RESULTS,
    Losses,
    active_share,
    excess,
    numbers_to_train,
    tables,
    train_missing,
)
from results_page import documented
from torch.utils.data import TensorDataset

from topokit_trainer import train

pytestmark = pytest.mark.integration

STORED = Losses(RESULTS)


@pytest.mark.parametrize(
    "setting",
    [Setting("base-2", 9, 24, "CNN", "AdamW", 4, None), Setting("exponential", 9, 24, "perceptron", "SGD", 4, 0.1)],
    ids=str,
)
def test_the_batched_loop_trains_as_the_trainer_does(setting, monkeypatch):
    side = IMAGE_SIDES[setting.model]
    inputs = torch.randn(180, 1, side, side, generator=torch.Generator().manual_seed(0))
    data = TensorDataset(inputs, torch.arange(180) % 10)
    monkeypatch.setattr(active_runs, "images", lambda _: (data, data, data))
    losses = final_losses(setting, 6, [0.001, 0.02])[:, 2, 1]
    config = setting.config(seed=2, lr=0.02)
    result = train(setting.schedule(6, seed=2), config, data=(data, data), model=lambda: build_model(setting.model, 2))
    assert losses[1] == pytest.approx(result.final["loss"], rel=1e-4)
    assert losses[1] < 0.99 * losses[0]


def test_rates_are_tuned_on_validation_data_and_no_run_is_repeated(tmp_path, monkeypatch):
    def pretend_to_train(setting, active, rates):
        return np.array([[[abs(np.log2(64 * rate / active)), rate]] * 3 for rate in rates])

    monkeypatch.setattr(reproduce_active, "final_losses", pretend_to_train)
    setting = Setting("complete", 4, 30, "logistic", "SGD", 4, None)
    for _ in range(2):
        losses = Losses(tmp_path / "active.jsonl")
        train_missing(losses, setting)
    assert [losses.tuned(setting, active) for active in (1, 2, 4)] == [1 / 64, 2 / 64, 4 / 64]
    assert len(losses.file.records) == 3 + 5 + 5


def test_every_number_has_a_tuned_rate():
    for setting in NEURAL + CONVEX:
        for active in numbers_to_train(setting):
            assert not STORED.missing_exponents(setting, active), (setting, active)


def test_the_recommendation_trains_about_as_well_as_the_best_number():
    percentages = [excess(STORED, setting, "recommended") for setting in NEURAL]
    assert fmean(percentages) <= 1.5
    assert max(percentages) <= 4
    assert active_share(STORED, "recommended") <= 50


def test_the_cheaper_topologies_end_higher_as_the_command_says():
    percentages = [float(row[-1]) for row in reproduce_active.cheaper_table(STORED).rows]
    assert min(percentages) > 5


def test_the_tables_show_the_stored_runs():
    for path, text in documented(tables(STORED), PAGE).items():
        assert path.read_text() == text
