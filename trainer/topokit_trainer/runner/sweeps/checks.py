"""Check the runs of a sweep before the first starts, and read those that have finished earlier."""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from dataclasses import replace
from typing import TYPE_CHECKING, Any

from topokit.errors import InputError, join_with_and
from topokit.system.garbage import collecting_new_garbage
from topokit_trainer.common.notes import Note
from topokit_trainer.runner.config.given_objects import is_given_partition
from topokit_trainer.runner.config.option_values import PARTITIONS
from topokit_trainer.runner.config.train_config import TrainConfig
from topokit_trainer.runner.jobs.job import Evaluations
from topokit_trainer.runner.sweeps.planning import NoteCallback, SweepRun

if TYPE_CHECKING:
    from topokit_trainer.runner.record.run_record import Record

ErrorsByMethod = dict[str, InputError]  # each method with its error
RunCheck = Callable[[SweepRun], int | None]  # returns the batch size that the run's DataLoader sets, if any


def check_sweep_runs(
    runs: Sequence[SweepRun], check: RunCheck, note: NoteCallback, own: Collection[str]
) -> list[SweepRun]:
    """Return the runs to train, or raise an error if any run cannot start. The message lists each reason once.

    Only the runs named in `own` are built, because the others belong to other shards.
    """
    faults = _find_settings_errors(runs)
    left_out: ErrorsByMethod = {}
    loader_sizes: dict[str, int] = {}  # by method

    def check_and_note_size(run: SweepRun) -> None:
        if size := check(run):
            loader_sizes[run.method] = size

    if not faults:
        faults, left_out = _find_startup_errors([run for run in runs if run.name in own], check_and_note_size)
    runnable = [run for run in runs if run.method not in left_out]
    if not runnable:
        faults |= left_out
    if faults:
        lines: dict[str, str] = {}
        for method, error in faults.items():
            lines.setdefault(str(error), f"{method}: {error}")
        message = "\n".join([*lines.values(), f"none of the {len(runs)} runs was started"])
        raise InputError(message) from next(iter(faults.values()))
    for method, reason in left_out.items():
        note(Note(f"{method} is left out: {reason}"))
    _warn_if_test_classes_differ(runnable, note)
    return [_with_size_of_loader(run, loader_sizes.get(run.method)) for run in _label_lowered_batch_sizes(runnable)]


def _with_size_of_loader(run: SweepRun, size: int | None) -> SweepRun:
    if size is None or not run.config.omits_batch_size:
        return run
    return replace(run, config=replace(run.config, batch_size=size))


def _label_lowered_batch_sizes(runs: list[SweepRun]) -> list[SweepRun]:
    """Add the batch size to the labels of the runs that lower the default one, unless all runs have the same."""
    from topokit_trainer.runner.defaults import with_default_batch

    configs = [with_default_batch(run.config, run.schedule, run.parts.get("data"))[0] for run in runs]
    sizes = [config.with_defaults().batch_size for config in configs]
    if len(set(sizes)) == 1:
        return runs
    labelled = []
    for run, size in zip(runs, sizes, strict=True):
        if size == run.config.with_defaults().batch_size:
            labelled.append(run)
        else:
            labelled.append(replace(run, label=f"{run.label}, default batch size {size}"))
    return labelled


def _find_settings_errors(runs: Sequence[SweepRun]) -> ErrorsByMethod:
    """Check each method's settings."""
    from topokit_trainer.runner.checks import check_settings

    faults: ErrorsByMethod = {}
    one_run_per_method = {run.method: run for run in runs}
    for run in one_run_per_method.values():
        try:
            check_settings(run.schedule, run.config, run.parts)
        except InputError as error:
            faults[run.method] = error
    return faults


def _find_startup_errors(
    runs: Sequence[SweepRun], check: Callable[[SweepRun], None]
) -> tuple[ErrorsByMethod, ErrorsByMethod]:
    """Check that the runs can start or resume, which loads PyTorch.

    Return the errors that stop the sweep, and those of the methods to leave out.
    """
    from topokit.convergence.drift import UncorrectableError

    faults: ErrorsByMethod = {}
    left_out: ErrorsByMethod = {}
    checked: set[str] = set()
    for run in runs:
        if run.method in faults:
            continue  # its other runs would mostly repeat the reason, each with its own folder
        try:
            # Learning rates and seeds do not decide whether a new run can start. A stored run also needs its data.
            check_stored_run(run, check, is_first_of_row=run.method not in checked)
            checked.add(run.method)
        except UncorrectableError as error:  # users cannot foresee this, so the other methods run
            left_out[run.method] = error
        except InputError as error:
            faults[run.method] = error
    return faults, left_out


