"""Small tasks on which nodes have different data."""

import re
from collections import Counter
from functools import cache
from pathlib import Path

import torch
from outer_tasks import LENGTH, Task, largest_files
from torch import Tensor, nn
from torch.utils.data import TensorDataset

from topokit_trainer import Data
from topokit_trainer.runner.local.data import fashion_mnist
from topokit_trainer.runner.local.gpt import GPT

HELD_OUT = 2000  # samples for validation, and as many for the test
PLAYS = 10
WORDS = 1000
PASSAGE = 12  # words
ASCII = 128
SAMPLES_PER_KIND = 20_000


def divided(inputs: Tensor, targets: Tensor, labels: Tensor, validates: bool, held_out: int = HELD_OUT) -> Data:
    """Return the training set, which nodes split by `labels`, and the validation set or the test set."""
    order = torch.randperm(len(inputs), generator=torch.Generator().manual_seed(0))
    validation, test, rest = order.tensor_split([held_out, 2 * held_out])
    train = TensorDataset(inputs[rest], targets[rest])
    train.labels = labels[rest].numpy()
    chosen = validation if validates else test
    return Data(train, TensorDataset(inputs[chosen], targets[chosen]))


@cache
def small_images(folder: Path, validates: bool) -> Data:
    """Return Fashion-MNIST at 14 x 14 pixels."""
    pixels, labels = fashion_mnist().train.tensors
    pixels = nn.functional.avg_pool2d(pixels.reshape(-1, 1, 28, 28), 2)
    return divided((pixels - pixels.mean()) / pixels.std(), labels, labels, validates)


@cache
def passages(folder: Path, validates: bool) -> Data:
    """Return passages of the largest files, labelled with their file. All rare words are token 0."""
    texts = [re.findall("[a-z]+", path.read_text(encoding="utf-8").lower()) for path in largest_files(folder, PLAYS)]
    common = Counter(word for text in texts for word in text).most_common(WORDS - 1)
    tokens = {word: number for number, (word, _) in enumerate(common, 1)}
    files = [torch.tensor([tokens.get(word, 0) for word in text]).unfold(0, PASSAGE, PASSAGE) for text in texts]
    labels = torch.cat([torch.full((len(samples),), label) for label, samples in enumerate(files)])
    return divided(torch.cat(files), labels, labels, validates)


@cache
def three_kinds(folder: Path, validates: bool) -> Data:
    """Return characters of the texts, and of PyTorch's Python and C++ files."""
    package = Path(torch.__file__).parent
    kinds = largest_files(folder, PLAYS), (package / "nn").rglob("*.py"), (package / "include" / "c10").rglob("*.h")
    samples = []
    for paths in kinds:
        text = b" ".join(word for path in sorted(paths) for word in path.read_bytes().split())
        characters = torch.tensor(list(text[: SAMPLES_PER_KIND * (LENGTH + 1)])).clamp(max=ASCII - 1)
        samples.append(characters.unfold(0, LENGTH + 1, LENGTH + 1))
    labels = torch.cat([torch.full((len(kind),), label) for label, kind in enumerate(samples)])
    windows = torch.cat(samples)
    return divided(windows[:, :-1], windows[:, 1:], labels, validates, held_out=512)


def mlp(data: Data) -> nn.Module:
    return nn.Sequential(nn.Flatten(), nn.Linear(196, 32), nn.ReLU(), nn.Linear(32, 32), nn.ReLU(), nn.Linear(32, 10))


def with_batch_norm(data: Data) -> nn.Module:
    features = nn.Conv2d(1, 8, 4, stride=2), nn.BatchNorm2d(8), nn.ReLU(), nn.Flatten()
    return nn.Sequential(*features, nn.Linear(8 * 6 * 6, 32), nn.ReLU(), nn.Linear(32, 10))


class BagOfWords(nn.Module):
    def __init__(self, data: Data, width: int = 16) -> None:
        super().__init__()
        self.embedding = nn.Embedding(WORDS, width)
        nn.init.normal_(self.embedding.weight, std=0.1)
        self.head = nn.Linear(width, PLAYS)

    def forward(self, tokens: Tensor) -> Tensor:
        return self.head(self.embedding(tokens).sum(1).tanh())


TASKS = {
    "MLP": Task(small_images, mlp),
    "BatchNorm": Task(small_images, with_batch_norm),
    "words": Task(passages, BagOfWords),
    "GPT": Task(three_kinds, lambda data: GPT(ASCII, LENGTH, layers=2, heads=2, width=32)),
}
