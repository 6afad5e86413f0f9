"""Train a sweep, for the command and for Python: check its runs, reuse the finished ones, and train the others."""

from __future__ import annotations

import hashlib
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from functools import partial
from itertools import chain
from pathlib import Path
from typing import Any, Literal

from topokit.errors import InputError, count, join_with_and
from topokit_trainer.common.notes import DivergenceNote, Note
from topokit_trainer.runner.folder.missing_runs import store_missing_runs
from topokit_trainer.runner.folder.once import reading_data_once
from topokit_trainer.runner.folder.stored_run import FolderInUseError, StoredRun, why_diverged
from topokit_trainer.runner.jobs.job import Evaluations, Job, Outcome, train_job
from topokit_trainer.runner.jobs.workers import Jobs, Listener, Trainer, Workers
from topokit_trainer.runner.record.run_record import Record, write_method_file
from topokit_trainer.runner.record.runs import Runs
from topokit_trainer.runner.sweeps.checks import (
    RunCheck,
    check_stored_run,
    check_sweep_runs,
    record_of_run,
    stored_metrics_if_finished,
)
from topokit_trainer.runner.sweeps.planning import SweepRun
from topokit_trainer.runner.sweeps.progress import SweepProgress
from topokit_trainer.runner.sweeps.shards import Shard
from topokit_trainer.runner.sweeps.tasks import Stage, Task, divide_into_tasks

RunState = Literal["finished", "begun", "in use", "missing"]
TRIALS_AT_START = 3  # the default rate and its neighbours
SHARED_SECONDS_NOTE = Note("the seconds were measured beside other runs")


class SkippedNote(Note):
    """The note on a run that another process is training."""


class SweepObserver:
    """What the command or `sweep` does with the events of a sweep."""

    def note(self, note: str) -> None:
        """Take a note on the whole sweep."""

    def on_checked(self, runs: Sequence[SweepRun]) -> None:
        """Take the runs that have passed the checks."""

    def on_line(self, run: SweepRun, line: str) -> None:
        """Take a line of a run's log."""

    def on_step(self, run: SweepRun, step: int) -> None:
        """Take the number of steps that a run in this process has done."""

    def on_progress(self, progress: SweepProgress, line: str) -> None:
        """Take the sweep's progress, and a line for a log that says what has changed. The line may be empty."""

    def on_failure(self, run: SweepRun, error: Exception) -> None:
        """Take a run's error. The other runs continue, unless this raises."""

    def on_stop(self) -> None:
        """Take the news that a signal has stopped the sweep."""


@dataclass
class SweepOutcome:
    """What a sweep has come to.

    Attributes
    ----------
    records : dict
        The finished runs of this shard, in the order of the sweep.
    states : dict
        The state of each run of this shard, by its name.
    elsewhere : list of str
        The runs of the other shards.
    notes : list of str
        What to say below the table.
    notes_of_trials : dict
        What the runs of tuned rows have noted while they trained, by their names.
    """

    records: dict[SweepRun, Record]
    states: dict[str, RunState]
    elsewhere: list[str]
    has_failures: bool = False
    notes: list[str] = field(default_factory=list)
    notes_of_trials: dict[str, list[Note]] = field(default_factory=dict)

    @property
    def missing(self) -> list[str]:
        """The names of the runs that a table of the `records` lacks."""
        return [name for name, state in self.states.items() if state != "finished"] + self.elsewhere

    def notes_below(self, table: Runs) -> list[str]:
        """Return the `notes`, after those of the trials that were chosen. The others were meant to be worse."""
        names_by_text: dict[str, list[str]] = {}
        for seeds in table.methods.values():
            for run in seeds:
                for note in self.notes_of_trials.get(run.name, ()):
                    names_by_text.setdefault(note.text, []).append(run.name)
        chosen = [Note(f"{join_with_and(names, most=3)}: {text}") for text, names in names_by_text.items()]
        return [*chosen, *self.notes]


