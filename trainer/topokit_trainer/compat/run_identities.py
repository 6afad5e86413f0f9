"""Give a run that topokit 0.16 or earlier has stored the record that ``identity.json`` holds today.

Those versions kept the settings and a fingerprint of the data in each checkpoint, and the hashes of the code in
config.json. The result leaves out whatever they did not record, or hashed in another way.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import numpy as np

from topokit.schedule import Schedule
from topokit.schedule.compat import is_hash_of
from topokit_trainer.common.checksums import Checksum, Checksums, checksum_of, checksum_of_readings
from topokit_trainer.compat.stored_settings import todays_settings

TODAYS_HASH_SCHEME = 3  # topokit 0.13 introduced it, and marked it with "--names" instead of its number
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
    return {"settings": settings, **_code(config), "data": _data(fingerprint), "model": frozen}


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
            checksums[f"its {name}"] = checksum_of_readings(entry[name], entry.get("precision", 0.0))
        data[f"{part} data"] = checksums
    if "problem" in fingerprint:
        values = np.array(fingerprint["problem"]["values"], dtype=np.float64)
        tolerance = fingerprint["problem"].get("precision", 1e-5)
        data["problem"] = {
            "its dimension, noise or batch": checksum_of([values[:3]]),
            "its optimum or gradients": checksum_of([values[3:]], tolerance),
        }
    return data
