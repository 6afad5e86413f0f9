"""The notes of a report, which say why metrics are missing or inexact."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import ParamSpec, TypeVar

from topokit.errors import ConvergenceError

P = ParamSpec("P")
ValueT = TypeVar("ValueT")


@dataclass
class Notes:
    """The notes on the metrics that have been computed. Fields are replaced, so that a shallow copy is independent."""

    texts: tuple[str, ...] = ()
    unknown: Mapping[str, str] = field(default_factory=dict)  # the notes on what did not converge, by their subject

    def add(self, text: str) -> None:
        """Add a note, unless it is there already."""
        if text not in self.texts:
            self.texts = (*self.texts, text)

    def add_unknown(self, subject: str, reason: str) -> None:
        """Note that `subject` is not known, and why."""
        self.unknown = {**self.unknown, subject: f"{subject} is not known: {reason}"}
        self.add(self.unknown[subject])

    def compute(self, subject: str, function: Callable[P, ValueT], *args: P.args, **kwargs: P.kwargs) -> ValueT | None:
        """Call `function`. After a `ConvergenceError`, note that `subject` is not known, and return None."""
        try:
            return function(*args, **kwargs)
        except ConvergenceError as error:
            self.add_unknown(subject, str(error))
            return None
