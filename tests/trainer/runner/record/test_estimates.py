"""Evaluations before the last one: what they cost, how close they are, and that they are reproducible."""

from collections import Counter
from dataclasses import replace

import pytest
import torch
from torch import nn
from torch.utils.data import TensorDataset

from topokit import design
from topokit_trainer import TrainConfig, compare_runs, train
from topokit_trainer.runner.record import estimates
from topokit_trainer.runner.record.telemetry import format_evaluation_line

from support.cases.problems import CLASSES, FEATURES, blobs, linear, settings
from support.processes.ranks import run_ranks
from support.runner.workers import train_all

RING = design("ring", 4)
CONFIG = settings(steps=6, eval_every=2, batch_size=1024, perturb=0.3)
KEYS = [key for name in ("loss", "accuracy") for key in (name, f"node_{name}_mean", f"node_{name}_worst")]


def sorted_by_label():
    data = blobs(100_000)
    return data.train, TensorDataset(*data.test[data.test.tensors[1].argsort(stable=True)])


PARTS = {"model": linear, "data": sorted_by_label}


def values(rows):
    return [row[key] for row in rows for key in KEYS]


@pytest.mark.parametrize("validate", [False, True])
def test_an_estimate_takes_three_passes_over_10_000_samples(validate):
    seen = Counter()

    class Counting(nn.Linear):
        def forward(self, x):
            seen[self.training] += len(x)
            return super().forward(x)

    counts = []
    config = replace(CONFIG, validate=validate, gradients="loop")
    parts = PARTS | {"model": lambda: Counting(FEATURES, CLASSES)}
    train(RING, config, on_evaluation=lambda _: counts.append(seen.copy()), **parts)
    interval = counts[2] - counts[1]
    assert interval[False] == 3 * 10_000 + validate * 8000
    assert (counts[3] - counts[2])[False] == 5 * 20_000 + validate * 8000


@pytest.mark.parametrize("nodes", [4, 32, 1000])
@pytest.mark.parametrize("targets", [1, 64])
def test_the_nodes_cover_the_sample_of_the_averaged_model(nodes, targets):
    total = 1_000_000
    sizes = estimates.evaluation_sample_sizes(TrainConfig(batch_size=32), nodes, 1, [total], targets)
    assert sizes.average >= 10_000 // targets
    shares = torch.cat([torch.from_numpy(share) for share in estimates.shares_of_nodes(total, nodes, sizes)])
    (sample,) = estimates.fixed_random_subset(TensorDataset(torch.arange(total)), sizes.average).tensors
    assert shares.sort().values.equal(sample)


def test_estimates_are_marked_and_close_and_the_last_evaluation_is_exact():
    found = train(RING, CONFIG, **PARTS).metrics
    exact = train(RING, replace(CONFIG, exact_eval=True), **PARTS).metrics
    assert [row["estimated"] for row in found + exact] == ["all"] * 3 + [None] * 5
    assert [format_evaluation_line(row).count("~") for row in found] == [4, 4, 4, 0]
    assert all(row.keys() == exact[0].keys() for row in found)
    assert values(found) == pytest.approx(values(exact), rel=0.03, abs=0.02)
    assert values(found[-1:]) == values(exact[-1:])
    for option in ("average_only", "split_eval"):
        rows = train(RING, replace(CONFIG, **{option: True}), **PARTS).metrics
        assert [row["loss"] for row in rows] == [row["loss"] for row in exact]


def test_nodes_that_agree_have_the_metrics_of_their_average():
    row = train(design("complete", 4), CONFIG, **PARTS).metrics[1]
    assert values([row]) == pytest.approx([row["loss"]] * 3 + [row["accuracy"]] * 3)


def test_a_resumed_run_has_the_same_estimates(tmp_path):
    def crash(step):
        if step == 4:
            raise KeyboardInterrupt

    config = replace(CONFIG, out=tmp_path, checkpoint_every=3)
    with pytest.raises(KeyboardInterrupt):
        train(RING, config, on_step=crash, **PARTS)
    assert "its metrics are estimates" in compare_runs([tmp_path]).notes[0]
    assert values(train(RING, config, **PARTS).metrics) == values(train(RING, CONFIG, **PARTS).metrics)


@pytest.mark.integration
@pytest.mark.dist
def test_estimates_do_not_depend_on_the_number_of_ranks():
    runs = [(RING, CONFIG), (design("teleportation", 4, active=3), replace(CONFIG, algorithm="teleportation"))]
    parts = PARTS | {"data": blobs(100_000)}
    for run, (_, rows) in zip(runs, run_ranks(train_all, 2, runs, parts)[0], strict=True):
        assert rows[1]["estimated"] == "all"
        assert values(rows) == pytest.approx(values(train(*run, **parts).metrics), rel=1e-10)


@pytest.mark.integration
@pytest.mark.dist
def test_asynchronous_ranks_estimate_too(tmp_path):
    config = settings(algorithm="async-gossip", steps=20, eval_every=10, lost_after=60, out=tmp_path)
    rows = run_ranks(train_in_pairs, 2, config)[0]
    assert [row["estimated"] for row in rows] == ["all", "all", None]
    assert rows[0]["node_loss_mean"] == pytest.approx(rows[0]["loss"])


def train_in_pairs(config):
    return train(design("pairwise", 2), config, **PARTS).metrics
