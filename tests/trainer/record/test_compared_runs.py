"""Runs side by side: seeds, the choice of the learning rate, validation data, and the constants of gradients."""

from itertools import product

import numpy as np
import pytest
import torch
from problems import blobs, linear, settings
from torch.nn.functional import cross_entropy
from torch.utils.data import Subset

from topokit import design
from topokit_trainer import Runs, TrainConfig, Trainer, plot_runs
from topokit_trainer.launch.gradient_spread import gradient_spread
from topokit_trainer.record.runs import Record


def test_seeds_are_one_line_at_the_rate_that_validation_and_not_the_test_prefers():
    records = []
    for name, algorithm, lr, seed in product(("ring", "star"), ("dsgd", "gradient-tracking"), (1, 2), (0, 2)):
        config = TrainConfig(algorithm=algorithm, lr=lr, seed=seed, validate=True)
        rows = [{"step": 1, "loss": lr + seed, "validation_loss": 1 / lr}]
        records.append(Record(f"{name}-{algorithm}-lr{lr}-seed{seed}", config, design(name, 4), rows))
    runs = Runs(records)
    assert runs.table(["lr", "loss"])[1][0] == ["ring-dsgd", 2, "3 ± 1.4"]
    assert runs.notes[0] == "ring-dsgd: lr 2 chosen by validation loss (1: 1, 2: 0.5); also try a higher lr"
    lines = plot_runs(runs, "loss").axes[0].lines
    assert [line.get_ydata()[0] for line in lines] == [3] * 4
    assert lines[0].get_color() == lines[1].get_color() != lines[2].get_color() == lines[3].get_color()
    assert len(Runs(records[:1] * 2).methods) == 2, "a repeated seed is no second sample"


@pytest.mark.parametrize("tensors", [True, False])
def test_validation_data_is_what_no_node_trains_on(tensors):
    data = blobs()
    x, y = data.train.tensors
    given = data.train if tensors else Subset(data.train, range(len(x)))
    config = settings(steps=2, validate=True, partition="sorted")
    trainer = Trainer(design("ring", 4), config, model=linear, data=(given, data.test))
    result = trainer.run()
    seen = {tuple(sample.tolist()) for sample, _ in trainer.nodes.batches.dataset}
    held = [k for k in range(len(x)) if tuple(x[k].tolist()) not in seen]
    assert len(held) == -(-len(x) // 10)
    assert result.final["validation_loss"] == pytest.approx(
        cross_entropy(result.model(x[held].double()), y[held]).item()
    )


def test_sigma_and_zeta_are_those_of_the_gradients_of_all_samples(tmp_path):
    config = settings(steps=3, data="problems:blobs", model="problems:linear", partition="sorted", out=tmp_path)
    trainer = Trainer(design("ring", 4), config)
    model, (x, y) = trainer.run().model, trainer.data.train.tensors
    errors = (model(x.double()).softmax(1).detach() - torch.eye(int(y.max()) + 1)[y]).numpy()
    each = np.einsum("sc,sf->scf", errors, np.column_stack((x.numpy(), np.ones(len(x))))).reshape(len(x), -1)
    of_nodes = each[np.array(list(trainer.nodes.batches.shares.values()))]
    variance = of_nodes.var(axis=1, ddof=1).sum(axis=1).mean() * (1 / config.batch_size - 1 / of_nodes.shape[1])
    expected = {"sigma": variance**0.5, "zeta": of_nodes.mean(axis=1).var(axis=0).sum() ** 0.5}
    assert gradient_spread(tmp_path, 200) == pytest.approx(expected, rel=0.05)
