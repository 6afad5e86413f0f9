"""Accuracy and perplexity leave out what the loss leaves out, or are not reported."""

import numpy as np
import pytest
import torch
from torch import nn
from torch.nn.functional import cross_entropy, multi_margin_loss
from torch.utils.data import DataLoader, TensorDataset

from topokit_trainer import train

from support.cases.problems import settings

pytestmark = pytest.mark.integration

RANDOM = np.random.default_rng(0)
TABLE = 3 * RANDOM.standard_normal((5, 5))
X, Y = RANDOM.integers(5, size=(2, 30, 4))
Y[10:20] = 0  # a whole batch of padding


def table(scale=1):
    return nn.Embedding.from_pretrained(torch.tensor(scale * TABLE), freeze=False)


def each(logits, targets):
    return cross_entropy(logits.flatten(0, -2), targets.flatten(), reduction="none").view_as(targets)


class Masking(nn.Module):
    def __init__(self, scale=1):
        super().__init__()
        self.table = table(scale)

    def forward(self, x, y):
        logits = self.table(x)
        return logits, each(logits, y)[x != 1].mean()


def before_training(x, y, **parts):
    data = TensorDataset(torch.tensor(x), torch.tensor(y))
    parts = {"model": table, "data": (data, DataLoader(data, 10))} | parts
    return train("ring", settings(steps=1, batch_size=10), nodes=3, **parts).metrics[0]


WAYS = {
    "ignore_index": ({"loss": nn.CrossEntropyLoss(ignore_index=0)}, Y != 0),
    "a weight of zero": ({"loss": nn.CrossEntropyLoss(torch.tensor([0.0, 1, 1, 1, 1]))}, Y != 0),
    "a mask": ({"loss": lambda z, y: (each(z, y) * (y > 1)).sum() / (y > 1).sum()}, Y > 1),
    "the model's mask": ({"model": Masking}, X != 1),
}


@pytest.mark.parametrize("positions", [slice(None), 0], ids=["tokens", "classes"])
@pytest.mark.parametrize("way", WAYS)
def test_only_the_targets_of_the_loss_count(way, positions):
    parts, kept = WAYS[way]
    x, y, kept = X[:, positions], Y[:, positions], kept[:, positions]
    found = before_training(x, y, **parts)
    x, y = x[kept], y[kept]
    entropy = np.mean(np.log(np.exp(TABLE[x]).sum(1)) - TABLE[x, y])
    assert found["loss"] == pytest.approx(entropy, rel=1e-5)
    assert [found["accuracy"], found["node_accuracy_worst"]] == pytest.approx([np.mean(TABLE[x].argmax(1) == y)] * 2)
    assert found.get("perplexity") == (pytest.approx(np.exp(entropy)) if kept.ndim == 2 else None)


def test_the_default_loss_ignores_unlabelled_samples():
    y = np.where(Y[:, 0], TABLE[X[:, 0]].argmax(1), -100)
    assert before_training(X[:, 0], y)["accuracy"] == 1


def test_confident_predictions_count_although_they_have_no_gradient():
    x, y = X[:, 0], Y[:, 0]
    hits = TABLE[x].argmax(1) == y
    hinge = before_training(x, y, model=lambda: table(1000), loss=multi_margin_loss)
    assert hinge["accuracy"] == pytest.approx(hits.mean())
    assert before_training(x, y, model=lambda: Masking(1000))["accuracy"] == pytest.approx(hits[x != 1].mean())


def test_a_loss_of_the_hardest_targets_has_no_accuracy():
    found = before_training(X, Y, loss=lambda z, y: each(z, y).flatten().topk(9).values.mean())
    assert found["loss"] > 0
    assert found["accuracy"] is found["perplexity"] is None


def test_labels_of_embeddings_are_not_taken_for_padding():
    def contrastive(z, y):
        return ((z[:, None] - z).square().sum(2) * (y[:, None] == y)).mean()

    x, y = X[:, 0], 7 - Y[:, 0]
    found = before_training(x, y, loss=contrastive)
    batches = zip(torch.tensor(TABLE[x]).split(10), torch.tensor(y).split(10), strict=True)
    assert found["loss"] == pytest.approx(np.mean([contrastive(*batch) for batch in batches]))
    assert found["accuracy"] is None


def focal(log_probabilities, targets):
    right = log_probabilities.gather(-1, targets[..., None])[..., 0]
    return -((1 - right.exp()) ** 1.5) * right


def checked(log_probabilities, targets):
    assert (log_probabilities <= 0).all()
    return focal(log_probabilities, targets)


# For each target, the loss of log-probabilities. At equal outputs of 0.5, each is undefined or flat.
UNPROBED = {
    "NaN": focal,
    "an error": checked,
    "flat": lambda z, y: (-z.gather(-1, y[..., None])[..., 0] - 0.1).relu(),
    "flat for one class": lambda z, y: (z.softmax(-1) @ torch.tensor([-2.0, -1, 0, 1, 2]).to(z) - (y - 2)).square(),
    "flat everywhere": lambda z, y: 1 + 0 * z.sum(-1) + (z.argmax(-1) != y),
}
SHAPES = [(name, 0) for name in UNPROBED] + [(name, slice(None)) for name in ("NaN", "an error", "flat")]


@pytest.mark.parametrize(
    ("name", "positions", "padding"),
    [(*shape, padding) for shape in SHAPES for padding in (-1, 0) if (shape[0], padding) != ("flat everywhere", 0)],
)
def test_a_loss_that_fails_at_equal_outputs_has_all_metrics(name, positions, padding):
    x, y = X[:, positions], Y[:, positions]
    found = before_training(
        x,
        y,
        model=lambda: nn.Sequential(table(), nn.LogSoftmax(-1)),
        loss=lambda z, y: UNPROBED[name](z, y)[y != padding].mean(),
    )
    x, y = x[y != padding], y[y != padding]
    expected = UNPROBED[name](torch.tensor(TABLE[x]).log_softmax(1), torch.tensor(y)).mean()
    assert found["loss"] == pytest.approx(float(expected), rel=1e-5)
    assert found["accuracy"] == pytest.approx(np.mean(TABLE[x].argmax(1) == y))
