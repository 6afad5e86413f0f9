"""A cheap fingerprint of the data, to check that all ranks and every resumed run have the same split.

It consists of numbers instead of hashes, because processors may round the same preprocessing differently.
"""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch.utils.data import Subset

from topokit.errors import InputError
from topokit_trainer.runner.local.calls import Batch, tensors_in
from topokit_trainer.runner.local.data import Data
from topokit_trainer.runner.local.samples import Samples

Fingerprint = dict[str, dict[str, Any]]

FROZEN_PART = "frozen"  # the hashes of the model's frozen tensors, which `record.frozen_weights` compares
CHECKED_SAMPLES = 32  # samples of each dataset
# This share of them may differ, because a rare augmentation can go unnoticed in two readings.
MAX_DIFFERING_FRACTION = 0.1
NO_FINGERPRINT_NOTE = (
    "the checkpoint has no fingerprint of its data. If your function splits the data at random without a seed of its "
    "own, the test set now has samples that were trained on; in that case, start again with --overwrite"
)


def fingerprint(data: Data) -> Fingerprint:
    """Return the sizes of the datasets, and checksums of a few samples, as JSON values."""
    return {
        "training": _fingerprint_dataset(Samples.of(data.train)),
        "test": _fingerprint_dataset(Samples.of(data.test)),
    }


def _fingerprint_dataset(samples: Samples) -> dict[str, Any]:
    indices = samples.spot_check_indices(CHECKED_SAMPLES)
    result: dict[str, Any] = {"size": len(samples)}
    if type(samples.dataset) is Subset:
        result["indices"] = [int(samples.dataset.indices[index]) for index in indices]
    if samples.tensors is None:
        readings = np.array([samples.read_singly(indices, _batch_checksums) for _ in range(2)])
    else:  # plain tensors need no collation, and a second reading would equal the first
        readings = np.array([[_batch_checksums(samples[index]) for index in indices]] * 2)
    *checksums, precisions = readings.transpose(2, 0, 1)
    result["precision"] = float(precisions.max())
    for name, (first, second) in zip(("inputs", "targets"), checksums, strict=True):
        if np.array_equal(first, second):  # otherwise the dataset augments them with a generator of its own
            result[name] = first.tolist()
    return result


def _batch_checksums(batch: Batch) -> list[float]:
    """Return the checksums of the inputs and the targets, and the precision of their coarsest dtype."""
    precisions = [torch.finfo(x.dtype).eps for part in batch for x in tensors_in(part) if x.is_floating_point()]
    return [*map(_checksum, batch), max(precisions, default=0.0)]


def _checksum(value: Any) -> float:
    total = 0.0
    for tensor in tensors_in(value):
        values = tensor.detach().cpu().to_dense().real.flatten().double().nan_to_num(0, 0, 0)
        total += float(values @ torch.arange(len(values), dtype=torch.float64).cos())  # so that the order counts
    return total


def require_same_data(own: Fingerprint, other: Fingerprint, whose: str, advice: str = "") -> None:
    """Raise `InputError` if the data differ. `whose` names the owner of `other`, which is empty if it is unknown."""
    for part, theirs in other.items():
        if part == FROZEN_PART:
            continue
        if part == "problem":
            if not _is_same_problem(own[part], theirs):
                raise InputError(f"the problem differs from that of {whose}; use the same files and seeds{advice}")
        elif difference := _describe_difference(own[part], theirs):
            raise InputError(
                f"the {part} data differs from that of {whose} ({difference}), so test samples could be trained on. "
                "Use the same files, give random splits a fixed seed, and sort sets and lists of files"
                f"{advice}"
            )


def require_same_as_saved(own: Fingerprint, saved: Fingerprint, out: Path) -> None:
    """Raise `InputError` if a run would resume with other data."""
    require_same_data(own, saved, f"the run in {out}", "; or pass another --out or --overwrite")


def _is_same_problem(own: dict[str, Any], theirs: dict[str, Any]) -> bool:
    """Compare three settings, and then sums whose terms may cancel, so that the largest one sets the tolerance."""
    mine = own["values"]
    values = theirs["values"]
    if len(mine) != len(values) or not np.allclose(mine[:3], values[:3], rtol=1e-9, atol=1e-12):
        return False
    return np.allclose(mine[3:], values[3:], rtol=0, atol=1e-12 + own["precision"] * np.abs(values[3:]).max())


def _describe_difference(own: dict[str, Any], theirs: dict[str, Any]) -> str | None:
    if own["size"] != theirs["size"]:
        return f"{own['size']} samples instead of {theirs['size']}"
    for name in ("inputs", "targets", "indices"):
        if name in own and name in theirs:
            rounding = 0.0 if name == "indices" else 2 * own["precision"]  # this matters in half precision
            differs = ~np.isclose(own[name], theirs[name], rtol=1e-6, atol=max(1e-3, rounding) * np.std(own[name]))
            if differs.mean() > MAX_DIFFERING_FRACTION:
                return f"{differs.sum()} of {len(differs)} checked samples have other {name}"
    return None
