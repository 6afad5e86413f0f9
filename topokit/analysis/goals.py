"""Each goal has one measure: rounds for agreement, and the steady distance for training. Name the best by it."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from statistics import fmean
from typing import get_args

from topokit.analysis.fields import Goal, ReportFields, context_of
from topokit.errors import InputError, listed
from topokit.skew.memories import with_memory
from topokit.skew.steady import EQUAL, distance_cell
from topokit.text.answers import GOAL, finite_means, winner
from topokit.text.tables import Mean, show

AMPLIFICATION_REASON = "single rounds amplify the differences that each step adds"


def check_goal(goal: Goal | None) -> None:
    """Raise `InputError` for an unknown goal."""
    if goal not in (None, *get_args(Goal)):
        raise InputError(f"goal must be 'agreement' or 'training', got {goal!r}")


def best_for(goal: Goal, reports: Mapping[str, Sequence[ReportFields]]) -> str:
    """Name the schedules with the best measure of a goal. Each name has one report per seed."""
    return _best_for_training_sentence(reports) if goal == "training" else _best_for_agreement_sentence(reports)


def _best_for_agreement_sentence(reports: Mapping[str, Sequence[ReportFields]]) -> str:
    rounds = finite_means({name: [each.rounds_to_agree for each in own] for name, own in reports.items()})
    if not rounds:
        return f"No schedule is known to {GOAL}."
    least = min(rounds.values())
    names = [name for name, value in rounds.items() if value == least]
    needs = f"{listed(names, most=3)} {'need' if names[1:] else 'needs'}"
    if len(reports) == 1:
        return f"{needs} {least:.6g} round{'' if least == 1 else 's'} to {GOAL}."
    return f"{needs} the fewest rounds to {GOAL}: {least:.6g}."


def _best_for_training_sentence(reports: Mapping[str, Sequence[ReportFields]]) -> str:
    unfit = [name for name, own in reports.items() if any(each.amplifies for each in own)]
    left_out = f" Left out, because {AMPLIFICATION_REASON}: {listed(unfit, most=3)}." if unfit else ""
    fit = {name: own for name, own in reports.items() if name not in unfit}
    distances = finite_means({name: [each.steady_distance for each in own] for name, own in fit.items()})
    if not distances:
        return f"No schedule has a steady distance in training.{left_out}"
    best = min(distances, key=distances.__getitem__)
    errors = {name: fmean(each.steady_distance_error or 0 for each in fit[name]) for name in distances}
    context = context_of(fit[best][0])
    measure = with_memory("steady distance in training", context.memory, context.rounds_per_step)
    sentence = winner(distances, measure, "lowest")
    if isinstance(distance_cell(distances[best], errors[best]), Mean):
        sentence += f" ± {errors[best]:.2g}"
    equals = [
        name
        for name, value in distances.items()
        if show(value) != show(distances[best])
        and value <= max(EQUAL * distances[best], distances[best] + errors[best] + errors[name])
    ]
    return f"{sentence}.{f' About as good: {listed(equals, most=3)}.' if equals else ''}{left_out}"
