"""Models and datasets as users write them, each with the line of a plain PyTorch loop that computes its loss."""

import random
import warnings
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

import numpy as np
import torch
from torch import nn
from torch.nn import functional
from torch.nn.functional import binary_cross_entropy, binary_cross_entropy_with_logits, cross_entropy, mse_loss
from torch.nn.utils.rnn import pack_padded_sequence, pad_sequence
from torch.utils.data import ConcatDataset, DataLoader, Subset, TensorDataset

SIZE = 24
X = torch.randn(SIZE, 4, generator=torch.Generator().manual_seed(0))
Y = X[:, :3].argmax(1)
YES = X[:, 0] > 0
PAIRS = TensorDataset(X, Y)


class Net(nn.Module):
    def __init__(self, outputs=3):
        super().__init__()
        self.first = nn.Linear(4, 6)
        self.last = nn.Linear(6, outputs)

    def features(self, x):
        return self.first(x)

    def logits(self, x):
        return self.last(self.features(x).tanh())

    def forward(self, x):
        return self.logits(x)


def calling(forward, outputs=3):
    """Return a function that creates a `Net` with another forward method."""
    return partial(type("Own", (Net,), {"forward": forward}), outputs)


def changed(change):
    """Return a function that creates a `Net`, and applies `change` to it."""

    def create():
        model = Net()
        with warnings.catch_warnings(action="ignore", category=FutureWarning):  # weight_norm is deprecated
            change(model)
        return model

    return create


def scripted():
    with warnings.catch_warnings(action="ignore"):  # TorchScript is deprecated
        return torch.jit.script(Net())


def behind_lambda(model):
    model.features = lambda x: model.first(x) * 2


def behind_hook(model):
    seen = {}
    model.first.register_forward_hook(lambda module, inputs, output: seen.update(first=output))
    model.last.register_forward_pre_hook(lambda module, inputs: inputs[0] + seen["first"])


def with_statistics(model):
    model.norm = nn.BatchNorm1d(4)
    model.features = lambda x: model.first(model.norm(x))


def with_complex(model):
    model.filter = nn.Parameter(torch.randn(3, dtype=torch.complex64))
    model.register_buffer("phase", torch.tensor(1j))
    model.features = lambda x: model.first(torch.fft.irfft(torch.fft.rfft(x) * model.filter * model.phase))


def keeps_output(self, x):
    self.kept = self.first(x)
    return self.last(self.kept)


def max_norm(self, x):
    self.first.weight.data = torch.renorm(self.first.weight.data, 2, 0, 0.5)
    return self.logits(x)


def like_hugging_face(self, x=None, labels=None):
    return {"loss": cross_entropy(self.logits(x), labels), "logits": self.logits(x)}


class Recurrent(nn.Module):
    def __init__(self):
        super().__init__()
        self.cells = nn.LSTM(1, 3)

    def forward(self, x, lengths):
        return self.cells(pack_padded_sequence(x, lengths, enforce_sorted=False))[1][0][0]


def pad(samples):
    x, y = zip(*samples, strict=True)
    return pad_sequence(x), torch.tensor([len(each) for each in x]), torch.stack(y)


class Scaled(TensorDataset):
    def __getitem__(self, index):
        x, y = super().__getitem__(index)
        return x / 40, y - 1


class Noisy(TensorDataset):
    """Augments with all three global generators."""

    def __getitem__(self, index):
        x, y = super().__getitem__(index)
        return x + torch.rand(()) + random.random() + np.random.rand(), y  # noqa: NPY002


def samples(form):
    return list(map(form, X, Y))


def classifies(model, batch):
    return cross_entropy(model(batch[0]), batch[1])


def two_tasks(outputs, targets):
    return cross_entropy(outputs[0], targets["class"]) + mse_loss(outputs[1], targets["value"])


@dataclass
class Case:
    model: Callable = Net
    data: object = PAIRS
    plain: Callable = classifies
    loss: object = "auto"


ONE = partial(Net, 1)
MASKED = calling(lambda self, x, mask=None: self.logits(x * mask))
RAGGED = [(X[k, : 1 + k % 4, None], Y[k]) for k in range(SIZE)]

