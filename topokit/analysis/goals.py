"""Each goal has one measure: rounds for agreement, and the steady distance for training. Name the best by it."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from statistics import fmean
from typing import get_args

from topokit.analysis.pairwise import lockstep_cell_in_steps, shown_steps
from topokit.analysis.report import AMPLIFICATION_REASON, Goal, Report, mark_like_rounds
from topokit.errors import InputError, join_with_and
from topokit.skew.decay_factors import append_distance_settings
from topokit.skew.steady import DISTANCE_TIE_FACTOR, distance_cell
from topokit.text.answers import CONSENSUS_GOAL_TEXT, describe_best, finite_means
from topokit.text.bounds import AtLeast, AtMost, Inexact
from topokit.text.tables import Mean, format_for_display

LOWER_BOUND_CAVEAT = "From the worst start, another schedule may be faster."


def check_goal(goal: Goal | None) -> None:
    """Raise `InputError` for an unknown goal."""
    if goal not in (None, *get_args(Goal)):
        raise InputError(f"goal must be 'agreement' or 'training', got {goal!r}")


def best_for_goal_sentence(goal: Goal, reports: Mapping[str, Sequence[Report]]) -> str:
    """Name the schedules with the best measure of a goal. Each name has one report per seed."""
    if goal == "training":
        return _best_for_training_sentence(reports)
    return _best_for_agreement_sentence(reports)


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
    amplifying = [name for name, by_seed in reports.items() if any(report.amplifies for report in by_seed)]
    left_out = ""
    if amplifying:
        left_out = f" Left out, because {AMPLIFICATION_REASON}: {join_with_and(amplifying, most=3)}."
    suitable = {name: by_seed for name, by_seed in reports.items() if name not in amplifying}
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
