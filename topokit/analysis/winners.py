"""The first sentence of a comparison, which names the best schedule."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from topokit.analysis.goals import best_for
from topokit.analysis.table import CONDITIONS_COLUMN, FAILURES, Compared, Comparison
from topokit.text.answers import finite_means, winner


def best_schedule_sentence(table: Comparison) -> str:
    """Name the best schedule by the goal's measure, or without a goal by the gap. On a network, seconds replace rounds.

    A sweep is judged at its largest size, and with the most failures. The sentence is empty if there is no measure.
    """
    rows, where = _rows_of_hardest_case(table)
    # TELEPORTATION is not comparable, because only its active nodes reach consensus.
    comparable = [row for row in rows if row.schedule is None or row.schedule.kind != "teleport"]
    named = _group_seeds_by_name(comparable)
    if table.goal != "training" and (seconds := _column_means_over_seeds(table, named, "seconds_to_shrink")):
        aside = " (TELEPORTATION averages only its active nodes)" if len(comparable) < len(rows) else ""
        return where + winner(seconds, "time to a 1000-fold smaller error", "lowest") + f" s{aside}."
    if table.goal is not None:
        reports = {name: [row.report for row in own if row.report] for name, own in named.items() if own[0].report}
        sentence = best_for(table.goal, reports)
        return where + sentence.replace("No schedule", "no schedule", 1) if where else sentence
    gaps = _column_means_over_seeds(table, named, "gap_per_round")
    return where + winner(gaps, "spectral gap", "largest") + "." if gaps else ""


def _rows_of_hardest_case(table: Comparison) -> tuple[list[Compared], str]:
    """Return the rows that decide, and the beginning of a sentence that says which these are."""
    rows, conditions = list(table.compared), []
    sizes = {row.schedule.nodes for row in rows if row.schedule is not None}
    if len(sizes) > 1 and any(column.key == "nodes" for column in table.columns):
        rows = [row for row in rows if row.schedule is None or row.schedule.nodes == max(sizes)]
        conditions.append(f"{max(sizes)} nodes")
    for column in FAILURES:
        values: list[Any] = [row.cells[column.key] for row in rows if column.key in row.cells]
        # The links' own rates have a name instead of a probability, and count as the most.
        if most := max(values, key=lambda value: 1 if isinstance(value, str) else value, default=0):
            rows = [row for row in rows if row.cells[column.key] == most]
            conditions.append(f"{column.heading} {f'as in {most}' if isinstance(most, str) else f'of {100 * most:g}%'}")
    conditions += _describe_own_failures(table)
    return rows, f"With {' and '.join(conditions)}, " if conditions else ""


def _describe_own_failures(table: Comparison) -> list[str]:
    """Describe the failures that came with the rows, and that no option shows."""
    if any(CONDITIONS_COLUMN.key in row.cells for row in table.compared):
        return ["failures that differ between the rows"]
    all_fail = all(row.schedule is not None and row.schedule.kind == "failures" for row in table.compared)
    if not all_fail or any(column in table.columns for column in FAILURES):
        return []
    return ["the same failures in all rows" if table.compared[1:] else "its failures"]


def _group_seeds_by_name(rows: Sequence[Compared]) -> dict[str, list[Compared]]:
    """Group the seeds of each schedule. A name with several weightings gets the weighting."""
    weighted = {(row.name, row.weights) for row in rows}
    named: dict[str, list[Compared]] = {}
    for row in rows:
        is_ambiguous = sum(name == row.name for name, _ in weighted) > 1
        named.setdefault(row.name + (f" ({row.weights})" if is_ambiguous else ""), []).append(row)
    return named


def _column_means_over_seeds(table: Comparison, named: dict[str, list[Compared]], key: str) -> dict[str, float]:
    """Average a column over the seeds of each schedule, if the table has that column."""
    columns = [column for column in table.columns if column.key == key]
    return finite_means({name: [row.cell(column) for row in own] for column in columns for name, own in named.items()})