MODELS = {
    "plain": Case(),
    "lambda": Case(changed(behind_lambda)),
    "forward hooks": Case(changed(behind_hook)),
    "gradient hook": Case(changed(lambda m: m.first.weight.register_hook(torch.triu))),
    "weight_norm": Case(changed(lambda m: nn.utils.weight_norm(m.last))),
    "parametrization": Case(changed(lambda m: nn.utils.parametrizations.weight_norm(m.last))),
    "spectral_norm": Case(changed(lambda m: nn.utils.spectral_norm(m.last))),
    "frozen": Case(changed(lambda m: m.first.requires_grad_(False))),
    "BatchNorm": Case(changed(with_statistics)),
    "complex": Case(changed(with_complex)),
    "TorchScript": Case(scripted),
    "kept output": Case(calling(keeps_output)),
    "max norm": Case(calling(max_norm)),
    "in place": Case(calling(lambda self, x: self.logits(x.mul_(2)))),
}
SAMPLES = {
    "__getitem__": Case(data=Scaled(40 * X, Y + 1)),
    "nested datasets": Case(data=ConcatDataset([Subset(PAIRS, range(8)), Scaled(40 * X[8:], Y[8:] + 1)])),
    "NumPy": Case(
        data=samples(lambda x, y: (x.double().numpy(), np.int32(y))),
        plain=lambda m, b: cross_entropy(m(b[0].float()), b[1].long()),
    ),
    "lists": Case(
        data=samples(lambda x, y: (x.tolist(), int(y))),
        plain=lambda m, b: cross_entropy(m(torch.stack(b[0], 1).float()), b[1]),
    ),
    "(x, y, index)": Case(data=TensorDataset(X, Y, torch.arange(SIZE))),
    "(x, mask, y)": Case(MASKED, TensorDataset(X, X > 0, Y), lambda m, b: cross_entropy(m(*b[:2]), b[2])),
    "((x, mask), y)": Case(MASKED, samples(lambda x, y: ((x, x > 0), y)), lambda m, b: cross_entropy(m(*b[0]), b[1])),
    "(pair, y)": Case(calling(lambda self, pair: self.logits(pair[0] * pair[1])), samples(lambda x, y: ((x, x), y))),
    "({x}, y)": Case(data=samples(lambda x, y: ({"x": x}, y)), plain=lambda m, b: cross_entropy(m(**b[0]), b[1])),
    "{image, label, name}": Case(
        data=samples(lambda x, y: {"image": x, "label": y, "name": "a.png"}),
        plain=lambda m, b: cross_entropy(m(b["image"]), b["label"]),
    ),
    "whole dictionary": Case(
        calling(lambda self, batch: self.logits(batch["image"])),
        samples(lambda x, y: {"image": x, "target": y}),
        lambda m, b: cross_entropy(m(b), b["target"]),
    ),
    "Hugging Face": Case(
        calling(like_hugging_face),
        samples(lambda x, y: {"x": x, "label": y, "idx": 3}),
        lambda m, b: m(b["x"], b["label"])["loss"],
    ),
    "collate_fn": Case(Recurrent, DataLoader(RAGGED, 5, collate_fn=pad), lambda m, b: cross_entropy(m(*b[:2]), b[2])),
}
LOSSES = {
    "one logit": Case(
        ONE, TensorDataset(X, YES.long()), lambda m, b: binary_cross_entropy_with_logits(m(b[0])[:, 0], b[1].float())
    ),
    "sigmoid": Case(
        calling(lambda self, x: self.logits(x).sigmoid().squeeze(), 1),
        TensorDataset(X, YES.float()),
        lambda m, b: binary_cross_entropy(m(b[0]), b[1]),
    ),
    "mean of clamped sigmoids": Case(
        calling(lambda self, x: self.logits(x).double().sigmoid().float().clamp(1e-6, 1 - 1e-6).mean(1), 2),
        TensorDataset(X, YES.float()),
        lambda m, b: binary_cross_entropy(m(b[0]), b[1]),
    ),
    "several labels": Case(
        data=TensorDataset(X, X[:, :3] > 0), plain=lambda m, b: binary_cross_entropy_with_logits(m(b[0]), b[1].float())
    ),
    "one-hot": Case(data=TensorDataset(X, functional.one_hot(Y).float())),
    "column of classes": Case(data=TensorDataset(X, Y[:, None]), plain=lambda m, b: cross_entropy(m(b[0]), b[1][:, 0])),
    "flattened sequences": Case(
        calling(lambda self, x: self.logits(x).view(-1, 3), 6),
        TensorDataset(X, torch.stack([Y, 2 - Y], 1)),
        lambda m, b: cross_entropy(m(b[0]), b[1].view(-1)),
    ),
    "masks": Case(
        partial(nn.Conv1d, 1, 2, 1),
        TensorDataset(X[:, None], X[:, None] > 0),
        lambda m, b: cross_entropy(m(b[0]), b[1][:, 0].long()),
    ),
    "log_softmax": Case(
        calling(lambda self, x: self.logits(x).log_softmax(1)), plain=lambda m, b: functional.nll_loss(m(b[0]), b[1])
    ),
    "regression": Case(ONE, TensorDataset(X, X.sum(1)), lambda m, b: mse_loss(m(b[0])[:, 0], b[1])),
    "autoencoder": Case(partial(Net, 4), samples(lambda x, y: (x, x)), lambda m, b: mse_loss(m(b[0]), b[1])),
    "l1": Case(ONE, PAIRS, lambda m, b: (m(b[0])[:, 0] - b[1]).abs().mean(), "l1"),
    "class": Case(ONE, TensorDataset(X, X[:, :1]), lambda m, b: nn.HuberLoss()(m(b[0]), b[1]), "torch.nn:HuberLoss"),
    "takes targets": Case(calling(lambda self, x, y: cross_entropy(self.logits(x), y)), plain=lambda m, b: m(*b)),
    "no targets": Case(calling(lambda self, x: mse_loss(self.logits(x), x), 4), X, lambda m, b: m(b)),
    "two tasks": Case(
        calling(lambda self, x: (self.logits(x), self.first(x).sum(1))),
        samples(lambda x, y: (x, {"class": y, "value": x[0]})),
        lambda m, b: two_tasks(m(b[0]), b[1]),
        two_tasks,
    ),
}
CASES = MODELS | SAMPLES | LOSSES
