"""A command's result as a headline and blocks, and the one function that prints them for a terminal or a pipe."""

from __future__ import annotations

import os
import sys
from abc import ABC, abstractmethod
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from enum import Enum, auto
from typing import TypeAlias

from topokit.text.tables import format_for_display
from topokit_cli.printing.output import out


class View(Enum):
    """How much of a result is printed."""

    SHORT = auto()  # on a terminal: the main rows and columns
    FULL = auto()  # in a pipe: all rows, columns and advice
    ALL = auto()  # with --all: also appendices that are long or slow to compute, such as the mixing matrix


@dataclass(frozen=True)
class Table:
    """Aligned columns, between blank lines. If a terminal is too narrow, each part repeats the first `keys` columns."""

    headings: Sequence[str]
    rows: Sequence[Sequence[object]]
    keys: int = 1
    title: str = ""

    @classmethod
    def of_records(cls, records: Sequence[Mapping[str, object]], title: str = "") -> Table:
        """Create a table from rows that map headings to cells."""
        return cls(list(records[0]), [list(record.values()) for record in records], title=title)

    @classmethod
    def of_facts(cls, facts: Iterable[tuple[str, object]], title: str = "") -> Table:
        """Create a table of labels and their values, without headings."""
        return cls(("", ""), [(label, format_for_display(value)) for label, value in facts], title=title)


@dataclass(frozen=True)
class Code:
    """A command or a line of Python. It is indented, and on a terminal it is broken so that it still runs."""

    line: str


Block: TypeAlias = str | Table | Code  # a string holds sentences, and an empty one is a blank line


class Result(ABC):
    """The result of a command. It describes itself as JSON, and as a headline and blocks for `print_result`."""

    def warning(self) -> str:
        """Return what must be read before the headline, or an empty string."""
        return ""

    def headline(self) -> str:
        """Return the sentence that answers the command, or an empty string if there is none."""
        return ""

    @property
    def pipes_headline(self) -> bool:
        """Whether a pipe gets the headline too. If not, only standard error does, and a table stays a plain table."""
        return True

    @abstractmethod
    def blocks(self, view: View) -> Iterator[Block]:
        """Yield what follows the headline. Only the blocks of this view are computed."""

    @abstractmethod
    def print_json(self) -> None:
        """Print the values as JSON."""


class TableResult(Result):
    """A result that can also be exported as a table."""

    @abstractmethod
    def print_csv(self) -> None:
        """Print the table as CSV."""

    @abstractmethod
    def print_latex(self) -> None:
        """Print the table as LaTeX."""


def print_result(result: Result, view: View) -> None:
    """Print the headline and the blocks of a result. A terminal wraps them, and a pipe does not."""
    if warning := result.warning():
        out.answer(f"Warning: {warning}.")
    is_above_blocks = out.terminal or result.pipes_headline
    headline = _print_headline(result, is_above_blocks)
    previous: Block = headline if is_above_blocks else ""
    for block in result.blocks(view):
        if headline and block == headline.removesuffix("."):  # a schedule without a gap has its description as both
            previous = block
            continue
        is_next_to_table = isinstance(block, Table) or isinstance(previous, Table)
        if is_next_to_table and block and previous:
            out.text()
        _print_block(block)
        previous = block


def _print_headline(result: Result, is_above_blocks: bool) -> str:
    """Print the headline, and return it if it went to the same place as the blocks.

    If the result is piped, standard error gets the headline, so that the log of a batch job has the answer.
    """
    is_note = not (out.terminal or out.quiet)
    if is_above_blocks and _notes_go_with_results():
        is_note = False
    if not (is_above_blocks or is_note):  # a headline can take time to compute
        return ""
    headline = result.headline()
    if headline and is_note:
        out.note(headline)
    if headline and is_above_blocks:
        out.answer(headline)
    return headline if is_above_blocks or _notes_go_with_results() else ""


def _notes_go_with_results() -> bool:
    """Return whether results and notes go to the same place, as with ``2>&1``."""
    try:
        return out.stream is sys.stderr or os.path.sameopenfile(out.stream.fileno(), sys.stderr.fileno())
    except (AttributeError, OSError):  # a caller has replaced a stream by one without a file
        return False


def _print_block(block: Block) -> None:
    if isinstance(block, Table):
        if block.title:
            out.text(block.title)
        out.table(block.headings, block.rows, keys=block.keys)
    elif isinstance(block, Code):
        out.code(f"  {block.line}")
    else:
        out.text(block)
