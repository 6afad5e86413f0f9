"""A repeated option of ``topokit train`` takes its last value, unless the folder holds a sweep over all its values.

topokit 0.12.0 made such sweeps, and repeating a command must resume it.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

import typer

from topokit.errors import TopokitError
from topokit.system import shell
from topokit_cli.commands.train.sweep_values import sweep_separators
from topokit_cli.printing.output import out
from topokit_trainer.runner.settings import option_flag
from topokit_trainer.runner.sweeps.planning import NoteCallback, SweepRun

# Returns the runs for the settings on a command line.
Planner = Callable[[Mapping[str, Any], NoteCallback], list[SweepRun]]


def resolve_repeated_options(
    given: Mapping[str, Any], repeated: Mapping[str, Sequence[str]], plan: Planner, folder: Path | None
) -> Mapping[str, Any]:
    """Return the settings to train with, and print a note on each repeated option that a sweep can vary.

    `given` has the last value of each option, and `repeated` all values. `folder` is where runs may resume.
    """
    separators = sweep_separators()
    joined = {name: separators[name].join(values) for name, values in repeated.items() if name in separators}
    if not joined:
        return given
    sweep_options = {name: shell.join([option_flag(name), text]) for name, text in joined.items()}
    if folder is not None and folder.is_dir():
        swept = {**given, **joined}
        if _stored_run_folders(plan, swept) - _stored_run_folders(plan, given):
            out.note(f"note: {folder} holds a sweep, which continues with {' '.join(sweep_options.values())}")
            return swept
    for name, option in sweep_options.items():
        out.note(f"note: the last {option_flag(name)} applies, {given[name]}; for a sweep, pass {option}")
    return given


def _stored_run_folders(plan: Planner, settings: Mapping[str, Any]) -> set[Path]:
    """Return the folders in which runs with these settings have begun."""
    from topokit_trainer.runner.stored_run import StoredRun  # not at the top, so that --help needs no NumPy

    try:
        runs = plan(settings, lambda _: None)
    except (TopokitError, typer.BadParameter):  # an overridden value need not fit the other options
        return set()
    stored_runs = [StoredRun.to_resume(run.config.out, run.config.overwrite) for run in runs]
    return {stored.folder for stored in stored_runs if stored is not None and stored.has_settings}
