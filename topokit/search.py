"""What a running search tells whoever waits for it."""

from __future__ import annotations

import math
import time
from collections.abc import Callable
from dataclasses import dataclass
from typing import Protocol, TypeAlias

from topokit.errors import InputError

__all__ = ["Clock", "News", "Progress", "Tell", "in_words"]


class Clock:
    """Seconds since a search began, and whether its time is up."""

    def __init__(self, time_limit: float | None = None) -> None:
        if time_limit is not None and not (isinstance(time_limit, (int, float)) and time_limit > 0):
            raise InputError(f"the time limit must be a positive number of seconds, got {time_limit!r}")
        self.begin, self.limit = time.monotonic(), math.inf if time_limit is None else float(time_limit)

    @property
    def seconds(self) -> float:
        """Since the beginning."""
        return time.monotonic() - self.begin

    @property
    def is_up(self) -> bool:
        """Whether the search has to end."""
        return self.seconds > self.limit


class Progress(Protocol):
    """How far a search has come."""

    @property
    def seconds(self) -> float:
        """Since it began."""

    def sentence(self) -> str:
        """Say it in a line."""


Tell: TypeAlias = "Callable[[Progress], None]"


@dataclass(frozen=True)
class News:
    """Progress that is a value with words around it."""

    seconds: float
    text: str

    def sentence(self) -> str:
        """Say it in a line."""
        return f"{self.text} ({self.seconds:.1f} s)"


def in_words(tell: Tell | None, words: str) -> Callable[[float, float], None] | None:
    """Turn a callback for progress into one for a value and the seconds since the beginning."""
    if tell is None:
        return None

    def told(value: float, seconds: float) -> None:
        tell(News(seconds, words.format(value)))

    return told
