"""The base classes of commands' results. `options.formats` chooses in which format a result is printed."""

from __future__ import annotations

from abc import ABC, abstractmethod


class Result(ABC):
    """The result of a command, which can print itself for a program, a pipe or a terminal."""

    def headline(self) -> str:
        """Return the sentence that answers the command, or an empty string if there is none."""
        return ""

    @property
    def report_has_headline(self) -> bool:
        """Whether `print_report` prints the headline too."""
        return False

    @abstractmethod
    def print_json(self) -> None:
        """Print the values as JSON."""

    @abstractmethod
    def print_report(self) -> None:
        """Print the full report, for a pipe or a file."""

    def print_answer(self, everything: bool) -> None:
        """Print the answer and the main numbers, for a terminal. `everything` adds the other numbers."""
        self.print_report()


class TableResult(Result):
    """A result that can also be exported as a table."""

    @abstractmethod
    def print_csv(self) -> None:
        """Print the table as CSV."""

    @abstractmethod
    def print_latex(self) -> None:
        """Print the table as LaTeX."""
