"""How ``topokit compare`` prints its table."""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

from topokit_cli.printing.output import out
from topokit_cli.printing.result import TableResult
from topokit_cli.printing.schedules import COSTS_LEGEND, DISTANCE_LEGEND, note_negative_weights

if TYPE_CHECKING:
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
        if self.table.answer:
            out.answer(f"{self.table.answer}\n")
        if self.table.selected:
            out.table(*self.table.table(), keys=3 if self.is_sweep else 1)
        elif everything:
            _show_all_columns(self.table)
        else:
            _show_main_columns(self.table)
        note_negative_weights((row.name, row.schedule) for row in self.table.compared)
        self._print_row_notes()

    def _print_row_notes(self) -> None:
        from topokit.analysis.fields import notes_so_far

        if self.is_sweep:
            return
        for row in self.table.compared:
            if row.report is None:
                continue
            for note in notes_so_far(row.report):
                is_about_input = row.schedule is not None and note in row.schedule.notes  # the table has those
                if not is_about_input and f"{row.name}: {note}" not in self.table.left_out:
                    out.note(f"{row.name}: {note}")


def _show_all_columns(table: Comparison) -> None:
    from topokit.analysis.report import THEORY_COLUMNS

    theory = tuple(column for column in table.columns if column.key in THEORY_COLUMNS)
    others = tuple(column for column in table.columns if column not in theory)
    out.table(*replace(table, columns=others).table())
    if theory:
        out.text("\nTheory:")
        out.table(*replace(table, columns=(table.columns[0], *theory)).table())


def _show_main_columns(table: Comparison) -> None:
    from topokit.analysis.figures import Column
    from topokit.analysis.table import SHORT_HEADINGS
    from topokit.skew.decay_factors import append_distance_settings

    columns = {column.key: column for column in table.columns}
    if table.goal == "agreement" or "expected_rounds" not in columns:
        # Random rounds have no worst case. The key stays, because an all-reduce has its rounds under it.
        rounds = Column("worst_case_rounds", "rounds", "rounds", "rounds_to_agree", marked="_rounds_cell")
        if any(row.cell(rounds) is not None for row in table.compared):
            columns[rounds.key] = rounds
    hidden = {"rounds_to_agree"}
    if "seconds_to_shrink" in columns:  # 80 characters have no room for all
        hidden.add("gap_per_round" if table.goal == "training" else "steady_distance")
    headings = SHORT_HEADINGS | {
        "steady_distance": append_distance_settings("distance", table.memory, table.rounds_per_step)
    }
    is_per_step = table.rounds_per_step > 1 and table.goal == "training"
    if is_per_step:
        hidden = set(headings) - {"name", "steady_distance", "max_degree", "conditions"}
        headings |= {"messages_per_step": "messages/step", "seconds_per_step": "s/step"}
    main_columns = []
    for key, heading in headings.items():
        if key in columns and key not in hidden:
            main_columns.append(replace(columns[key], heading=heading))
    out.table(*replace(table, columns=tuple(main_columns)).table())
    out.text()
    if not is_per_step:
        out.text(COSTS_LEGEND.replace("Rounds", "Steps") if table.has_pairs else COSTS_LEGEND)
    if any(column.key == "steady_distance" for column in main_columns):
        out.text(DISTANCE_LEGEND)
    out.text(f"See {len(table.columns) - len(main_columns)} more columns with --all.")
