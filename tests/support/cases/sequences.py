"""Sequences to train on, as language models have them, and models that answer in the ways that these do."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional
from torch.utils.data import Dataset, TensorDataset

from topokit_trainer.runner.local.gpt import GPT

TOKENS, LENGTH = 7, 5


def tokens(samples: int = 120, length: int = LENGTH, count: int = TOKENS) -> tuple[TensorDataset, TensorDataset]:
    """Random walks on a circle of tokens: the next one is one or two steps ahead."""
    generator = torch.Generator().manual_seed(3)
    steps = torch.randint(1, 3, (samples, length + 1), generator=generator)
    steps[:, 0] = torch.randint(count, (samples,), generator=generator)
    walks = steps.cumsum(1) % count
    parts = walks[samples // 4 :], walks[: samples // 4]
    return TensorDataset(parts[0][:, :-1], parts[0][:, 1:]), TensorDataset(parts[1][:, :-1], parts[1][:, 1:])


class Bigrams(nn.Module):
    """A table of logits: what follows a token. Classes come last, or second as torch's cross entropy wants them."""

    def __init__(self, count: int = TOKENS, second: bool = False) -> None:
        super().__init__()
        self.table, self.second = nn.Embedding(count, count), second

    def forward(self, x: Tensor) -> Tensor:
        logits = self.table(x)
        return logits.transpose(1, 2) if self.second else logits


def small_gpt() -> nn.Module:
    return GPT(TOKENS, LENGTH, layers=1, heads=2, width=8)


class Named(Dataset):
    """The same samples as dictionaries of lists, as Hugging Face data sets have them."""

    def __init__(self, dataset: TensorDataset) -> None:
        self.dataset = dataset

    def __len__(self) -> int:
        return len(self.dataset)

    def __getitem__(self, index: int) -> dict[str, Any]:
        x, y = self.dataset[index]
        return {"input_ids": x.tolist(), "labels": y.tolist()}


def named() -> tuple[Named, Named]:
    train, test = tokens()
    return Named(train), Named(test)


class Telling(nn.Module):
    """A model that returns its loss: beside the logits, or as an attribute."""

    def __init__(self, as_pair: bool) -> None:
        super().__init__()
        self.gpt, self.as_pair = small_gpt(), as_pair

    def forward(self, input_ids: Tensor, labels: Tensor | None = None) -> Any:
        logits = self.gpt(input_ids)
        loss = None if labels is None else functional.cross_entropy(logits.transpose(1, 2), labels)
        return (logits, loss) if self.as_pair else SimpleNamespace(logits=logits, loss=loss)