def train_sweep(
    runs: Sequence[SweepRun],
    check: RunCheck,
    observer: SweepObserver,
    *,
    jobs: Jobs = 1,
    shard: Shard | None = None,
    dry_run: bool = False,
    is_race: bool = False,
    train_here: Trainer = train_job,
) -> SweepOutcome:
    """Check all runs, and train those of this shard that have not finished. A `dry_run` only looks at their folders.

    `train_here` trains a run in this process, if there is only one job.
    """
    if shard is not None and runs[0].config.out is None:
        raise InputError("--shard needs --out, a folder that all shards share")
    # The shares are fixed before the checks, which may leave out rows.
    own = _names_in_shard(divide_into_tasks(runs, is_race=is_race), shard)
    store_missing = partial(_store_missing_runs, runs, shard)
    likely = [] if dry_run else _likely_to_train([run for run in runs if run.name in own])
    # The workers start during the checks.
    with reading_data_once(), Workers(jobs, [run.config for run in likely], train_here) as workers:
        runs = check_sweep_runs(runs, check, observer.note, own)
        observer.on_checked(runs)
        tasks = divide_into_tasks(runs, is_race=is_race)
        sweep = _Sweep(runs, check, observer, None if dry_run else workers)
        sweep.progress.workers = workers.size
        sweep.begin([task for task in tasks if task.planned[0].name in own])
        if not dry_run:
            open_tasks = [task for task in tasks if task.planned[0].name in own or not _is_finished_with_trials(task)]
            store_missing(sweep.names_in_unfinished(open_tasks))
            workers.train(sweep)
            store_missing(sweep.names_in_unfinished(open_tasks))
    outcome = sweep.outcome(_planned_names([task for task in tasks if task.planned[0].name not in own]))
    if workers.size > 1 and sweep.progress.trained > 1:
        outcome.notes.append(SHARED_SECONDS_NOTE)
    if shard is not None:
        outcome.notes.append(Note(f"this is shard {shard}; for the whole table, repeat the sweep without --shard"))
    return outcome


def _names_in_shard(tasks: Sequence[Task], shard: Shard | None) -> set[str]:
    return {run.name for k, task in enumerate(tasks) if shard is None or shard.owns(k) for run in task.planned}


def _planned_names(tasks: Sequence[Task]) -> list[str]:
    return [name for task in tasks for name in task.names_after(None)]


def _is_finished_with_trials(task: Task) -> bool:
    """Return whether a task has trials, and all its runs are stored. Its planned names do not tell their folders."""
    if not task.is_trial(task.planned[0]):
        return False
    finished: dict[str, Record] = {}
    try:
        for run in chain.from_iterable(task.stages(finished)):
            rows = stored_metrics_if_finished(run)
            if rows is None:
                return False
            finished[run.name] = _checked_record(run, rows)
    except InputError:  # the shard that owns the task reports it
        return False
    return True


def _checked_record(run: SweepRun, rows: Evaluations) -> Record:
    if run.criterion and not why_diverged(rows[-1]):
        run.criterion.require_in(rows[-1])
    return record_of_run(run, rows)


def _store_missing_runs(runs: Sequence[SweepRun], shard: Shard | None, names: list[str]) -> None:
    out = runs[0].config.out
    if out is None:
        return
    # A tuned row is not identified by its first rate, which each machine may compute.
    plan = repr([(_place_in_plan(run), run.config.steps) for run in runs])
    store_missing_runs(out.parent, hashlib.sha256(plan.encode()).hexdigest()[:12], shard, names)


def _likely_to_train(runs: Sequence[SweepRun]) -> list[SweepRun]:
    """Return an entry for each run that could train at the same time as the others. No worker starts in vain."""
    likely = []
    for run in runs:
        stored = StoredRun.to_resume(run.config.out, run.config.overwrite)
        if run.is_tuned:
            likely += [run] * TRIALS_AT_START
        elif stored is None or not stored.is_finished or stored.settings_or_empty().get("steps") != run.config.steps:
            likely.append(run)
    return likely


