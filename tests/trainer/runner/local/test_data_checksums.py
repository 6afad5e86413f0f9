"""Data that is in memory is compared whole, in whichever form a dataset holds it."""

import random
from dataclasses import dataclass

import pytest
import torch
from numpy.lib.stride_tricks import sliding_window_view
from torch.utils.data import ConcatDataset, Dataset, Subset, TensorDataset

from topokit_trainer import Data
from topokit_trainer.common.checksums import differing_names
from topokit_trainer.runner.local.input_checksums import CHECKED_SAMPLES, data_checksums
from topokit_trainer.runner.local.samples import Samples

SIZE = 600
X = torch.randn(SIZE, 4, generator=torch.Generator().manual_seed(0))
Y = torch.arange(SIZE) % 3
UNREAD = min(set(range(SIZE)) - set(Samples(range(SIZE)).spot_check_indices(CHECKED_SAMPLES)))


class Holder(Dataset):
    """Holds anything, but gives the same samples, so that only the comparison of its memory shows a change."""

    def __init__(self, content):
        self.content = content

    def __len__(self):
        return SIZE

    def __getitem__(self, index):
        return X[index], Y[index]


@dataclass
class Example:
    label: int


def frame(labels):
    return pytest.importorskip("pandas").DataFrame({"text": list(map(str, labels.tolist())), "x": X[:, 0].numpy()})


FORMS = {
    "tensors": lambda y: TensorDataset(X, y),
    "float targets": lambda y: TensorDataset(X, y.float()),
    "subset": lambda y: Subset(TensorDataset(X, y), range(SIZE)),
    "concatenation": lambda y: ConcatDataset([Holder(y), Holder(Y)]),
    "pairs": lambda y: list(zip(X, y.tolist(), strict=True)),
    "array": lambda y: Holder(y.numpy()),
    "stream": lambda y: Holder(y.repeat(3)),
    "columns": lambda y: Holder({"ids": [[7, label] for label in y.tolist()]}),
    "rows": lambda y: Holder([{"text": f"class {label}", "weight": 0.5} for label in y.tolist()]),
    "dataclasses": lambda y: Holder(list(map(Example, y.tolist()))),
    "files": lambda y: Holder([(f"/data/{k}.jpg", label) for k, label in enumerate(y.tolist())]),
    "labels by name": lambda y: Holder({f"id-{k}": label for k, label in enumerate(y.tolist())}),
    "labels of all splits": lambda y: Holder([*y.tolist(), *Y.tolist()]),
    "frame": lambda y: Holder(frame(y)),
}


def differences(one, other):
    checksums = [data_checksums(Data(each, each))["test data"] for each in (one, other)]
    return differing_names(*checksums)


@pytest.mark.parametrize("form", FORMS)
def test_one_corrected_label_is_noticed(form):
    corrected = Y.clone()
    corrected[UNREAD] += 1
    assert not differences(FORMS[form](Y), FORMS[form](Y.clone()))
    assert differences(FORMS[form](Y), FORMS[form](corrected))


def test_rounding_and_another_container_or_folder_are_no_change():
    pairs = TensorDataset(X, Y)
    assert not differences(pairs, TensorDataset(X.nextafter(2 * X), Y))
    assert not differences(TensorDataset(X.bfloat16(), Y), TensorDataset((X * 1.00001).bfloat16(), Y))
    assert not differences(pairs, Holder(None))
    here, there = (Holder([(f"{folder}/{k}.jpg", "cat") for k in range(SIZE)]) for folder in ("data", "/scratch/7"))
    assert not differences(here, there)
    labels = list(enumerate(Y.tolist()))
    assert not differences(Holder(dict(labels)), Holder(dict(reversed(labels))))


def test_a_cache_that_fills_is_no_change():
    assert not differences(Holder([None] * SIZE), Holder([X[0], *[None] * (SIZE - 1)]))
    assert not differences(Holder({}), Holder({3: X[3]}))


class Flipped(Holder):
    """Augments with a generator that no global seed reaches."""

    def __init__(self, seed, probability):
        self.generator = random.Random(seed)
        self.probability = probability

    def __getitem__(self, index):
        return -X[index] if self.generator.random() < self.probability else X[index], Y[index]


@pytest.mark.parametrize("probability", [0.02, 0.5])
def test_augmentation_is_no_change_but_another_split_is(probability):
    assert not differences(Flipped(0, probability), Flipped(1, probability))
    first, second = (Subset(Flipped(0, probability), range(start, SIZE, 6)) for start in (0, 3))  # with equal targets
    assert "dataset.indices" in differences(first, second)


@pytest.mark.parametrize(
    "windows",
    [
        lambda series, size: series.unfold(0, size, 1),
        lambda series, size: sliding_window_view(series.numpy(), size),
        lambda series, size: sliding_window_view(series.numpy(), size)[:, ::-1],
    ],
)
def test_sliding_windows_are_compared_without_a_copy(windows):
    series = torch.arange(10**6)
    size = len(series) // 2  # a copy of these windows would need 2 TB
    original = Holder(windows(series, size))
    assert not differences(original, Holder(windows(series.clone(), size)))
    assert differences(original, Holder(windows(series, size + 1)))
    for place in (0, -1):
        corrected = series.clone()
        corrected[place] += 1
        assert differences(original, Holder(windows(corrected, size)))


@pytest.mark.integration
def test_other_shards_of_a_hugging_face_dataset_are_no_change(tmp_path):
    datasets = pytest.importorskip("datasets")
    holders = []
    for shards in (2, 3):
        folder = str(tmp_path / str(shards))
        datasets.Dataset.from_dict({"label": Y.tolist()}).save_to_disk(folder, num_shards=shards)
        holders.append(Holder(datasets.load_from_disk(folder)))
    assert not differences(*holders)


@pytest.mark.parametrize("form", [str, str.encode])
def test_a_long_text_is_compared_whole_and_the_name_of_a_folder_is_not(form):
    def checksums(text):
        return data_checksums(Data(Holder(form(text)), Holder(None)))["training data"]

    text = "to be or not to be " * 1000
    assert differing_names(checksums(text), checksums(text[:-2] + "? "))
    assert not differing_names(checksums(text), checksums(text))
    assert not differing_names(checksums("/data/texts"), checksums("/moved/texts"))