def check_stored_run(run: SweepRun, check: Callable[[SweepRun], object], *, is_first_of_row: bool = False) -> None:
    """Raise `InputError` if the run's folder holds another run. The first run of a row is built in any case."""
    from topokit_trainer.runner.folder.identity import IdentityCheck
    from topokit_trainer.runner.record.telemetry import folder_to_resume

    folder = folder_to_resume(run.config)
    if folder:
        identity = IdentityCheck(resolved_config(run), run.schedule, run.parts, writes=True)
        identity.require_same_settings_and_code()
    data_may_change = run.config.data != "digits" or run.config.problem or run.parts or _has_partition_file(run)
    model_may_change = ":" in run.config.model or ":" in run.config.loss
    if (folder and (data_may_change or model_may_change)) or is_first_of_row:
        with collecting_new_garbage():
            check(run)


def _has_partition_file(run: SweepRun) -> bool:
    """Return whether the partition is a file whose name does not include its hash."""
    return run.config.partition not in PARTITIONS and not is_given_partition(run.config.partition)


def _warn_if_test_classes_differ(runs: Sequence[SweepRun], note: NoteCallback) -> None:
    """Warn if the runs on one built-in dataset are not all tested on the same classes."""
    from topokit_trainer.runner.local.own_split import tests_only_trained_classes, untested_classes

    # To find its classes, a split needs the whole dataset. So one run stands for all that share a split.
    splits: dict[str, dict[tuple[str, bool], SweepRun]] = {}
    for run in runs:
        config = run.config
        if not config.problem and "data" not in run.parts:
            examples = splits.setdefault(config.data, {})
            examples.setdefault((config.partition, tests_only_trained_classes(config)), run)
    for data, examples in splits.items():
        if len(examples) == 1:
            continue
        by_classes = {untested_classes(run.schedule, run.config): run for run in examples.values()}
        if len(by_classes) > 1:
            names = join_with_and([run.name for run in by_classes.values()])
            note(
                Note(
                    f"{names} are tested on different classes of {data}, so their losses and accuracies cannot "
                    "be compared. A run is tested on the classes that its nodes have, and a stored run keeps its "
                    "test set; use splits with the same classes, or pass --overwrite",
                    "warning",
                )
            )


def resolved_config(run: SweepRun) -> TrainConfig:
    """Return the run's configuration as it is stored in its folder, with its algorithm and its defaults."""
    from topokit_trainer.runner.defaults import with_run_defaults

    config, _ = with_run_defaults(run.config, run.schedule, run.parts)
    return config


def record_of_run(run: SweepRun, rows: Evaluations) -> Record:
    """Return a finished run in the form that tables and plots read."""
    from topokit_trainer.runner.folder.stored_run import StoredRun
    from topokit_trainer.runner.record.run_record import Record

    row: dict[str, Any] = {"method": run.method, "search": run.search, "label": run.label, "criterion": run.criterion}
    row["is_tuned"] = run.is_tuned
    if run.config.out is not None:
        row["version"] = StoredRun(run.config.out).first_version()
    return Record(run.name, resolved_config(run).with_defaults(), run.schedule, rows, **row)


def stored_metrics_if_finished(run: SweepRun) -> Evaluations | None:
    """Return the stored evaluations if this run already finished with the same schedule and settings, else None."""
    from topokit_trainer.runner.folder.stored_run import StoredRun
    from topokit_trainer.runner.record.run_record import read_record

    stored = StoredRun.to_resume(run.config.out, run.config.overwrite)
    if stored is None or not stored.is_finished:
        return None
    if run.config.resume_anyway and stored.checkpoints():  # starting it records its new identity
        return None
    record = read_record(stored.folder)
    has_same_settings = record.config.trajectory() == resolved_config(run).trajectory()
    return list(record.rows) if has_same_settings and record.topology == run.schedule.content_hash else None
