"""``topokit train``: train along a schedule, in one process or several."""

from __future__ import annotations

from collections.abc import Callable, Collection
from dataclasses import fields, make_dataclass, replace
from json import loads
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, get_type_hints

import typer

from topokit.errors import InputError
from topokit_cli.command import Command, show_all
from topokit_cli.failures import BAD_INPUT
from topokit_cli.options import JSON, argument, option, refuse
from topokit_cli.output import out
from topokit_cli.several_runs import Run, plan, train_missing
from topokit_cli.sources import read_schedule
from topokit_trainer.config import TrainConfig, flag, help_of
from topokit_trainer.config_file import read_run, read_settings

SEVERAL = {"seed": "; several: 0,1,2", "algorithm": "; several: dsgd,allreduce", "lr": "; the best of: 0.03,0.1"}


def settings_options(only: Collection[str] = ()) -> type:
    """Return a dataclass with an option for each field of `TrainConfig`, or for `only` some, which default to None."""
    hints, made = get_type_hints(TrainConfig), []
    for f in fields(TrainConfig):
        text, kind, default, heading = help_of(f), hints[f.name], f.default, f.metadata["group"] or None
        if only and f.name not in only:
            continue
        if only:
            kind, default, heading = kind | None, None, None
        elif f.name in SEVERAL:
            text, kind, default = text + SEVERAL[f.name], str, str(default)
        made.append((f.name, kind, option(default, flag(f.name), f"{text[0].upper()}{text[1:]}.", heading=heading)))
    return make_dataclass("Settings", made)


Settings: Any = settings_options()


class TrainCommand(Command):
    """The command with its many options, of which ``--help`` shows those of every day."""

    rare = ("config_file", "survive", "restarts", *(f.name for f in fields(TrainConfig) if not f.metadata["everyday"]))


def _read_run(context: typer.Context, files: list[str]) -> list[str]:
    """Take defaults from a file of settings; return the schedules."""
    settings = next((file for file in files if file.endswith(".toml")), None)
    if settings is None or context.resilient_parsing:
        return files
    if context.default_map is not None:
        refuse("--config", f"{settings} is a second file of settings: give a schedule")
    if len(files) > 1:
        refuse("NAME|FILE...", f"give {settings} as --config beside several schedules")
    schedule, context.default_map = read_run(settings)
    return [schedule]


def _read_settings(context: typer.Context, file: str | None) -> None:
    if file is not None and not context.resilient_parsing:
        context.default_map = read_settings(file)


def train(
    schedules: list[str] = argument(
        "Topologies, schedule files, or a file of settings (.toml) that names one.",
        "NAME|FILE...",
        callback=_read_run,
        is_eager=True,
    ),
    nodes: int | None = option(None, "--nodes -n", "Number of nodes, for names of topologies.", "N", "Run", min=2),
    config_file: str | None = option(
        None,
        "--config",
        "File of settings (.toml), for another schedule than it names. Options given here win.",
        "FILE",
        "Run",
        callback=_read_settings,
        is_eager=True,
    ),
    settings: Settings = ...,
    survive: bool = option(
        False,
        "--survive",
        "Go on when a rank dies: each is a process of its own, and the ranks meet in this command. For asynchronous "
        "algorithms with a real clock, and for dsgd with --on-failure reweight.",
        heading="Failures",
    ),
    restarts: int | None = option(
        None,
        "--restarts",
        "With --survive, how often each rank that dies is started again (default: 3 in asynchronous runs, never in "
        "synchronous ones).",
        "N",
        min=0,
    ),
    processes: int = option(
        1, "--processes -p", "Ranks to start here (-p of `topokit design` is --param).", "P", "Machine", min=1
    ),
    help_all: bool = option(
        False, "--help-all", "Show all options and exit.", heading="Output", callback=show_all, is_eager=True
    ),
    json: bool = JSON,
) -> None:
    """Train along a mixing schedule: all nodes in this process, or spread over several.

    \b
    Examples:
      topokit train schedule.json --steps 200 --out run
      topokit train run.toml --lr 0.05
      topokit train ring base-2 --nodes 16 --lr 0.03,0.1,0.3 --seed 0,1,2 --out runs
      topokit train schedule.json --processes 4 --order awc --out run
      torchrun --nproc-per-node 4 -m topokit_trainer schedule.json --out run

    A run that was interrupted goes on when the same command is given again, or the run.toml in its folder.

    Several schedules, or algorithms, learning rates and seeds with commas between them, are one run after the other,
    each in a folder of its own below --out. The table has the mean ± the sample standard deviation over the seeds.
    Each method gets the rate with the lowest loss on validation data, which is held out from the training data.
    """
    if restarts is not None and not survive:
        raise InputError("--restarts belongs to --survive: without it the death of a rank ends the run")
    with TemporaryDirectory() as scratch:
        runs = plan(schedules, vars(settings), nodes, Path(scratch))
        _train_all(runs, lambda run: _result(run, processes, survive, restarts), json)


