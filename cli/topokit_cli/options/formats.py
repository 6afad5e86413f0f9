"""The options that choose the form in which a `Result` is printed."""

from __future__ import annotations

import os
import sys
from dataclasses import dataclass

from topokit_cli.options.shared import JSON, option, refuse
from topokit_cli.printing.output import out
from topokit_cli.printing.result import Result, TableResult


@dataclass(frozen=True)
class Format:
    """The choice between JSON, the answer for a terminal, and the report for a pipe."""

    everything: bool = option(False, "--all", "On a terminal, show all rows, columns and metrics.", heading="Output")
    json: bool = JSON

    def __post_init__(self) -> None:
        if len(self._export_flags) > 1:
            first, second = self._export_flags[:2]
            refuse(first, f"{first} and {second} both write to standard output: pass only one of them")

    @property
    def _export_flags(self) -> list[str]:
        """The passed options that print data instead of text, including those of subclasses."""
        flags = [f"--{name}" for name in ("json", "csv", "latex") if vars(self).get(name)]
        if vars(self).get("out") == "-":
            flags.append("-o -")
        return flags

    @property
    def on_terminal(self) -> bool:
        """Whether the answer for a terminal is printed."""
        return out.terminal and not self._export_flags

    @property
    def is_brief(self) -> bool:
        """Whether only the main rows, columns and metrics are printed."""
        return self.on_terminal and not self.everything

    def show(self, result: Result) -> None:
        """Print a result in the chosen form."""
        match self._export_flags:
            case ["--json"]:
                result.print_json()
            case ["--csv"] if isinstance(result, TableResult):
                result.print_csv()
            case ["--latex"] if isinstance(result, TableResult):
                result.print_latex()
            case ["-o -"]:
                with out.results_as_notes():
                    result.print_report()
            case _ if out.terminal:
                result.print_answer(self.everything)
            case _:
                _note_headline(result)
                result.print_report()


def _note_headline(result: Result) -> None:
    """Write the answer to standard error, so that the log of a batch job has it in one sentence."""
    if out.quiet:  # a headline can take time to compute
        return
    if result.report_has_headline and _streams_share_a_file():
        return
    headline = result.headline()
    if headline:
        out.note(headline)


def _streams_share_a_file() -> bool:
    """Return whether standard output and standard error go to the same place, as with ``2>&1``."""
    try:
        return os.path.sameopenfile(sys.stdout.fileno(), sys.stderr.fileno())
    except (AttributeError, OSError):  # a caller has replaced a stream by one without a file
        return False


@dataclass(frozen=True)
class LatexFormat(Format):
    """The formats of a table for a paper."""

    latex: bool = option(False, "--latex", "Print a LaTeX table (needs the booktabs package).")


@dataclass(frozen=True)
class TableFormat(LatexFormat):
    """The formats of a table for a paper or a spreadsheet."""

    csv: bool = option(False, "--csv", "Print results as CSV.")


@dataclass(frozen=True)
class ScheduleFormat(Format):
    """The formats of a command that also writes a schedule."""

    out: str | None = option(None, "--out -o", "Schedule file (.json, .json.gz, .npz); '-' for stdout.", "FILE")
