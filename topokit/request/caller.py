"""Who made a request: how its options are spelled in messages, and where notes and progress go."""

from __future__ import annotations

import re
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from topokit.errors import InputError, warn_user

if TYPE_CHECKING:
    from topokit.system.search import Tell


class RefusedError(InputError):
    """An option of a request does not fit the others."""

    def __init__(self, option: str, why: str) -> None:
        super().__init__(option, why)
        self.option = option
        self.why = why

    def __str__(self) -> str:
        return f"{self.option}: {self.why}"


@dataclass(eq=False)
class Caller:
    """A caller in Python. The command line has a subclass, which names flags and prints the notes.

    Attributes
    ----------
    progress, status : callable, optional
        Called with the progress of a search that the caller asked for, and with the progress of a ranking.
    notes : list of str
        The notes so far.
    """

    progress: Tell | None = None
    status: Tell | None = None
    notes: list[str] = field(default_factory=list)

    def name(self, option: str, value: str = "") -> str:
        """Return how the caller writes an option, or an option with a value."""
        if not value:
            return "a graph" if option == "graph" else option
        if value.isdecimal():
            return f"{option}={value}"
        return f"{option}={value!r}"

    def origin(self, option: str) -> str:
        """Return what to call the input that was passed as ``graph`` or as ``keep``."""
        return "the graph" if option == "graph" else "the older schedule"

    def note(self, text: str) -> None:
        """Tell the caller something that the result does not show."""
        self.notes.append(text)

    def warn(self, text: str) -> None:
        """Tell the caller that an option has no effect."""
        warn_user(text, UserWarning)

    def advise(self, purpose: str, command: str) -> None:
        """Suggest a command to run next."""
        self.note(f"{purpose}: {command}")

    def refusal(self, option: str, why: str) -> RefusedError:
        """Return the error that refuses an option, with all options named as the caller writes them."""
        return RefusedError(self.name(option), self.fill_in_option_names(why))

    def fill_in_option_names(self, text: str) -> str:
        """Replace each option in braces by its name.

        Examples
        --------
        >>> Caller().fill_in_option_names("pass {goal=training} or {max_degree}")
        "pass goal='training' or max_degree"
        """
        return re.sub(r"\{([a-z_]+)=?([\w-]*)\}", lambda match: self.name(match[1], match[2]), text)