@dataclass(eq=False)
class _Position:
    """Where a task stands: its stages so far, and the names of the last stage's runs that have not finished."""

    task: Task
    stages: Iterator[Stage]
    stage: Stage = field(default_factory=list)
    awaited: set[str] = field(default_factory=set)
    runs: list[SweepRun] = field(default_factory=list)  # of all stages


class _Sweep(Listener):
    """Gives the runs of each task's stage to the workers, and begins the next stage when they have finished.

    Without workers, it follows the tasks as far as their finished runs lead.
    """

    def __init__(
        self, runs: Sequence[SweepRun], check: RunCheck, observer: SweepObserver, workers: Workers | None
    ) -> None:
        self.progress = SweepProgress()
        self._check = check
        self._observer = observer
        self._workers = workers
        self._checked = {run.name for run in runs}
        # The trials of a tuned row share the number of their seed's planned run.
        self._numbers = {_place_in_plan(run): number for number, run in enumerate(runs, 1)}
        self._positions: list[_Position] = []
        self._finished: dict[str, Record] = {}
        self._given: dict[Job, tuple[_Position, SweepRun]] = {}  # the jobs that the workers have
        self._skipped: list[tuple[_Position, SweepRun]] = []
        self._expected: dict[_Position, int] = {}  # the runs that will follow the stages of tasks with trials
        self._has_failures = False
        self._notes_of_trials: dict[str, list[Note]] = {}  # of the runs whose set-up has ended

    def begin(self, tasks: Sequence[Task]) -> None:
        """Begin the first unfinished stage of each task."""
        self._positions = [_Position(task, task.stages(self._finished)) for task in tasks]
        for position in self._positions:
            self._advance(position)
        line = ""
        if self._finished:
            line = f"{count(len(self._finished), 'run')} had already finished"
        self._show_progress(line)

    def _advance(self, position: _Position) -> None:
        """Begin the next stages of a task, until one has a run that is not finished."""
        is_first = not position.runs
        while not position.awaited:
            self._expected.pop(position, None)
            stage = next(position.stages, None)
            position.stage = stage or []
            if stage is None:
                return
            position.runs += stage
            position.awaited = {run.name for run in stage}
            if stage and position.task.is_trial(stage[0]):
                self._expected[position] = len(position.task.names_after(stage))
            for run in stage:
                if not self._reuse(position, run) and self._workers is not None:
                    # Trials go first, so that the sweep does not end with one row walking beside idle workers.
                    self._give(self._workers, position, run, is_urgent=position.task.is_trial(run) and not is_first)

    def _reuse(self, position: _Position, run: SweepRun) -> bool:
        """Take the results of a run from its folder, if it has finished with the same settings, code and data."""
        try:
            rows = stored_metrics_if_finished(run)
            if rows is None:
                return False
            if run.name not in self._checked:
                check_stored_run(run, self._check)
            self._finish(position, run, rows)
        except InputError:  # the run will raise it again, as its own failure
            return False
        return True

    def _give(self, workers: Workers, position: _Position, run: SweepRun, *, is_urgent: bool) -> None:
        config = run.config
        label_folder = None if config.out is None else partial(_label_folder, config.out, self._row_of(run))
        job = Job(run.name, run.schedule, config, run.parts, label_folder, restarts_if_unsaved=True)
        self._given[job] = position, run
        workers.add(job, is_urgent=is_urgent)

    def _row_of(self, run: SweepRun) -> dict[str, Any]:
        row = {"method": run.method, "position": self._numbers[_place_in_plan(run)], "search": run.search}
        return row | {"label": run.label, "criterion": run.criterion, "is_tuned": run.is_tuned}

    def _finish(self, position: _Position, run: SweepRun, rows: Evaluations) -> None:
        record = _checked_record(run, rows)
        if self._workers is not None and run.config.out is not None:
            _label_folder(run.config.out, self._row_of(run))
        self._finished[run.name] = record
        position.awaited.remove(run.name)

    def on_line(self, job: Job, line: str) -> None:
        """Pass the line on, unless it is a trial's note on its own training."""
        _, run = self._given[job]
        if isinstance(line, Note) and run.name in self._notes_of_trials:
            if not isinstance(line, DivergenceNote):  # the table says that
                self._notes_of_trials[run.name].append(line)
            return
        if run.is_tuned and not isinstance(line, Note):
            self._notes_of_trials.setdefault(run.name, [])
        self._observer.on_line(run, line)

    def on_step(self, job: Job, step: int) -> None:
        """Pass the step on."""
        self._observer.on_step(self._given[job][1], step)

    def on_stop(self) -> None:
        """Pass the news on."""
        self._observer.on_stop()

    def on_outcome(self, job: Job, outcome: Outcome) -> None:
        """Record a run's result, and begin the runs that have waited for it."""
        position, run = self._given.pop(job)
        error = outcome.error
        if error is None:
            try:
                self._finish(position, run, outcome.rows)
            except InputError as late_error:
                error = late_error
        line = ""
        if error is None:
            self.progress.count_trained_run()
            line = f"{run.name} finished"
        elif isinstance(error, FolderInUseError):
            self._skipped.append((position, run))
            self._observer.note(SkippedNote(f"{run.name} is skipped, because another process is training it"))
        elif self._reuse_result_of_other(position, run):
            line = f"{run.name} had already finished"
        else:
            self._has_failures = True
            self._expected.pop(position, None)
            self._observer.on_failure(run, error)
        self._advance(position)
        if not self._given:
            self._look_at_skipped_runs()
        self._show_progress(line)

    def _reuse_result_of_other(self, position: _Position, run: SweepRun) -> bool:
        """Reuse a run that has finished since this sweep looked. Without checkpoints, it cannot be opened again."""
        self._checked.discard(run.name)
        return self._reuse(position, run)

    def _look_at_skipped_runs(self) -> None:
        """Take the results that other processes have finished meanwhile."""
        skipped, self._skipped = self._skipped, []
        for position, run in skipped:
            if self._reuse_result_of_other(position, run):
                self._advance(position)
            else:
                self._skipped.append((position, run))

    def _show_progress(self, event: str) -> None:
        progress = self.progress
        progress.finished = len(self._finished)
        progress.remaining = len(self._given) + sum(self._expected.values())
        progress.may_grow = any(position.task.planned[0].is_tuned for position in self._expected)
        self._observer.on_progress(progress, f"{event} ({progress.describe()})" if event else "")

    def names_in_unfinished(self, tasks: Sequence[Task]) -> list[str]:
        """Return the planned runs of all `tasks` but those that this shard has finished."""
        finished = {position.task for position in self._positions if not position.awaited}
        return _planned_names([task for task in tasks if task not in finished])

    def outcome(self, elsewhere: list[str]) -> SweepOutcome:
        """Return the finished runs, and the states of all."""
        outcome = SweepOutcome({}, {}, elsewhere, self._has_failures, notes_of_trials=self._notes_of_trials)
        for position in self._positions:
            for run in sorted(position.runs, key=self._sort_key):
                if run.name in self._finished:
                    outcome.records[run] = self._finished[run.name]
                    outcome.states[run.name] = "finished"
                else:
                    outcome.states[run.name] = _state_of_unfinished(run.config.out)
            if position.awaited:
                outcome.states |= dict.fromkeys(position.task.names_after(position.stage), "missing")
        return outcome

    def _sort_key(self, run: SweepRun) -> tuple[int, float]:
        return self._numbers[_place_in_plan(run)], run.config.lr


def _place_in_plan(run: SweepRun) -> str:
    return run.name_at_rate("?") if run.is_tuned else run.name


def _label_folder(folder: Path, row: dict[str, Any]) -> None:
    if StoredRun(folder).has_metrics:
        write_method_file(folder, **row)


def _state_of_unfinished(folder: Path | None) -> RunState:
    from topokit_trainer.runner.folder.lock import is_locked

    if folder is None:
        return "missing"
    if is_locked(folder):
        return "in use"
    return "begun" if StoredRun(folder).has_settings else "missing"
