"""The models whose training steps `bench_step` times, each with its batches and its optimizer."""

from __future__ import annotations

import re
import time
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from functools import partial
from itertools import pairwise

import torch
from torch import Tensor, nn
from torch.nn import functional
from torch.optim import SGD, AdamW, Optimizer

from topokit_trainer.runner.local.gpt import GPT

MODELS = ("mlp-512", "mlp-2048", "mlp-4608", "resnet-20", "transformer")
CLASSES, VOCABULARY, LENGTH = 10, 1000, 64
BYTES, LAYERS = 256, 6  # of the GPT


@dataclass(frozen=True)
class Case:
    """What is trained: its model, what draws a batch, the optimizer of some parameters, and steps to time in a turn."""

    model: Callable[[], nn.Module]
    batch: Callable[[], tuple[Tensor, Tensor]]
    optimizer: Callable[[Iterable[nn.Parameter]], Optimizer]
    steps: int


def case_of(name: str) -> Case:
    """Give "mlp-W" (784-W-W-10), "resnet-20" or "transformer"."""
    if name == "resnet-20":
        return Case(resnet, lambda: _labelled(32, 3, 32, 32), _sgd, steps=4)
    if name == "transformer":
        return Case(Transformer, _texts, lambda parameters: AdamW(parameters, lr=1e-3), steps=4)
    if match := re.fullmatch(r"mlp-([1-9]\d*)", name):
        width = int(match[1])
        return Case(lambda: mlp(width), lambda: _labelled(64, 784), _sgd, steps=min(24, max(4, 12288 // width)))
    raise ValueError(f"there is no model {name!r}; take {', '.join(MODELS)} or another mlp-WIDTH")


def gpt_case(width: int, texts: int, length: int, sleep: float = 0.0) -> Case:
    """Return a GPT on bytes, whose passes also sleep for `sleep` seconds in all, in place of a larger batch."""
    optimizer = partial(AdamW, lr=1e-4, fused=True)
    return Case(partial(_gpt, width, length, sleep), partial(_texts, BYTES, texts, length), optimizer, steps=3)


def _gpt(width: int, length: int, sleep: float) -> nn.Module:
    def emulate(block: nn.Module, inputs: object, output: Tensor) -> None:
        time.sleep(sleep / 3 / LAYERS)
        output.register_hook(lambda _: time.sleep(2 * sleep / 3 / LAYERS))  # a backward pass takes twice as long

    model = GPT(BYTES, length, LAYERS, width=width)
    if sleep:
        for block in model.blocks:
            block.register_forward_hook(emulate)
    return model


def _sgd(parameters: Iterable[nn.Parameter]) -> Optimizer:
    return SGD(parameters, lr=0.01, momentum=0.9)


def _labelled(*shape: int) -> tuple[Tensor, Tensor]:
    return torch.randn(shape), torch.randint(CLASSES, shape[:1])


def _texts(vocabulary: int = VOCABULARY, texts: int = 8, length: int = LENGTH) -> tuple[Tensor, Tensor]:
    tokens = torch.randint(vocabulary, (texts, length + 1))
    return tokens[:, :-1], tokens[:, 1:]


def mlp(width: int) -> nn.Module:
    """Two hidden layers."""
    return nn.Sequential(
        nn.Linear(784, width), nn.ReLU(), nn.Linear(width, width), nn.ReLU(), nn.Linear(width, CLASSES)
    )


class Residual(nn.Module):
    """Two 3 x 3 convolutions beside a shortcut, which has no parameters: new channels begin with zeros."""

    def __init__(self, before: int, channels: int) -> None:
        super().__init__()
        self.stride, self.new = channels // before, channels - before
        self.first = nn.Conv2d(before, channels, 3, self.stride, padding=1, bias=False)
        self.second = nn.Conv2d(channels, channels, 3, padding=1, bias=False)
        self.norms = nn.ModuleList([nn.BatchNorm2d(channels), nn.BatchNorm2d(channels)])

    def forward(self, x: Tensor) -> Tensor:
        """Give a map of half the size where there are twice as many channels."""
        change = self.norms[1](self.second(functional.relu(self.norms[0](self.first(x)))))
        shortcut = functional.pad(x[:, :, :: self.stride, :: self.stride], (0, 0, 0, 0, 0, self.new))
        return functional.relu(shortcut + change)


def resnet() -> nn.Module:
    """ResNet-20 for images of 32 x 32."""
    widths = [16, *[16] * 3, *[32] * 3, *[64] * 3]
    blocks = [Residual(before, channels) for before, channels in pairwise(widths)]
    stem = nn.Conv2d(3, 16, 3, padding=1, bias=False), nn.BatchNorm2d(16), nn.ReLU()
    return nn.Sequential(*stem, *blocks, nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Linear(64, CLASSES))


class Transformer(nn.Module):
    """A small language model: 4 layers of width 256 with 4 heads, which see what came before."""

    def __init__(self) -> None:
        super().__init__()
        layer = nn.TransformerEncoderLayer(
            256, 4, dim_feedforward=1024, dropout=0.0, activation="gelu", batch_first=True, norm_first=True
        )
        self.tokens = nn.Embedding(VOCABULARY, 256)
        self.places = nn.Parameter(0.02 * torch.randn(LENGTH, 256))
        self.layers = nn.TransformerEncoder(layer, 4, norm=nn.LayerNorm(256), enable_nested_tensor=False)
        self.scores = nn.Linear(256, VOCABULARY)
        self.register_buffer("mask", nn.Transformer.generate_square_subsequent_mask(LENGTH), persistent=False)

    def forward(self, tokens: Tensor) -> Tensor:
        """Give scores of the next token, shape (texts, VOCABULARY, LENGTH)."""
        hidden = self.layers(self.tokens(tokens) + self.places, mask=self.mask, is_causal=True)
        return self.scores(hidden).transpose(1, 2)
