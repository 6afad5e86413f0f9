"""Load text files as a dataset of fixed-length samples, with characters as tokens."""

from __future__ import annotations

import codecs
import os
from pathlib import Path

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor
from torch.utils.data import TensorDataset

from topokit.errors import InputError
from topokit.matrix import IntArray
from topokit.text.files import read_bytes

TEXT_SUFFIXES = (".txt", ".md")
UNKNOWN_CHARACTER = "\ufffd"  # token 0, for characters that occur only in the test set
MAX_TEST_SAMPLES = 1024  # the maximum number of test samples; every evaluation runs all of them on every node
UNICODE_CODE_POINTS = 0x110000  # the number of Unicode code points


class Texts(TensorDataset):
    """Text samples with next-token targets. ``labels`` identify each sample's document or group of documents."""

    def __init__(self, windows: Tensor, labels: IntArray, vocabulary: str) -> None:
        super().__init__(windows[:, :-1], windows[:, 1:])
        self.labels = labels
        self.vocabulary = vocabulary


def read_texts(folder: Path, length: int) -> tuple[Texts, Texts]:
    """Read all text files under a folder. The last tenth of each file supplies up to 1,024 test samples.

    Each sample is labelled with its document, or with its top-level subfolder if the documents are in subfolders. Token
    0 represents all characters that occur only in the test set.
    """
    if not folder.is_dir():
        raise InputError(f"--data-path {folder} is not a folder")
    paths = sorted(path for path in folder.rglob("*") if path.suffix.lower() in TEXT_SUFFIXES and path.is_file())
    if not paths:
        raise InputError(
            f"--data-path {folder} holds no text: there is no file that ends in {' or '.join(TEXT_SUFFIXES)}"
        )
    top = os.path.commonpath([path.parent for path in paths])
    groups = [path.relative_to(top).parts[0] for path in paths]
    windows: dict[str, list[NDArray[np.uint32]]] = {"train": [], "test": []}
    labels: dict[str, list[IntArray]] = {"train": [], "test": []}
    for path, label in zip(paths, np.unique(groups, return_inverse=True)[1], strict=True):
        codes = np.frombuffer(decoded(read_bytes(path)).encode("utf-32-le", "replace"), dtype=np.uint32)
        end = len(codes) - len(codes) // 10
        for name, part in (("train", codes[:end]), ("test", codes[end:])):
            if len(part) > length:
                windows[name].append(np.lib.stride_tricks.sliding_window_view(part, length + 1)[::length])
                labels[name].append(np.full(len(windows[name][-1]), label, dtype=np.int64))
    if not windows["test"]:
        raise InputError(
            f"--data-path {folder} holds no text that is long enough: samples of {length} characters need a file of "
            f"{10 * (length + 1)} characters, because a tenth is held out for testing; use shorter samples with "
            "--data text:LENGTH"
        )
    train, test = (np.concatenate(windows[name]) for name in ("train", "test"))
    known = np.zeros(UNICODE_CODE_POINTS, dtype=bool)
    known[train] = True
    characters = np.flatnonzero(known)
    token = np.zeros(UNICODE_CODE_POINTS, dtype=np.int64)
    token[characters] = np.arange(1, len(characters) + 1)
    vocabulary = UNKNOWN_CHARACTER + "".join(map(chr, characters))
    test_indices = np.linspace(0, len(test), min(MAX_TEST_SAMPLES, len(test)), endpoint=False, dtype=np.int64)
    return (
        Texts(torch.from_numpy(token[train]), np.concatenate(labels["train"]), vocabulary),
        Texts(torch.from_numpy(token[test[test_indices]]), np.concatenate(labels["test"])[test_indices], vocabulary),
    )


def decoded(data: bytes) -> str:
    """Decode UTF-8 or UTF-16, falling back to Latin-1, and normalize the newlines."""
    if data.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)):
        text = data.decode("utf-16", "replace")
    else:
        try:
            text = data.decode("utf-8-sig")
        except UnicodeDecodeError:
            text = data.decode("latin-1")
    return text.replace("\r\n", "\n").replace("\r", "\n")
