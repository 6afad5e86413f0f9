"""`Shard`: the part of a sweep that one task of a job array trains."""

from __future__ import annotations

import re
from typing import NamedTuple

from topokit.errors import InputError


class Shard(NamedTuple):
    """Shard `number` of `total`. The number counts modulo the total, so an array may begin at 0 or at 1."""

    number: int
    total: int

    def __str__(self) -> str:
        return f"{self.number}/{self.total}"

    def owns(self, position: int) -> bool:
        """Return whether this shard trains the task at a position of the sweep."""
        return position % self.total == self.number % self.total


def parse_shard(shard: object) -> Shard | None:
    """Read ``I/N``, or a pair of numbers.

    Examples
    --------
    >>> parse_shard("4/4").owns(0), parse_shard((1, 4)).owns(0)
    (True, False)
    """
    if shard is None:
        return None
    text = "/".join(map(str, shard)) if isinstance(shard, tuple | list) else str(shard)
    match = re.fullmatch(r"\s*(\d{1,9})\s*/\s*(\d{1,9})\s*", text)
    if match is None or int(match[2]) == 0:
        raise InputError(
            f"--shard must be I/N, the number of this task and the number of all tasks, such as 0/4; got {shard!r}"
        )
    return Shard(int(match[1]), int(match[2]))