def _train_all(runs: list[Run], train: Callable[[Run], dict[str, Any]], json: bool) -> None:
    from topokit_trainer.record.runs import Record, Runs

    config = runs[0].config
    if config.search_active and len(runs) > 1:
        refuse("--search-active", "it takes one schedule and one seed")
    if len(runs) == 1:
        row = train(runs[0])
        if json:
            out.json(row)
        elif config.search_active:
            _show_search(row, config.out)
        else:
            out.text(str(Runs([Record("", config, None, [row])], [config.out.name if config.out else runs[0].source])))
        return
    rows = train_missing(runs, train)
    table = Runs([Record(run.name, run.config, read_schedule(run.schedule), [row]) for run, row in rows.items()])
    if json:
        best = {run.name for seeds in table.methods.values() for run in seeds}
        found = []
        for run, row in rows.items():
            what = {"run": run.name, "schedule": run.source, "algorithm": run.config.algorithm, "seed": run.config.seed}
            found.append({**what, "chosen": run.name in best, **row})
        out.json(found, indent=2)
    elif rows:
        out.text(str(table))
    for note in table.notes:
        out.note(note)
    if len(rows) < len(runs):
        raise typer.Exit(BAD_INPUT)


def _result(run: Run, processes: int, survive: bool, restarts: int | None) -> dict[str, Any]:
    """Train, and return the last evaluation, or what a search for active nodes has found."""
    from topokit_trainer.launch.command import run_schedule
    from topokit_trainer.launch.forked import start_server
    from topokit_trainer.record.telemetry import read_metrics

    config, say = run.config, None if out.quiet else out.note
    if processes == 1 and not survive and not config.search_active:
        return run_schedule(run.schedule, config, say)[-1]
    with TemporaryDirectory() as scratch:
        # Ranks hand their results over in a folder; without --out it is gone afterwards, and so are checkpoints.
        folder = config.out or Path(scratch, "run")
        config = config if config.out else replace(config, out=folder, checkpoint_every=0)
        status = 0
        if survive or processes > 1:
            start_server()  # which loads PyTorch while this process does
            from topokit_trainer.launch.launcher import start_ranks

            status = start_ranks(run.schedule, config, processes, say, survive=survive, restarts=restarts)
        else:
            run_schedule(run.schedule, config, say)
        if status:
            raise typer.Exit(status)
        found: dict[str, Any] = loads((folder / "search.json").read_text()) if config.search_active else {}
        return found or read_metrics(folder)[-1]


def _show_search(found: dict[str, Any], folder: Path | None) -> None:
    best = found["best"]
    rows = [
        [f"{c['active']}{' *' if c['active'] == best else ''}", c["accuracy"], c["loss"], c["consensus_distance"]]
        for c in found["candidates"]
    ]
    out.table(("active nodes", "accuracy", "loss", "consensus"), rows)
    out.note(f"* least loss: {best} of {found['nodes']} nodes active, mixing by {found['inner']}")
    if folder:
        out.note(f"{folder / 'schedule.json'} is the schedule with {best}; averaged-model.pt beside it is its model")
