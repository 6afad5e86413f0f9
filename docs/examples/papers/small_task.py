"""A task that is small enough to train 100 nodes to convergence on one CPU core."""

from functools import cache

import torch
from topokit_trainer.runner.local.data import dirichlet_partition, fashion_mnist
from torch import nn
from torch.utils.data import TensorDataset

MEAN, DEVIATION = 0.286, 0.32  # of the training images' pixels, after pooling


@cache
def data() -> tuple[TensorDataset, TensorDataset]:
    """Return the training and test sets of Fashion-MNIST, standardized, with 14 x 14 pixels."""
    full = fashion_mnist()
    return _shrunk(full.train), _shrunk(full.test)


def data_without_four_iid() -> tuple[TensorDataset, TensorDataset]:
    """Return the data without four of 32 i.i.d. shares."""
    return _without_shares("iid", [7, 15, 23, 31])


def data_without_four_dirichlet() -> tuple[TensorDataset, TensorDataset]:
    """Return the data without four of the 32 shares of one Dirichlet split."""
    return _without_shares("dirichlet", [7, 15, 23, 31])


def data_without_last_four() -> tuple[TensorDataset, TensorDataset]:
    """Return the data without the last four of 32 sorted shares, which include a whole class."""
    return _without_shares("sorted", [28, 29, 30, 31])


def model() -> nn.Module:
    """Return a perceptron with one hidden layer and 13,258 parameters."""
    return nn.Sequential(nn.Flatten(), nn.Linear(14 * 14, 64), nn.ReLU(), nn.Linear(64, 10))


def _without_shares(split: str, nodes: list[int]) -> tuple[TensorDataset, TensorDataset]:
    train, test = data()
    _, labels = train.tensors
    orders = {
        "iid": torch.arange(len(labels)),
        "dirichlet": torch.from_numpy(dirichlet_partition(labels.numpy(), 32, 0.1, seed=0)).flatten(),
        "sorted": labels.argsort(stable=True),
    }
    kept = [share for node, share in enumerate(orders[split].chunk(32)) if node not in nodes]
    return TensorDataset(*train[torch.cat(kept)]), test


def _shrunk(dataset: TensorDataset) -> TensorDataset:
    images, labels = dataset.tensors
    return TensorDataset((nn.functional.avg_pool2d(images, 2) - MEAN) / DEVIATION, labels)
