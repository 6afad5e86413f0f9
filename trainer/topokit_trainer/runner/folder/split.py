"""The split that a run has read from ``--partition FILE``. The run stores it, and never reads that file again."""

from __future__ import annotations

import hashlib
import io
from pathlib import Path

import numpy as np

from topokit.errors import InputError
from topokit.text.files import read_bytes, write_bytes
from topokit_trainer.runner.config.given_objects import is_given_partition
from topokit_trainer.runner.config.kept import KeptSplit, Split
from topokit_trainer.runner.config.option_values import PARTITIONS
from topokit_trainer.runner.config.train_config import TrainConfig
from topokit_trainer.runner.folder.stored_run import SPLIT_FILE, StoredRun

VERSION = 1


def save_split(split: Split, folder: Path) -> None:
    """Write a split to a run's folder."""
    content = io.BytesIO()
    np.savez(
        content,
        version=VERSION,
        indices=np.concatenate(split.shares).astype(np.min_scalar_type(split.samples)),
        sizes=[len(share) for share in split.shares],
        source=split.source,
        seed=str(split.seed),  # it may exceed 64 bits
        samples=split.samples,
    )
    write_bytes(folder / SPLIT_FILE, content.getvalue())


def kept_split(config: TrainConfig, stored: StoredRun | None = None) -> KeptSplit:
    """Return what decides how a run reads its partition. `stored` is the run that it continues, if any."""
    partition = str(config.partition)
    if partition in PARTITIONS:
        return KeptSplit(partition)
    if stored is None:
        return KeptSplit(_partition_hash(partition, None))
    split = _stored_split(stored, config.seed)
    source = _partition_hash(partition, split)
    return KeptSplit(source, split, stored.kept_choices(), stored.has_metrics, stored.kept_label_counts)


def _stored_split(stored: StoredRun, seed: int) -> Split | None:
    if not (stored.folder / SPLIT_FILE).exists():
        return None
    if not (stored.has_progress or stored.has_snapshots):  # it starts again like a new run
        return None
    split = _read_split(stored.folder / SPLIT_FILE)
    return split if split.seed == seed else None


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


def _partition_hash(partition: str, stored: Split | None) -> str:
    """Return the hash of the partition's file. If that is gone, the `stored` split has the hash that it had."""
    if is_given_partition(partition):
        return Path(partition).name  # which has a hash in it
    if stored and not Path(partition).exists():
        return stored.source
    return hash_of_file(partition)


def hash_of_file(path: str | Path) -> str:
    """Return a hash of a file that does not depend on its line endings."""
    return hashlib.sha256(read_bytes(path).replace(b"\r\n", b"\n")).hexdigest()
