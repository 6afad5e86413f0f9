"""Name the best schedule of a comparison: by its rounds for agreement, and by its steady distance for training."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from statistics import fmean
from typing import Any

from topokit.analysis.cells import mark_like_rounds
from topokit.analysis.in_steps import lockstep_cell_in_steps, shown_steps
from topokit.analysis.report import Goal, Report
from topokit.analysis.sentences import why_unfit_for_training
from topokit.analysis.table import CONDITIONS_COLUMN, FAILURE_COLUMNS, Compared, Comparison
from topokit.errors import join_with_and
from topokit.skew.decay_factors import append_distance_settings
from topokit.skew.steady import DISTANCE_TIE_FACTOR, distance_cell
from topokit.text.answers import CONSENSUS_GOAL_TEXT, describe_best, finite_means
from topokit.text.inexact import AtLeast, AtMost, Inexact
from topokit.text.tables import Mean, format_for_display

LOWER_BOUND_CAVEAT = "From the worst start, another schedule may be faster."


def best_schedule_sentence(table: Comparison) -> str:
    """Name the best schedule by the goal's measure, by default for agreement. On a network, seconds replace rounds.

    A sweep is judged at its largest size, and with the most failures.
    """
    rows, prefix = _rows_of_hardest_case(table)
    if table.goal != "training":
        comparable = [row for row in rows if row.schedule is None or row.schedule.kind != "teleport"]
        seconds = _column_means_over_seeds(table, _group_seeds_by_name(comparable), "seconds_to_shrink")
        if seconds:
            sentence = describe_best(seconds, "time to a 1000-fold smaller error", "lowest") + " s"
            if len(comparable) < len(rows):
                sentence += " (TELEPORTATION averages only its active nodes)"
            return f"{prefix}{sentence}."
    reports = {}
    for name, seed_rows in _group_seeds_by_name(rows).items():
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


def best_for_goal_sentence(goal: Goal, reports: Mapping[str, Sequence[Report]]) -> str:
    """Name the schedules with the best measure of a goal. Each name has one report per seed."""
    best_sentence = _best_for_training_sentence if goal == "training" else _best_for_agreement_sentence
    of_all_nodes = {name: by_seed for name, by_seed in reports.items() if by_seed[0].kind != "teleport"}
    if len(of_all_nodes) == len(reports):
        return best_sentence(reports)
    if of_all_nodes:  # a few active models agree sooner than all nodes, so TELEPORTATION would always win
        return f"{best_sentence(of_all_nodes)} TELEPORTATION is not ranked, because only its active models mix."
    return f"{best_sentence(reports)} Only the active models count."


def _count_to_agree(report: Report, *, in_steps: bool) -> float | None:
    """Return the rounds or the steps to agree. A pairwise schedule always counts steps."""
    if report.averagings_per_step:
        return None if report.pairwise is None else shown_steps(report.pairwise)
    rounds = mark_like_rounds(report, report.rounds_to_agree)
    rounds_per_step = report.rounds_per_step if in_steps else 1
    count: float | None = lockstep_cell_in_steps("rounds_to_agree", rounds, rounds_per_step)
    return count


def _best_for_agreement_sentence(reports: Mapping[str, Sequence[Report]]) -> str:
    has_pairs = any(by_seed[0].averagings_per_step for by_seed in reports.values())
    rounds = finite_means(
        {name: [_count_to_agree(report, in_steps=has_pairs) for report in by_seed] for name, by_seed in reports.items()}
    )
    if not rounds:
        return f"No schedule is known to {CONSENSUS_GOAL_TEXT}."
    fewest = min(rounds.values())
    best_names = [name for name, value in rounds.items() if value == fewest]
    unit = "step" if has_pairs else "round"
    number = str(fewest) if isinstance(fewest, Inexact) else f"{fewest:.6g}"
    subject = join_with_and(best_names, most=3)
    verb = "needs" if len(best_names) == 1 else "need"
    if len(reports) == 1:
        units = unit if fewest == 1 else f"{unit}s"
        return f"{subject} {verb} {number} {units} to {CONSENSUS_GOAL_TEXT}."
    bounded = [name for name, value in rounds.items() if isinstance(value, AtMost) and best_names != [name]]
    if bounded:
        return (
            f"{subject} {verb} the fewest {unit}s that are known to {CONSENSUS_GOAL_TEXT}: {number}. There is only an "
            f"upper bound for {join_with_and(bounded, most=3)}."
        )
    sentence = f"{subject} {verb} the fewest {unit}s to {CONSENSUS_GOAL_TEXT}: {number}."
    if isinstance(fewest, AtLeast):
        return f"{sentence} {LOWER_BOUND_CAVEAT}"
    return sentence


def _best_for_training_sentence(reports: Mapping[str, Sequence[Report]]) -> str:
    suitable = {}
    names_by_reason: dict[str, list[str]] = {}
    for name, by_seed in reports.items():
        if reason := next(filter(None, map(why_unfit_for_training, by_seed)), ""):
            names_by_reason.setdefault(reason, []).append(name)
        else:
            suitable[name] = by_seed
    left_out = "".join(
        f" Left out, because {reason}: {join_with_and(names, most=3)}." for reason, names in names_by_reason.items()
    )
    distances = finite_means(
        {name: [report.steady_distance for report in by_seed] for name, by_seed in suitable.items()}
    )
    if not distances:
        return f"No schedule has a steady distance in training.{left_out}"
    best = min(distances, key=distances.__getitem__)
    errors = {name: fmean(report.steady_distance_error or 0 for report in suitable[name]) for name in distances}
    report = suitable[best][0]
    measure = append_distance_settings("steady distance in training", report.memory, report.rounds_per_step)
    text = describe_best(distances, measure, "lowest")
    if isinstance(distance_cell(distances[best], errors[best]), Mean):
        text += f" ± {errors[best]:.2g}"
    text += "."

    about_as_good = []
    for name, distance in distances.items():
        is_named_as_best = format_for_display(distance) == format_for_display(distances[best])
        limit = max(DISTANCE_TIE_FACTOR * distances[best], distances[best] + errors[best] + errors[name])
        if not is_named_as_best and distance <= limit:
            about_as_good.append(name)
    if about_as_good:
        text += f" About the same distance: {join_with_and(about_as_good, most=3)}."
    return text + left_out
