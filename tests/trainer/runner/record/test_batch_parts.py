"""The test loss is that of whole batches, however they are split to fit into memory."""

from functools import partial

import pytest
import torch
from torch import nn
from torch.nn.functional import cross_entropy
from torch.utils.data import TensorDataset

from topokit import design
from topokit_trainer import Trainer
from topokit_trainer.runner.record import evaluation

from support.cases.problems import CLASSES, FEATURES, blobs, linear, settings
from support.devices.gpus import needs_emulator

DATA = blobs(5 * 37)  # no split of 37 test samples is even
WEIGHTED = partial(cross_entropy, weight=torch.tensor([1.0, 3.0, 9.0], dtype=torch.float64))
LOSSES = {"mean": cross_entropy, "weighted": WEIGHTED, "sum": partial(cross_entropy, reduction="sum")}


@pytest.fixture(autouse=True)
def small_passes(monkeypatch):
    monkeypatch.setattr(evaluation, "MAX_FORWARD_BYTES", 1)


def run(model=linear, batch_size=4, data=DATA, device="cpu", **parts):
    config = settings(steps=1, lr=0.0, perturb=0.3, batch_size=batch_size, device=device)
    trainer = Trainer(design("ring", 5), config, model=model, data=data, **parts)
    return trainer, trainer.run()


def loss_on_all(model, loss, data=DATA):
    inputs, targets = data.test.tensors
    return pytest.approx(loss(model(inputs), targets).item(), rel=1e-10)


class Returning(nn.Linear):
    """Passes its logits through a function."""

    def __init__(self, function):
        super().__init__(FEATURES, CLASSES)
        self.function = function

    def forward(self, x):
        return self.function(super().forward(x))


@pytest.mark.parametrize("loss", LOSSES.values(), ids=LOSSES)
@pytest.mark.parametrize("joined_bytes", [1 << 12, 1 << 25], ids=["models in groups", "all models at once"])
def test_uneven_parts_give_the_metrics_of_the_whole_batch(loss, joined_bytes, monkeypatch):
    monkeypatch.setattr(evaluation, "MAX_JOINED_BYTES", joined_bytes)
    trainer, result = run(loss=loss)
    inputs, targets = DATA.test.tensors
    assert result.final["loss"] == loss_on_all(result.model, loss)
    assert result.final["accuracy"] == pytest.approx((result.model(inputs).argmax(1) == targets).double().mean())
    nodes = trainer.evaluator.nodes
    assert trainer.evaluator.measure(nodes)[:, 0].tolist() == [loss_on_all(node, loss) for node in nodes]


@pytest.mark.parametrize(
    ("function", "loss"),
    [
        (lambda z: {"a": z, "b": [z.flatten(), None]}, lambda out, y: WEIGHTED(out["a"], y) + out["b"][0].std()),
        (lambda z: z.T, lambda out, y: cross_entropy(out.T, y)),
        (lambda z: [z, z.mean()], lambda out, y: cross_entropy(out[0], y) + out[1]),
        (lambda z: z.repeat(1, 1 + int(z[0, 0] > 0)), lambda out, y: cross_entropy(out[:, :CLASSES], y)),
    ],
    ids=["nested", "samples on the last axis", "with a scalar", "changing shapes"],
)
def test_outputs_are_joined_only_where_that_is_right(function, loss):
    _, result = run(partial(Returning, function), loss=loss)
    assert result.final["loss"] == loss_on_all(result.model, loss)


class OwnLoss(nn.Linear):
    def forward(self, x, targets):
        logits = super().forward(x)
        return logits, WEIGHTED(logits, targets)


@pytest.mark.parametrize(
    "model",
    [
        partial(OwnLoss, FEATURES, CLASSES),
        partial(Returning, lambda z: z - z.mean(0)),
        partial(Returning, lambda z: z + torch.randn_like(z)),
    ],
    ids=["own loss", "batch statistics", "random"],
)
def test_the_training_batch_does_not_matter_to_models_that_see_the_parts(model):
    small, large = (run(model, batch_size)[1].final["loss"] for batch_size in (2, 16))
    assert small == large


def test_large_outputs_are_not_joined_beyond_the_limit(monkeypatch):
    def loss(logits, targets):
        sizes.append(logits.nbytes)
        return cross_entropy(logits.flatten(0, 1), targets.flatten())

    sizes = []
    limit = 9 * 16 * 100 * 8  # nine sequences
    monkeypatch.setattr(evaluation, "MAX_JOINED_BYTES", limit)
    tokens = torch.arange(37 * 16).view(37, 16) % 97
    data = type(DATA)(*[TensorDataset(tokens, tokens + 1)] * 2)
    _, result = run(partial(nn.Embedding, 100, 100), data=data, loss=loss)
    assert limit / 2 < max(sizes) <= limit
    assert result.final["loss"] == loss_on_all(result.model, loss, data)


@pytest.mark.parametrize(("room", "loss"), [(1, cross_entropy), (5, WEIGHTED)])
def test_the_probe_and_the_passes_recover_from_a_lack_of_memory(room, loss, monkeypatch):
    def allocate(logits):
        if len(logits) > room:
            torch.empty(1 << 60, dtype=torch.uint8)
        return logits

    monkeypatch.setattr(evaluation, "MAX_FORWARD_BYTES", 1 << 28)
    _, result = run(partial(Returning, allocate), batch_size=1, loss=loss)
    assert result.final["loss"] == loss_on_all(partial(nn.Linear.forward, result.model), loss)


@pytest.mark.gpu
@needs_emulator
def test_outputs_are_joined_on_a_gpu():
    with pytest.MonkeyPatch.context() as patch:  # the test runs in another process, without the fixture
        patch.setattr(evaluation, "MAX_FORWARD_BYTES", 1)
        _, result = run(loss=LOSSES["sum"], device="cuda")
    assert result.final["loss"] == loss_on_all(result.model.cpu(), LOSSES["sum"])
