"""Give a run that topokit 0.18 or earlier has stored the record that ``identity.json`` holds today.

Up to 0.16, the settings and a fingerprint of the data were in each checkpoint, and the hashes of the code in
config.json. The result leaves out whatever a version did not record, or hashed in another way.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import partial
from typing import Any

import numpy as np

from topokit.schedule import Schedule
from topokit.schedule.compat import is_hash_of
from topokit_trainer.common.checksums import Checksum, Checksums, checksum_of
from topokit_trainer.compat.stored_settings import todays_settings

TODAYS_HASH_SCHEME = 3  # topokit 0.13 introduced it, and marked it with "--names" instead of its number
PARTITION_KEY = "--partition"  # the hash of that file was among those of the code
SPOT_CHECKED_SAMPLES = 32
RECORD_KEYS = ("--python", "--scheme", "--names", "--floats")  # the entries among the hashes that are none


def identity_of_old_run(
    config: Mapping[str, Any], header: Mapping[str, Any], schedule: Schedule | None
) -> dict[str, Any]:
    """Return the fields of a `RunIdentity`, or an empty dict if the run's settings are lost.

    `config` is the run's config.json, and `header` the run.json of its newest checkpoint or of its snapshots. Each may
    be empty.
    """
    settings = todays_settings(header.get("trajectory") or config)
    if "steps" not in settings:
        return {}
    if schedule is not None and ("schedule" not in settings or is_hash_of(schedule, settings["schedule"])):
        settings["schedule"] = schedule.content_hash
    fingerprint = config.get("fingerprint") or header.get("progress", header).get("data", {})
    frozen = {name: Checksum(digest) for name, digest in fingerprint.get("frozen", {}).items()}
    return upgrade_identity(
        {"version": 1, "settings": settings, **_code(config), "data": _data(fingerprint), "model": frozen}
    )


def upgrade_identity(content: dict[str, Any]) -> dict[str, Any]:
    """Return the content of an ``identity.json`` in today's form. Topokit 0.17 wrote version 1, and 0.18 version 2."""
    if content.get("version") == 2:  # only its kept choices differ
        return content | {"version": 3}
    if content.get("version") != 1:
        return content
    code = dict(content.get("code", {}))
    partition = code.pop(PARTITION_KEY, [None])[0]
    data = {part: {"checksums": checksums} for part, checksums in dict(content.get("data", {})).items()}
    return content | {"version": 3, "code": code, "partition": partition, "data": data, "is_of_old_run": True}


def spot_checksums(samples: Any, tensors_in: Callable[[Any], list[Any]]) -> Checksums:
    """Return what these versions recorded of 32 of the `Samples`, so that their first resumption still has a check."""
    indices = samples.spot_check_indices(SPOT_CHECKED_SAMPLES)
    sums_of = partial(_spot_sums, tensors_in)
    first, second = (np.array(samples.read_singly(indices, sums_of)).T for _ in range(2))
    parts = zip(("its inputs", "its targets"), first, second, strict=True)
    return {name: _checksum_of_readings(sums, 0.0) for name, sums, again in parts if np.array_equal(sums, again)}


def _spot_sums(tensors_in: Callable[[Any], list[Any]], batch: tuple[Any, Any]) -> list[float]:
    sums = [0.0, 0.0]
    for place, part in enumerate(batch):
        for tensor in tensors_in(part):
            values = tensor.detach().cpu().to_dense().real.flatten().double().nan_to_num(0, 0, 0).numpy()
            sums[place] += float(values @ np.cos(np.arange(len(values))))
    return sums


def _checksum_of_readings(sums: Any, epsilon: float) -> Checksum:
    return checksum_of([np.array(sums, dtype=np.float64)], tolerance=max(1e-3, 2 * epsilon))


def _code(config: Mapping[str, Any]) -> dict[str, Any]:
    record = config.get("code", {})
    hashes = {name: Checksum(digest) for name, digest in record.items() if name not in RECORD_KEYS}
    has_objects = any(": " in name for name in hashes)
    is_todays = record.get("--scheme") == TODAYS_HASH_SCHEME or "--names" in record
    if is_todays or ("--python" in record and not has_objects):
        return {"code": hashes, "python": record["--python"]}
    files = {name: checksum for name, checksum in hashes.items() if ": " not in name}
    parts = {f"{part}: ": Checksum("") for part in config.get("given", {})}  # the script must pass them again
    return {"code": files | parts, "python": None}


def _data(fingerprint: Mapping[str, Any]) -> dict[str, Checksums]:
    data = {}
    for part in ("training", "test"):
        if part not in fingerprint:
            continue
        entry = fingerprint[part]
        checksums = {"its size": Checksum(str(entry["size"]))}
        for name in entry.keys() & {"inputs", "targets"}:
            checksums[f"its {name}"] = _checksum_of_readings(entry[name], entry.get("precision", 0.0))
        data[f"{part} data"] = checksums
    if "problem" in fingerprint:
        values = np.array(fingerprint["problem"]["values"], dtype=np.float64)
        tolerance = fingerprint["problem"].get("precision", 1e-5)
        data["problem"] = {
            "its dimension, noise or batch": checksum_of([values[:3]]),
            "its optimum or gradients": checksum_of([values[3:]], tolerance),
        }
    return data
