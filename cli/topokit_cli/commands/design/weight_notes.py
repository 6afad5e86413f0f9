"""What ``topokit design`` says about negative weights, for all forms of a design."""

from __future__ import annotations

from typing import TYPE_CHECKING

from topokit_cli.printing.schedules import note_negative_weights, warn_of_self_weight

if TYPE_CHECKING:
    from topokit.request import Answer, Request
    from topokit_cli.commands.design.options import DesignOptions


def note_weights(answer: Answer, request: Request, options: DesignOptions) -> None:
    """Warn if training with the schedule can diverge, and print the remedy. Otherwise, note any negative weights."""
    from topokit.convergence.self_weights import describe_unstable_self_weight

    if request.goal == "exact-mean":  # a step runs all rounds, and their product is the mean
        return
    schedule, ranking = answer.schedule, answer.ranking
    on_terminal = options.form.on_terminal
    fault = describe_unstable_self_weight(schedule.rule, schedule.names, request.rounds_per_step)
    if fault:
        warn_of_self_weight(
            fault, on_terminal, accepts_weights=bool(options.topology or options.graph or options.learn)
        )
    elif on_terminal and ranking is None:
        note_negative_weights([(schedule.name, schedule)])
    elif on_terminal and ranking is not None and ranking.on_links and not request.form.for_training:
        note_negative_weights([(ranking.candidates[0].label, schedule)])
