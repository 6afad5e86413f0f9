"""How ``topokit compare`` prints its table."""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any

from topokit.text.answers import finite_means, winner
from topokit_cli.printing.output import out
from topokit_cli.printing.result import TableResult
from topokit_cli.printing.schedules import COSTS, DISTANCE, note_negative_weights

if TYPE_CHECKING:
    from topokit.analysis.table import Comparison

PAGE = 8  # the most columns of a LaTeX table that fit on a page
MAIN_COLUMNS = {
    "name": "schedule",
    "gap_per_round": "spectral gap",
    "steady_distance": "distance",
    "max_degree": "peers",
    "worst_case_rounds": "rounds",
    "expected_rounds": "expected rounds",
    "drift": "drift",
    "messages_to_shrink": "messages",
    "seconds_to_shrink": "seconds",
    "exact_averaging": "exact",
}


@dataclass(frozen=True)
class ComparisonResult(TableResult):
    """Schedules side by side."""

    table: Comparison
    swept: bool  # whether there are several numbers of nodes, seeds or probabilities of failures

    def print_json(self) -> None:
        """Print the selected columns, or else the whole report of each row."""
        out.json(self.table.rows if self.table.selected else [row.to_dict() for row in self.table.compared], indent=2)

    def print_csv(self) -> None:
        """Print one row per schedule and seed."""
        out.data(self.table.to_csv())

    def print_latex(self) -> None:
        """Print the table, and say if it is too wide for a page."""
        table = self.table
        out.data(table.to_latex())
        if not table.selected:
            out.note("only the main columns are shown, so that the table fits a page; select others with --columns")
        elif len(table.columns) > PAGE:
            out.note(f"{len(table.columns)} columns do not fit on a page: select fewer, such as --columns gap,exact")

    def print_report(self) -> None:
        """Print all columns."""
        out.table(*self.table.table())
        self._note_rows()

    def print_answer(self, everything: bool) -> None:
        """Print which schedule mixes fastest, and the main columns. Columns that the user selected are all shown."""
        if sentence := _comparison_sentence(self.table):
            out.answer(f"{sentence}\n")
        if everything or self.table.selected:
            out.table(*self.table.table(), keys=3 if self.swept else 1)
        else:
            _show_main_columns(self.table)
        note_negative_weights((row.name, row.schedule) for row in self.table.compared)
        self._note_rows()

    def _note_rows(self) -> None:
        for row in self.table.compared:
            for note in () if self.swept or row.report is None else row.report.notes:
                if f"{row.name}: {note}" not in self.table.left_out:
                    out.note(f"{row.name}: {note}")


def _show_main_columns(table: Comparison) -> None:
    main = [replace(c, heading=heading) for key, heading in MAIN_COLUMNS.items() for c in table.columns if c.key == key]
    if any(column.key == "seconds_to_shrink" for column in main):  # 80 characters have no room for both
        main = [column for column in main if column.key != "steady_distance"]
    out.table(*replace(table, columns=tuple(main)).table())
    out.text(f"\n{COSTS}")
    if any(column.key == "steady_distance" for column in main):
        out.text(DISTANCE)
    out.text(f"See {len(table.columns) - len(main)} more columns with --all.")


def _comparison_sentence(table: Comparison) -> str | None:
    """Name the best schedule: by seconds on a network, otherwise by its gap. A sweep is judged at its largest size."""
    sizes = {row.schedule.nodes for row in table.compared if row.schedule is not None}
    rows: list[dict[str, Any]] = [row for row in table.rows if row.get("nodes") in (None, max(sizes))]
    where = f"With {max(sizes)} nodes, " if len(rows) < len(table.rows) else ""
    # The time of TELEPORTATION is not comparable, because only its active nodes reach consensus.
    partial = {row.name for row in table.compared if row.schedule is not None and row.schedule.kind == "teleport"}
    rows = [row for row in rows if row["name"] not in partial]
    if seconds := _means_by_name(rows, "seconds_to_shrink"):
        aside = " (TELEPORTATION averages only its active nodes)" if partial else ""
        return where + winner(seconds, "time to a 1000-fold smaller error", "lowest") + f" s{aside}."
    if gaps := _means_by_name(rows, "gap_per_round"):
        return where + winner(gaps, "spectral gap", "largest") + "."
    return None


def _means_by_name(rows: list[dict[str, Any]], key: str) -> dict[str, float]:
    """Average a column over the seeds of each schedule."""
    values: dict[str, list[Any]] = {}
    weighted = {(row["name"], row.get("weights")) for row in rows}
    for row in rows:
        is_ambiguous = sum(name == row["name"] for name, _ in weighted) > 1
        values.setdefault(row["name"] + (f" ({row['weights']})" if is_ambiguous else ""), []).append(row.get(key))
    return finite_means(values)
