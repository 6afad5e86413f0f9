"""The peak memory of runs whose model is almost only a frozen base."""

import gc
import os
import re
from functools import partial
from pathlib import Path

import torch
from torch import nn
from torch.utils.data import TensorDataset

from topokit_trainer import train

WIDTH = 64
BASE_ROWS = 400_000  # about 100 MB


def tokens():
    x = torch.arange(160) % 100
    return TensorDataset(x[:120], x[:120] % 2), TensorDataset(x[120:], x[120:] % 2)


def probe(rows):
    return nn.Sequential(nn.Embedding.from_pretrained(torch.full((rows, WIDTH), 0.1)), nn.Linear(WIDTH, 2))


def _memory_bytes(entry):
    return 1024 * int(re.search(rf"{entry}:\s*(\d+) kB", Path("/proc/self/status").read_text())[1])


def _peak_in_bases(rows, **options):
    gc.collect()
    Path("/proc/self/clear_refs").write_text("5")  # resets the peak
    before = _memory_bytes("VmRSS")
    train("ring", nodes=3, model=partial(probe, rows), data=tokens, device="cpu", **options)
    return (_memory_bytes("VmHWM") - before) / (4 * WIDTH * rows)


def peaks_in_bases(folder):
    """In a process of its own: return by how many bases each kind of run raises the memory."""
    for name in ("RANK", "LOCAL_RANK", "WORLD_SIZE"):
        os.environ.pop(name, None)
    _peak_in_bases(100, steps=2, checkpoint_every=1, out=folder / "small")  # loads the modules
    runs = {
        "without checkpoints": {"steps": 2, "checkpoint_every": 0, "out": folder / "plain"},
        "with checkpoints": {"steps": 2, "checkpoint_every": 1, "out": folder / "run"},
        "resumed": {"steps": 3, "checkpoint_every": 1, "out": folder / "run"},
    }
    return {name: _peak_in_bases(BASE_ROWS, **options) for name, options in runs.items()}
