"""The options that choose the form in which a `Result` is printed."""

from __future__ import annotations

from dataclasses import dataclass

from topokit_cli.options.shared import JSON, option, refuse
from topokit_cli.printing.output import out
from topokit_cli.printing.result import Result, TableResult, View, print_result


@dataclass(frozen=True)
class Format:
    """The choice between JSON and text, and how much text."""

    everything: bool = option(False, "--all", "Show all rows, columns and metrics.", heading="Output")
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
    def is_text(self) -> bool:
        """Whether the result is printed as text, on a terminal or in a pipe."""
        return not self._export_flags

    @property
    def on_terminal(self) -> bool:
        """Whether the result is printed as text on a terminal."""
        return out.terminal and self.is_text

    @property
    def is_brief(self) -> bool:
        """Whether only the main rows, columns and metrics are printed."""
        return self.view is View.SHORT

    @property
    def view(self) -> View:
        """How much of a result is printed as text."""
        if self.everything:
            return View.ALL
        return View.SHORT if self.on_terminal else View.FULL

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
                    print_result(result, self.view)
            case _:
                print_result(result, self.view)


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
