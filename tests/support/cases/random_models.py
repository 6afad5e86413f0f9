"""Models with dropout, running statistics and other side effects, for the problem `blobs`."""

import torch
from torch import nn
from torch.nn import functional
from torch.utils.checkpoint import checkpoint

from support.cases.problems import CLASSES, FEATURES

WIDTH = 8


def with_both():
    """A perceptron with BatchNorm and dropout."""
    hidden = nn.Linear(FEATURES, WIDTH, bias=False), nn.BatchNorm1d(WIDTH), nn.Tanh(), nn.Dropout(0.3)
    return nn.Sequential(*hidden, nn.Linear(WIDTH, CLASSES))


class Around(nn.Module):
    """Has dropout, and calls `middle` between two linear layers."""

    def __init__(self):
        super().__init__()
        self.first = nn.Linear(FEATURES, WIDTH)
        self.block = nn.Sequential(nn.Linear(WIDTH, WIDTH), nn.Dropout(0.5), nn.Tanh())
        self.last = nn.Linear(WIDTH, CLASSES)

    def middle(self, x):
        return self.block(x)

    def forward(self, x):
        return self.last(self.middle(functional.dropout(self.first(x), 0.2, self.training)))


class AddsNoise(Around):
    def middle(self, x):
        return x + torch.randn_like(x)


class Recurrent(Around):
    def __init__(self):
        super().__init__()
        self.block = nn.LSTM(WIDTH, WIDTH, num_layers=2, dropout=0.5)

    def middle(self, x):
        return self.block(x)[0]


class Checkpointed(Around):
    is_reentrant = False

    def middle(self, x):
        if not x.requires_grad:
            return self.block(x)
        return checkpoint(self.block, x, use_reentrant=self.is_reentrant)


class Reentrant(Checkpointed):
    is_reentrant = True


class CompiledPart(Around):
    def middle(self, x):
        return torch.compile(lambda x: functional.dropout(x, 0.5, self.training), backend="eager")(x)


class RepeatsMasks(Around):
    """Gives two views the same masks."""

    def middle(self, x):
        with torch.random.fork_rng(devices=[]):
            first_view = self.block(x)
        return first_view * self.block(-x)


class CumulativeNorm(Around):
    def __init__(self):
        super().__init__()
        self.block = nn.BatchNorm1d(WIDTH, momentum=None)


class SpectralNorm(Around):
    def __init__(self):
        super().__init__()
        self.block = nn.utils.parametrizations.spectral_norm(nn.Linear(WIDTH, WIDTH))


class ChecksItsWeights(Around):
    """Raises an error under vmap that is no RuntimeError."""

    def middle(self, x):
        assert isinstance(self.first.weight, nn.Parameter)
        return x


class RateInTensor(Around):
    def middle(self, x):
        return functional.dropout(x, torch.tensor(0.25), self.training)


class NormTwice(Around):
    def __init__(self):
        super().__init__()
        self.block = nn.BatchNorm1d(WIDTH)

    def middle(self, x):
        return self.block(self.block(x).tanh())


class AttentionByKeywords(Around):
    def middle(self, x):
        return functional.scaled_dot_product_attention(query=x, key=x, value=x)


class ClampsWeights(Around):
    def forward(self, x):
        with torch.no_grad():
            self.last.weight.clamp_(-0.1, 0.1)
        return super().forward(x)
