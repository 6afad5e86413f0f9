"""What several commands print about a schedule: its spectral gap, its weights and its nodes."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from typing import TYPE_CHECKING

from topokit.errors import join_with_and
from topokit.system import shell
from topokit_cli.printing.output import out
from topokit_cli.printing.result import Table, View

if TYPE_CHECKING:
    from topokit import Schedule

MAX_FAST_ANALYSIS_NODES = 20_000  # above this many nodes, an analysis can take minutes
MAX_PRINTED_MATRIX_NODES = 32  # up to this many nodes, --all shows the mixing matrix
WEIGHT_TOLERANCE = 1e-6  # a solver can return a weight of 0 with this error
COSTS_LEGEND = "Rounds and messages: what the busiest node needs for a 1000-fold smaller error."
DISTANCE_LEGEND = "Distance: how far apart the models stay in training (0 is best, 1 never mixes)."


def spectral_gap_or_none(schedule: Schedule | None) -> float | None:
    """Return the spectral gap per round, or None if there is none or the schedule is too large."""
    if schedule is None or schedule.nodes > MAX_FAST_ANALYSIS_NODES:
        return None
    from topokit.analysis.cells import shown_gap
    from topokit.analysis.report import Report

    report = Report.of(schedule.rule)
    gap = shown_gap(report)
    if gap is not None:
        out.notes(schedule.name, report.notes_so_far)  # for example, that only a bound was computed
    return gap


def warn_of_self_weight(fault: str, on_terminal: bool, *, accepts_weights: bool) -> None:
    """Print the warning on weights that can diverge, and the running command with weights that do not."""
    separator = "\n" if on_terminal else ""
    out.note(f"{separator}warning: {fault}")
    if accepts_weights:
        out.advise("To avoid that, run", shell.join([*out.command_without("--weights"), "--weights", "fmmc"]))


def note_negative_weights(named_schedules: Iterable[tuple[str, Schedule | None]]) -> None:
    """Name the schedules to which a weighting gave negative weights."""
    names = [name for name, schedule in named_schedules if schedule is not None and _has_negative_weights(schedule)]
    if names:
        out.note(
            f"\nSome weights of {join_with_and(list(dict.fromkeys(names)), most=3)} are negative. "
            "For nonnegative weights, pass `--weights fmmc`."
        )


def _has_negative_weights(schedule: Schedule) -> bool:
    from topokit.matrix.trace import stored_matrices

    if schedule.kind != "cyclic" or schedule.origin.weights is None:
        return False
    return any(W.weight.min() < -WEIGHT_TOLERANCE for W in stored_matrices(schedule.rule.connections() or ()))


def has_small_matrix(schedule: Schedule) -> bool:
    """Return whether a schedule repeats one mixing matrix that is small enough to print."""
    return (
        schedule.kind == "cyclic"
        and schedule.period == schedule.copies == 1
        and schedule.nodes <= MAX_PRINTED_MATRIX_NODES
    )


def matrix_appendix(schedule: Schedule, view: View) -> Iterator[Table]:
    """Yield the mixing matrix for --all, if the schedule has a single small one."""
    if view is not View.ALL or not has_small_matrix(schedule):
        return
    names = schedule.names.display_names()
    rows = (schedule.round(0).to_dense().round(4) + 0.0).tolist()  # the sum turns -0 into 0
    yield Table(
        ["node", *names],
        [[name, *row] for name, row in zip(names, rows, strict=True)],
        title="Mixing matrix (each row has the weights with which one node averages):",
    )


def format_node_numbers(names: Sequence[object], max_names: int = 8) -> str:
    """Format the first `max_names` names with their indices, as in ``0 = oslo, 1 = lima``."""
    shown = [f"{node} = {name}" for node, name in enumerate(names[:max_names])]
    if len(names) > max_names:
        shown.append("...")
    return ", ".join(shown)
