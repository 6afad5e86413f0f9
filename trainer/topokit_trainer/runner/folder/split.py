"""The split that a run has read from ``--partition FILE``. The run stores it, and never reads that file again."""

from __future__ import annotations

import hashlib
import io
from pathlib import Path
from typing import NamedTuple

import numpy as np

from topokit.errors import InputError
from topokit.matrix import IntArray
from topokit.text.files import read_bytes, write_bytes
from topokit_trainer.runner.config.given_objects import is_given_partition
from topokit_trainer.runner.config.option_values import PARTITIONS
from topokit_trainer.runner.config.train_config import TrainConfig
from topokit_trainer.runner.folder.stored_run import SPLIT_FILE, StoredRun

VERSION = 1


class Split(NamedTuple):
    """Each node's indices into the whole training set, and what they were drawn from."""

    shares: list[IntArray]
    source: str  # see `partition_hash`
    seed: int
    samples: int  # the size of the training set

    def save(self, folder: Path) -> None:
        """Write the split to a run's folder."""
        content = io.BytesIO()
        np.savez(
            content,
            version=VERSION,
            indices=np.concatenate(self.shares).astype(np.min_scalar_type(self.samples)),
            sizes=[len(share) for share in self.shares],
            source=self.source,
            seed=str(self.seed),  # it may exceed 64 bits
            samples=self.samples,
        )
        write_bytes(folder / SPLIT_FILE, content.getvalue())


def stored_split(config: TrainConfig) -> Split | None:
    """Return the split of the run that `config` continues, if that run has stored one for this seed."""
    stored = StoredRun.to_resume(config.out, config.overwrite)
    if stored is None or not (stored.folder / SPLIT_FILE).exists():
        return None
    if not (stored.has_progress or stored.has_snapshots):  # it starts again like a new run
        return None
    split = _read_split(stored.folder / SPLIT_FILE)
    return split if split.seed == config.seed else None


def _read_split(file: Path) -> Split:
    content = read_bytes(file)
    try:
        with np.load(io.BytesIO(content), allow_pickle=False) as arrays:
            version = int(arrays["version"])
            if version == VERSION:
                shares = np.split(arrays["indices"].astype(np.int64), np.cumsum(arrays["sizes"])[:-1])
                return Split(shares, str(arrays["source"]), int(arrays["seed"].item()), int(arrays["samples"]))
    except Exception as error:  # NumPy raises many different exceptions on damaged files
        raise InputError(f"{file} is damaged; remove it to read the split from --partition again") from error
    raise InputError(f"{file} has version {version}, this topokit reads version {VERSION}")


def partition_hash(config: TrainConfig) -> str:
    """Return the hash of the partition's file, or the name of a built-in partition.

    If the file is gone, but the run has stored its split, return the hash that the file had.
    """
    if is_given_partition(config.partition):
        return Path(config.partition).name  # which has a hash in it
    if config.partition in PARTITIONS:
        return config.partition
    if not Path(config.partition).exists() and (split := stored_split(config)):
        return split.source
    return hash_of_file(config.partition)


def hash_of_file(path: str | Path) -> str:
    """Return a hash of a file that does not depend on its line endings."""
    return hashlib.sha256(read_bytes(path).replace(b"\r\n", b"\n")).hexdigest()
