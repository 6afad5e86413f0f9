"""How ``topokit compare`` prints its table."""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

from topokit_cli.printing.output import out
from topokit_cli.printing.result import TableResult
from topokit_cli.printing.schedules import COSTS_LEGEND, DISTANCE_LEGEND, note_negative_weights

if TYPE_CHECKING:
    from topokit.analysis.line_registry import Column
    from topokit.analysis.table import Comparison

MAX_LATEX_COLUMNS = 8  # the most columns of a LaTeX table that fit on a page


@dataclass(frozen=True)
class ComparisonResult(TableResult):
    """Schedules side by side."""

    table: Comparison
    is_sweep: bool  # whether there are several numbers of nodes, seeds or probabilities of failures

    def headline(self) -> str:
        """Return which schedule is best."""
        return self.table.answer

    @property
    def report_has_headline(self) -> bool:
        """Whether there is a goal, with whose best schedule the report begins."""
        return bool(self.table.goal)

    def print_json(self) -> None:
        """Print the selected columns, or else the whole report of each row."""
        if self.table.selected:
            out.json(self.table.rows, indent=2)
        else:
            out.json([row.to_dict() for row in self.table.compared], indent=2)

    def print_csv(self) -> None:
        """Print one row per schedule and seed."""
        out.data(self.table.to_csv())

    def print_latex(self) -> None:
        """Print the table, and say if it is too wide for a page."""
        table = self.table
        out.data(table.to_latex())
        if not table.selected:
            out.note("only the main columns are shown, so that the table fits a page; select others with --columns")
        elif len(table.columns) > MAX_LATEX_COLUMNS:
            out.note(f"{len(table.columns)} columns do not fit on a page: select fewer, such as --columns gap,exact")

    def print_report(self) -> None:
        """Print all columns, after the best schedule if there is a goal."""
        if self.table.goal:
            out.text(self.table.answer)
        out.table(*self.table.table())
        self._print_row_notes()

    def print_answer(self, everything: bool) -> None:
        """Print which schedule is best, and the main columns. Columns that the user selected are all shown."""
        out.answer(f"{self.table.answer}\n")
        if self.table.selected:
            out.table(*with_terminal_headings(self.table).table(), keys=3 if self.is_sweep else 1)
        elif everything:
            _show_all_columns(self.table)
        else:
            _show_main_columns(self.table)
        note_negative_weights((row.name, row.schedule) for row in self.table.compared)
        self._print_row_notes()

    def _print_row_notes(self) -> None:

        if self.is_sweep:
            return
        for row in self.table.compared:
            if row.report is None:
                continue
            for note in row.report.notes_so_far:
                is_about_input = row.schedule is not None and note in row.schedule.notes  # the table has those
                if not is_about_input and f"{row.name}: {note}" not in self.table.left_out:
                    out.note(f"{row.name}: {note}")


def with_terminal_headings(table: Comparison) -> Comparison:
    """Return the table with the headings that its columns have in every table on a terminal."""
    from topokit.analysis.table import SHORT_HEADINGS
    from topokit.skew.decay_factors import append_distance_settings

    distance = append_distance_settings(SHORT_HEADINGS["steady_distance"], table.memory, table.rounds_per_step)
    headings = SHORT_HEADINGS | {"steady_distance": distance}
    if {"worst_case_rounds", "rounds_to_agree"} <= {column.key for column in table.columns}:
        del headings["worst_case_rounds"]  # two columns must not share a heading
    columns = [replace(column, heading=headings.get(column.key, column.heading)) for column in table.columns]
    return replace(table, columns=tuple(columns))


def _split_off_main_columns(table: Comparison) -> tuple[list[Column], list[Column]]:
    """Return the columns of the short table, and those that --all adds."""
    from topokit.analysis.line_registry import Column
    from topokit.analysis.table import SHORT_HEADINGS

    columns = {column.key: column for column in table.columns}
    # Random rounds have no worst case. The key stays, because an all-reduce has its rounds under it.
    rounds = Column("worst_case_rounds", "rounds", "rounds", "rounds_to_agree", marked="_rounds_cell")
    if any(row.cell(rounds) is not None for row in table.compared):
        columns[rounds.key] = rounds
    for key in ("rounds_to_agree", "expected_rounds"):  # they would repeat that column
        columns.pop(key, None)
    main_keys = list(SHORT_HEADINGS)
    if _counts_per_step(table):
        main_keys = ["name", "steady_distance", "max_degree", "conditions", "messages_per_step", "seconds_per_step"]
    elif "seconds_to_shrink" in columns:  # 80 characters have no room for all
        main_keys.remove("gap_per_round" if table.goal == "training" else "steady_distance")
    renamed = with_terminal_headings(replace(table, columns=tuple(columns.values())))
    other_columns = {column.key: column for column in renamed.columns}
    main_columns = [other_columns.pop(key) for key in main_keys if key in other_columns]
    return main_columns, list(other_columns.values())


def _counts_per_step(table: Comparison) -> bool:
    return table.rounds_per_step > 1 and table.goal == "training"


def _show_all_columns(table: Comparison) -> None:
    """Print the short table's columns first, and then the others."""
    from topokit.analysis.lines import THEORY_COLUMNS

    main_columns, other_columns = _split_off_main_columns(table)
    theory = [column for column in other_columns if column.key in THEORY_COLUMNS]
    practice = [column for column in other_columns if column.key not in THEORY_COLUMNS]
    out.table(*replace(table, columns=(*main_columns, *practice)).table())
    if theory:
        out.text("\nTheory:")
        out.table(*replace(table, columns=(main_columns[0], *theory)).table())


def _show_main_columns(table: Comparison) -> None:
    main_columns, other_columns = _split_off_main_columns(table)
    out.table(*replace(table, columns=tuple(main_columns)).table())
    out.text()
    if not _counts_per_step(table):
        out.text(COSTS_LEGEND.replace("Rounds", "Steps") if table.has_pairs else COSTS_LEGEND)
    if any(column.key == "steady_distance" for column in main_columns):
        out.text(DISTANCE_LEGEND)
    out.text(f"See {len(other_columns)} more columns with --all.")
