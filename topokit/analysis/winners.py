"""The first sentence of a comparison, which names the best schedule."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from topokit.analysis.goals import best_for_goal_sentence
from topokit.analysis.table import CONDITIONS_COLUMN, FAILURE_COLUMNS, Compared, Comparison
from topokit.text.answers import describe_best, finite_means


def best_schedule_sentence(table: Comparison) -> str:
    """Name the best schedule by the goal's measure, by default for agreement. On a network, seconds replace rounds.

    A sweep is judged at its largest size, and with the most failures.
    """
    rows, prefix = _rows_of_hardest_case(table)
    # TELEPORTATION is not comparable, because only its active nodes reach consensus.
    comparable = [row for row in rows if row.schedule is None or row.schedule.kind != "teleport"]
    rows_by_name = _group_seeds_by_name(comparable)
    if table.goal != "training":
        seconds = _column_means_over_seeds(table, rows_by_name, "seconds_to_shrink")
        if seconds:
            sentence = describe_best(seconds, "time to a 1000-fold smaller error", "lowest") + " s"
            if len(comparable) < len(rows):
                sentence += " (TELEPORTATION averages only its active nodes)"
            return f"{prefix}{sentence}."
    reports = {}
    for name, seed_rows in rows_by_name.items():
        if seed_rows[0].report:  # an all-reduce has none
            reports[name] = [row.report for row in seed_rows if row.report]
    sentence = best_for_goal_sentence(table.goal or "agreement", reports)
    if prefix:
        sentence = sentence.replace("No schedule", "no schedule", 1)
    return prefix + sentence


def _rows_of_hardest_case(table: Comparison) -> tuple[list[Compared], str]:
    """Return the rows that decide, and the beginning of a sentence that says which these are."""
    rows = list(table.compared)
    conditions = []
    sizes = {row.schedule.nodes for row in rows if row.schedule is not None}
    if len(sizes) > 1 and any(column.key == "nodes" for column in table.columns):
        rows = [row for row in rows if row.schedule is None or row.schedule.nodes == max(sizes)]
        conditions.append(f"{max(sizes)} nodes")
    for column in FAILURE_COLUMNS:
        values: list[Any] = [row.cells[column.key] for row in rows if column.key in row.cells]
        # The links' own rates have a name instead of a probability, and count as the most.
        highest = max(values, key=lambda value: 1 if isinstance(value, str) else value, default=0)
        if not highest:
            continue
        rows = [row for row in rows if row.cells[column.key] == highest]
        if isinstance(highest, str):
            conditions.append(f"{column.heading} as in {highest}")
        else:
            conditions.append(f"{column.heading} of {100 * highest:g}%")
    conditions += _describe_own_failures(table)
    if not conditions:
        return rows, ""
    return rows, f"With {' and '.join(conditions)}, "


def _describe_own_failures(table: Comparison) -> list[str]:
    """Describe the failures that came with the rows, and that no option shows."""
    if any(CONDITIONS_COLUMN.key in row.cells for row in table.compared):
        return ["failures that differ between the rows"]
    all_fail = all(row.schedule is not None and row.schedule.kind == "failures" for row in table.compared)
    if not all_fail or any(column in table.columns for column in FAILURE_COLUMNS):
        return []
    if len(table.compared) > 1:
        return ["the same failures in all rows"]
    return ["its failures"]


def _group_seeds_by_name(rows: Sequence[Compared]) -> dict[str, list[Compared]]:
    """Group the seeds of each schedule. A name with several weightings gets the weighting."""
    weightings_by_name: dict[str, set[str | None]] = {}
    for row in rows:
        weightings_by_name.setdefault(row.name, set()).add(row.weights)
    rows_by_name: dict[str, list[Compared]] = {}
    for row in rows:
        name = row.name
        if len(weightings_by_name[name]) > 1:
            name += f" ({row.weights})"
        rows_by_name.setdefault(name, []).append(row)
    return rows_by_name


def _column_means_over_seeds(table: Comparison, named: dict[str, list[Compared]], key: str) -> dict[str, float]:
    """Average a column over the seeds of each schedule, if the table has that column."""
    cells_by_name: dict[str, list[Any]] = {}
    for column in table.columns:
        if column.key == key:
            cells_by_name = {name: [table.shown(row, column) for row in seed_rows] for name, seed_rows in named.items()}
    return finite_means(cells_by_name)
