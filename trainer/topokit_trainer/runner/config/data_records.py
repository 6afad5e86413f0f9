"""The record of a run's data, which `local/` computes and `folder/` stores."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import NamedTuple

from topokit_trainer.common.checksums import Checksums
from topokit_trainer.compat.run_identities import EarlierRecord


@dataclass(frozen=True)
class DataRecord:
    """The checksums of a dataset or a problem. A name may have a condition after a semicolon, such as a count."""

    checksums: Checksums
    count: int | None = None  # of the samples that were read
    random_parts: list[str] = field(default_factory=list)  # "inputs" or "targets", if they differ at each reading


class StoredReading(NamedTuple):
    """How the stored run has read its data, so that a comparison does not depend on the time that reading takes."""

    counts: Mapping[str, int | None] = {}
    earlier: EarlierRecord = EarlierRecord()
