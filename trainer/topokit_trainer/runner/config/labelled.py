"""A value of a sweep's option that has no name of its own, with its name in the table."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any


@dataclass(frozen=True, eq=False)
class Labelled:
    """Anything that `topokit.as_schedule` accepts, or a matrix of loss rates, with its name in the table."""

    label: str
    what: Any
    is_own_label: bool = False  # whether the user chose it

    def __str__(self) -> str:
        return self.label
