"""One text per rank in the launcher's store, which all ranks can poll at a cost that does not grow with their number.

Each write also changes a stamp that the ranks share. A rank that polls reads only the stamp until it changes.
"""

from __future__ import annotations

from itertools import count
from typing import Any, NamedTuple

LAST_ROUNDS_KEY = "last rounds"  # lists the ranks that have ended in good order, each as "rank:round"


class _Reading(NamedTuple):
    """The texts of all ranks, or None if one was missing, and the stamp that was read before them."""

    stamp: bytes | None
    texts: list[str] | None


class RankTexts:
    """Writes this rank's texts, and reads those of all ranks."""

    def __init__(self, store: Any, rank: int, size: int) -> None:
        self._store = store
        self._rank = rank
        self._size = size
        self._write_numbers = count()
        self._readings: dict[str, _Reading] = {}  # since this rank's last write

    def write(self, name: str, text: str) -> None:
        """Store this rank's text under `name`, without waiting for the store's answer."""
        self._readings.clear()
        stamp = f"{self._rank} {next(self._write_numbers)}"
        # The stamp is written last and read first, so no reader keeps old texts with a new stamp.
        self._store.multi_set([f"{name} {self._rank}", f"stamp of {name}"], [text, stamp])

    def read(self, name: str, *, wait: bool = False) -> list[str] | None:
        """Return the texts of all ranks. If one is missing, `wait` for it, or return None."""
        stamp = None
        last = self._readings.get(name)
        if last is not None:  # the first poll often succeeds, and needs no stamp
            stamp = self._store.compare_set(f"stamp of {name}", "", "")  # unlike get, it waits for no missing key
            if stamp == last.stamp:
                return last.texts
        keys = [f"{name} {rank}" for rank in range(self._size)]
        texts = None
        if wait or self._store.check(keys):
            texts = [text.decode() for text in self._store.multi_get(keys)]
        self._readings[name] = _Reading(stamp, texts)
        return texts

    def write_last_round(self, round_number: int) -> None:
        """Record that this rank ends in good order after a round."""
        self._store.set(f"ended {self._rank}", str(round_number))
        self._store.append(LAST_ROUNDS_KEY, f"{self._rank}:{round_number} ")

    def read_last_rounds(self) -> dict[int, int]:
        """Return the last round of each rank that has ended in good order."""
        if not self._store.check([LAST_ROUNDS_KEY]):
            return {}
        entries = [entry.split(b":") for entry in self._store.get(LAST_ROUNDS_KEY).split()]
        return {int(rank): int(round_number) for rank, round_number in entries}
