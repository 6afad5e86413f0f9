"""Divide a sweep into tasks that do not depend on each other: single runs, and rows that choose their learning rate.

A task names its runs in stages. It sees the results of all earlier stages, and nothing else. So the runs of a sweep do
not depend on its jobs, its shards, or the order of its rows.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from math import inf
from typing import TYPE_CHECKING

from topokit_trainer.runner.record.criteria import Hyperparameters, is_clearly_worse
from topokit_trainer.runner.sweeps.planning import SweepRun
from topokit_trainer.runner.sweeps.rates import index_of_rate, rate_at

if TYPE_CHECKING:
    from topokit_trainer.runner.tables.run_record import Record

MAX_STEPS_FROM_START = 12  # the walk stays within a factor of a million of the default rate
MAX_PLATEAU_STEPS = 6  # it looks this far beyond the best rate, if the rates on the way are about as good
MAX_RETREATS = 4  # the most times that it gives up a rate because a later seed has failed

Finished = Mapping[str, "Record"]  # by the names of the runs; it grows between two stages
Stage = list[SweepRun]


class Task:
    """Runs that one shard trains. This class trains all of them at once.

    Attributes
    ----------
    planned : list of SweepRun
        The runs as they were planned. A subclass may leave some out, or train them at other rates.
    """

    def __init__(self, planned: Sequence[SweepRun]) -> None:
        self.planned = list(planned)

    def stages(self, finished: Finished) -> Iterator[Stage]:
        """Yield the runs that are needed next. The caller continues once all of them are `finished`."""
        yield self.planned

    def names_after(self, stage: Stage | None) -> list[str]:
        """Name the runs that are known to follow a stage, or all runs for None. An unknown rate is a question mark."""
        return [] if stage else [run.name for run in self.planned]

    def is_trial(self, run: SweepRun) -> bool:
        """Return whether further runs wait for this one."""
        return False


class _RowWithTrials(Task):
    """A row that tries rates with its first seed, and trains its other seeds only at the best."""

    def __init__(self, planned: Sequence[SweepRun]) -> None:
        super().__init__(planned)
        self._first = [run for run in planned if self.is_trial(run)]
        self._later = [run for run in planned if not self.is_trial(run)]

    def is_trial(self, run: SweepRun) -> bool:
        """Return whether a run has the first seed."""
        return run.config.seed == self.planned[0].config.seed

    def names_after(self, stage: Stage | None) -> list[str]:
        """Name the other seeds, until they train."""
        if stage and not self.is_trial(stage[0]):
            return []
        runs = self._later if stage else self.planned
        return list(dict.fromkeys(run.name_at_rate("?") for run in runs))


class GridRow(_RowWithTrials):
    """A row of a race, which tries the rates that were passed."""

    def stages(self, finished: Finished) -> Iterator[Stage]:
        """Yield the first seed at all rates, and then the others at the best."""
        yield self._first
        best = _best([finished[run.name] for run in self._first])
        yield [run for run in self._later if run.config.lr == best.config.lr]


class TunedRow(_RowWithTrials):
    """A row with ``--lr tune``. Its planned runs have the rate at which the walk starts.

    The walk ends at the best rate once a clearly worse one lies on each side. So it crosses a plateau, and it goes down
    while every rate diverges. It also goes down while no run ends clearly better than it began. If another seed fails
    at the chosen rate, the walk continues below that rate.
    """

    def stages(self, finished: Finished) -> Iterator[Stage]:
        """Yield the trials of the walk, and then the other seeds."""
        start = index_of_rate(self.planned[0].config.with_defaults().lr)
        allowed = range(start - MAX_STEPS_FROM_START, start + MAX_STEPS_FROM_START + 1)
        trials: dict[int, Record] = {}  # by the index of the rate
        wanted = [start, start - 1, start + 1]
        for _ in range(MAX_RETREATS + 1):
            while wanted:
                runs = {index: _at_index(self._first, index) for index in wanted}
                yield [run for each in runs.values() for run in each]
                trials |= {index: _best([finished[run.name] for run in each]) for index, each in runs.items()}
                wanted = _next_indices(trials, allowed)
            chosen = _best_index(trials)
            best = trials[chosen]
            repeats = _at_index(self._later, chosen)
            yield repeats  # even if no rate works, because a table with fewer seeds in one row names no winner
            if _costs(best)[-1] == inf and best.has_diverged:
                return
            candidates = [each for run in repeats for each in finished[run.name].candidates()]
            has_failed = any(each.fails_beside(best) for each in candidates if each.active == best.active)
            if not has_failed or chosen == allowed.start:
                return
            allowed = range(allowed.start, chosen)
            trials = {index: trial for index, trial in trials.items() if index in allowed}
            wanted = _next_indices(trials, allowed)


def _at_index(runs: Sequence[SweepRun], index: int) -> Stage:
    return [run.at_rate(rate_at(index)) for run in runs]


def _costs(run: Record) -> list[float]:
    return [criterion.cost(run.rows[-1:]) for criterion in run.criteria]


def _best(runs: Sequence[Record]) -> Record:
    """Return the best run of one seed, or the best candidate of a search. As in the table, a lower rate wins a tie."""
    candidates = [candidate for run in runs for candidate in run.candidates()]
    return min(candidates, key=lambda run: (_costs(run), Hyperparameters(run.config.lr, run.active or 0)))


def _best_index(trials: Mapping[int, Record]) -> int:
    return min(trials, key=lambda index: (_costs(trials[index]), index))


def _next_indices(trials: Mapping[int, Record], allowed: range) -> list[int]:
    """Return the rates that the walk tries next. Those that it has tried have consecutive indices."""
    best_index = _best_index(trials)
    best = trials[best_index]

    def is_worse(index: int) -> bool:
        return is_clearly_worse(trials[index].rows[-1], best.rows[-1], best.criteria)

    lowest = min(trials)
    highest = max(trials)
    wanted = []
    is_bounded_below = best.has_learnt and any(map(is_worse, range(lowest, best_index)))
    if not is_bounded_below and best_index - lowest < MAX_PLATEAU_STEPS:
        wanted.append(lowest - 1)
    is_bounded_above = trials[highest].has_diverged or any(map(is_worse, range(best_index + 1, highest + 1)))
    if not is_bounded_above and highest - best_index < MAX_PLATEAU_STEPS:
        wanted.append(highest + 1)
    return [index for index in wanted if index in allowed]


def divide_into_tasks(runs: Sequence[SweepRun], *, is_race: bool) -> list[Task]:
    """Return the tasks in the order of their first runs. A race trains its further seeds only at the best rate."""
    rows: dict[str, list[SweepRun]] = {}
    for run in runs:
        rows.setdefault(run.method, []).append(run)
    tasks: list[Task] = []
    for row in rows.values():
        if row[0].is_tuned:
            tasks.append(TunedRow(row))
        elif is_race and len({run.config.lr for run in row}) > 1:
            tasks.append(GridRow(row))
        else:
            tasks += [Task([run]) for run in row]
    return tasks
