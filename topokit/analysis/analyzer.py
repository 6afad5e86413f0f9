"""Compute the report of a schedule or a matrix, or only its spectral gap."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path

from topokit.analysis.report import Report
from topokit.errors import InputError, ScheduleError, located
from topokit.kinds import Cyclic
from topokit.matrix import MatrixLike, MixingMatrix
from topokit.names import ScheduleLike, as_schedule
from topokit.schedule import Schedule
from topokit.spectral import spectral_gap as gap_of_matrix
from topokit.trees.proof import prove_trees
from topokit.weights.optimal.recheck import check_optimality


def analyze(
    what: ScheduleLike | MatrixLike, name: str | None = None, *, seed: int = 0, nodes: int | None = None
) -> Report:
    """Analyse a mixing schedule, or one mixing matrix that is used in every round.

    Parameters
    ----------
    what : Schedule, str, Path, MixingMatrix, ndarray or SciPy sparse array of shape (n, n)
        A schedule, the path of a schedule file, the name of a topology, or a mixing matrix W. W[i, j] is the weight
        that node i gives to the value from node j. Round 0 of a schedule is applied first.
    name : str, optional
        Name shown in the report. Default: the name of the schedule.
    seed : int, default 0
        Seed of the simulated consensus.
    nodes : int, optional
        Number of nodes. Required if `what` is the name of a topology.

    Raises
    ------
    InputError
        If a matrix is not square or not finite, or there is no such file or topology.
    ScheduleError
        If the schedule's certificate of optimal weights does not hold.

    Notes
    -----
    The convergence rates describe x <- W x with doubly stochastic W. If each node keeps two copies, they describe the
    first copy. For push-sum and push-pull schedules, the report has their structure and the metrics specific to those
    algorithms.

    Up to 1,000 nodes, the analysis takes about a second. For larger schedules that are neither circulant nor symmetric,
    metrics are computed iteratively without forming a matrix product, or are omitted with a note.

    Examples
    --------
    >>> from topokit.designer import design
    >>> report = analyze(design("one-peer-exponential", 12))
    >>> report.exact_averaging.status, round(report.contraction, 4), report.worst_case_rounds
    ('false', 0.2091, 19)
    """
    if isinstance(what, str | Path):
        what = as_schedule(what, nodes)
    if isinstance(what, Schedule):
        name, digest = name or what.name, what.content_hash
    else:
        what, name, digest = Schedule(Cyclic([MixingMatrix.from_matrix(what)])), name or "matrix", None
    with located(name, ScheduleError):
        optimality = check_optimality(what)
        trees = prove_trees(what)
    figures = Report.of(what.rule, name=name, seed=seed, hash=digest, optimality=optimality, trees=trees).figures()
    if what.unchecked:
        figures["notes"] += (
            f"these claims were not checked, because that would take too long: {', '.join(what.unchecked)}",
        )
    for part, told in (("optimality", "weights"), ("search", "learned")):
        found = what.provenance.get(part)
        if isinstance(found, Mapping) and "summary" in found and not (part == "optimality" and optimality):
            figures["notes"] += (f"{told}, according to the file: {found['summary']}",)
    return Report(**figures)  # a new report, because the lazy one keeps all mixing matrices in memory


def spectral_gap(matrix: MatrixLike | ScheduleLike, nodes: int | None = None) -> float:
    """Return the spectral gap 1 - SLEM of a mixing matrix or a schedule.

    Parameters
    ----------
    matrix : MixingMatrix, ndarray, SciPy sparse array, Schedule, str or Path
        A mixing matrix or a schedule. For a schedule with several rounds, the result is the gap per round: 1 -
        ||W^(tau-1) ... W^(0) - J||_2^(1/tau).
    nodes : int, optional
        Number of nodes. Required if `matrix` is the name of a topology.

    Raises
    ------
    InputError
        If the rows do not sum to 1, the matrix is not normal, or the schedule is random or does not average.
    ConvergenceError
        If the eigensolver finds no useful bounds. See `topokit.spectral.spectrum`, which also returns the bounds.

    Examples
    --------
    >>> round(spectral_gap("hypercube", nodes=16), 12), spectral_gap("one-peer-exponential", nodes=16)
    (0.4, 1.0)
    """
    if not isinstance(matrix, Schedule | str | Path):
        return gap_of_matrix(matrix)
    schedule = as_schedule(matrix, nodes)
    if not isinstance(schedule.rule, Cyclic):
        raise InputError(
            f"{schedule.name} has random rounds, so it has no spectral gap; use its expected contraction instead"
        )
    if schedule.period == schedule.copies == 1:
        return gap_of_matrix(schedule.rounds[0])
    measured = Report.of(schedule.rule)
    proof = measured.exact_averaging
    if proof is None or proof.contraction is None:
        why = measured.notes[0] if measured.notes else f"its rounds are for {schedule.mixing} methods"
        raise InputError(f"{schedule.name} has no spectral gap: {why}")
    return 1.0 if proof.status != "false" else 1 - float(proof.contraction ** (1 / schedule.rule.period))
