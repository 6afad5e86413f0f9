"""A task that is small enough to train 100 nodes to convergence on one CPU core."""

from functools import cache

import torch
from topokit_trainer.runner.local.data import fashion_mnist
from torch import nn
from torch.utils.data import TensorDataset

MEAN, DEVIATION = 0.286, 0.32  # of the training images' pixels, after pooling


@cache
def data() -> tuple[TensorDataset, TensorDataset]:
    """Return the training and test sets of Fashion-MNIST, standardized, with 14 x 14 pixels."""
    full = fashion_mnist()
    return _shrunk(full.train), _shrunk(full.test)


def data_without_every_eighth() -> tuple[TensorDataset, TensorDataset]:
    """Return the data without the shares that nodes 7, 15, 23 and 31 of 32 have in a sorted split."""
    return _without_shares([7, 15, 23, 31], is_sorted=True)


def data_without_last_four() -> tuple[TensorDataset, TensorDataset]:
    """Return the data without the shares that nodes 28 to 31 have in a sorted split. They include a whole class."""
    return _without_shares([28, 29, 30, 31], is_sorted=True)


def data_without_four_iid() -> tuple[TensorDataset, TensorDataset]:
    """Return the data without four of 32 i.i.d. shares."""
    return _without_shares([7, 15, 23, 31], is_sorted=False)


def model() -> nn.Module:
    """Return a perceptron with one hidden layer and 13,258 parameters."""
    return nn.Sequential(nn.Flatten(), nn.Linear(14 * 14, 64), nn.ReLU(), nn.Linear(64, 10))


def _without_shares(nodes: list[int], is_sorted: bool) -> tuple[TensorDataset, TensorDataset]:
    train, test = data()
    _, labels = train.tensors
    order = labels.argsort(stable=True) if is_sorted else torch.arange(len(labels))
    kept = [share for node, share in enumerate(order.chunk(32)) if node not in nodes]
    return TensorDataset(*train[torch.cat(kept)]), test


def _shrunk(dataset: TensorDataset) -> TensorDataset:
    images, labels = dataset.tensors
    return TensorDataset((nn.functional.avg_pool2d(images, 2) - MEAN) / DEVIATION, labels)
