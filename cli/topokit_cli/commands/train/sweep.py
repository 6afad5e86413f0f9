"""Plan a sweep from the command line, which adds comma-separated values, standard input and usage errors."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any, NoReturn

from topokit_cli.commands.train.sweep_values import parse_sweep_values
from topokit_cli.options.shared import refuse
from topokit_cli.options.sources import combine_sources, design_source, read_source
from topokit_cli.printing.output import out
from topokit_trainer.runner.schedules import ScheduleCache
from topokit_trainer.runner.sweeps.planning import (
    MethodSweep,
    NoteCallback,
    SweepRun,
    expand_to_runs,
    merge_methods,
    place_in_sweep_folders,
)

if TYPE_CHECKING:
    from topokit.building.facts import Facts
    from topokit.building.inputs import Inputs
    from topokit.building.source import Source
    from topokit.schedule import Schedule


def merge_method_settings(file: Mapping[str, Any], given: Mapping[str, Any]) -> list[MethodSweep]:
    """Merge a settings file with the command-line options."""
    return merge_methods(file, given, parse_sweep_values)


def plan_runs(
    methods: Sequence[MethodSweep],
    schedules: ScheduleCache | None = None,
    note: NoteCallback = out.note,
    *,
    plotted: bool = False,
) -> list[SweepRun]:
    """Return the runs of a command. A single run writes directly into ``--out``."""
    runs = expand_to_runs(methods, schedules or CommandSchedules(note), note, plotted=plotted)
    if len(runs) == 1:
        return [runs[0].with_schedule_of_seed()]
    return place_in_sweep_folders(runs, note)


class CommandSchedules(ScheduleCache):
    """Reads schedules as all other commands do."""

    def _read_source(self, options: Mapping[str, Any], inputs: Inputs) -> Source:
        return read_source(options["schedule"], inputs, options.get("weights"))

    def _design_source(self, source: Source, nodes: int | None, weights: Any, seed: int) -> tuple[Schedule, Facts]:
        return design_source(combine_sources([source])[0], nodes, weights, seed)

    def _refuse_weights(self, why: str) -> NoReturn:
        refuse("--weights", why)
