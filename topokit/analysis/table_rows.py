"""Build the rows of a comparison: those of its schedules, and those of the all-reduce that they have to beat."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from itertools import zip_longest
from math import ceil, log, sqrt
from typing import Any, NamedTuple

from topokit.analysis.agreement import SIMULATED_VECTOR_LENGTH
from topokit.analysis.analyzer import lazy_report, limit_blas_threads_for
from topokit.analysis.compared_items import (
    RowName,
)
from topokit.analysis.line_registry import Cell, Column
from topokit.analysis.report import Report, compute_full_report, costs_per_step
from topokit.analysis.shared_failures import (
    ScheduleAndFacts,
    describe_differing_failures,
)
from topokit.analysis.table import (
    CONDITIONS_COLUMN,
    COST_PER_ROUND_KEYS,
    Compared,
)
from topokit.building.facts import Facts
from topokit.building.inputs import Inputs
from topokit.convergence import ERROR_REDUCTION_FACTOR
from topokit.convergence.failures import UnderFailures, convergence_under_failures
from topokit.convergence.transient import Transient, transient_iterations
from topokit.errors import GraphError, LinkError, prefixing_errors
from topokit.kinds import Trees
from topokit.kinds.failing import Failing
from topokit.network import Network, bytes_per_node, predict
from topokit.network.allreduce import Algorithm, best_allreduce_seconds_or_none
from topokit.schedule import Schedule
from topokit.schedule.model import rounds_per_step_of
from topokit.skew.steady import notes_on_rounds_per_step
from topokit.topologies.tree_packing import TREE_PACKING
from topokit.trees import pack_trees


class RowBuilder(NamedTuple):
    """Builds the rows of a comparison. Without `chosen_columns`, it computes all metrics."""

    chosen_columns: Sequence[Column]
    seed: int
    network: Network | None
    message_bytes: float | None
    has_costs_per_step: bool

    def schedule_rows(
        self, named: Sequence[RowName], designed: Sequence[ScheduleAndFacts], failures: Sequence[Mapping[str, Any]]
    ) -> Iterator[Compared]:
        """Yield a row for each schedule and each combination of failures."""
        # There are no descriptions if all schedules have the same failures.
        descriptions = describe_differing_failures(designed)
        for row_name, (schedule, facts), description in zip_longest(named, designed, descriptions):
            failing_schedules = facts.schedules_with_failures(schedule, self.seed)
            for failing, cells in zip(failing_schedules, failures or [{}], strict=True):
                row = self._build_row(row_name.name, failing, cells, facts)
                if description:
                    row = replace(row, cells=row.cells | {CONDITIONS_COLUMN.key: description})
                yield replace(row, label=row_name.label, has_own_label=row_name.has_own_label)

    def notes_on_distance(
        self, schedules: Sequence[Schedule], memory_notes: Sequence[str], inputs: Inputs
    ) -> list[str]:
        """Return the notes on the steady distance, if the table shows it."""
        if not shows_steady_distance(self.chosen_columns):
            return []
        notes = list(memory_notes)
        if self.chosen_columns:  # otherwise, the full reports have these notes
            notes += notes_on_rounds_per_step(schedules, inputs.rounds_per_step)
        return notes

    def baseline_rows(
        self,
        schedules: Sequence[Schedule],
        designed: Sequence[ScheduleAndFacts],
        failures: Sequence[object],
        sigma: float,
        zeta: float,
        left_out: list[str],
    ) -> list[Compared]:
        """Return the rows of the all-reduce on the network. Add notes on those that cannot run to `left_out`."""
        if self.network is None or self.message_bytes is None or not _can_run_all_reduce(designed, failures, left_out):
            return []
        rows = _all_reduce_rows(schedules, self.network, self.message_bytes, sigma, zeta, left_out)
        if self.has_costs_per_step:
            return [_with_costs_per_step(row) for row in rows]
        return rows

    def _build_row(self, name: str, schedule: Schedule, failures: Mapping[str, Any], facts: Facts) -> Compared:
        report = self._build_report(name, schedule, facts)
        cells = dict(failures)
        if failures:
            can_fail = isinstance(schedule.rule, Failing) and (facts.measured or any(failures.values()))
            if not can_fail:  # measure the row without failures in the same way as the others
                with prefixing_errors(name):
                    expected = _expected_rounds_without_failures(schedule, report)
                report = report.having(failures=replace(expected, worst_case=report.worst_case_rounds))
        if self.network is not None and self.message_bytes is not None:
            prediction = predict(schedule, self.network, self.message_bytes, report=report)
            report = report.having(prediction=prediction)
        cells |= {
            "weights": schedule.origin.weights,
            "seed": schedule.origin.seed,
            "name": name,
            "bytes_per_node": None,
        }
        if self.message_bytes is not None:
            cells["bytes_per_node"] = bytes_per_node(schedule, self.message_bytes).mean
        if self.has_costs_per_step:
            cells |= costs_per_step(report)
            cells["bytes_per_step"] = self.message_bytes and cells["rounds_per_step"] * cells["bytes_per_node"]
        row = Compared(name, cells, report, schedule)
        for column in self.chosen_columns:
            row.shown(column)  # computed now, so that the progress report is true
        return row

    def _build_report(self, name: str, schedule: Schedule, facts: Facts) -> Report:
        """Return a lazy report if columns were chosen, and otherwise a full one."""
        if self.chosen_columns:
            return Report.of(
                schedule.rule,
                name=name,
                seed=self.seed,
                label_counts=facts.label_counts,
                memory=facts.memory,
                rounds_per_step=rounds_per_step_of(schedule, facts.rounds_per_step),
            )
        with limit_blas_threads_for(schedule):
            report = lazy_report(schedule, name, self.seed, facts)
            return compute_full_report(report).having(hash=schedule.content_hash)


def _expected_rounds_without_failures(schedule: Schedule, report: Report) -> UnderFailures:
    """Return the expected rounds if nothing fails. The report's own simulation can follow many more rounds."""
    expected = convergence_under_failures(Failing(schedule.rule, 0, 0, report.seed))
    if expected.more_than is None or schedule.period is None:
        return expected
    rounds = report.simulated_rounds
    if rounds is None:
        return expected
    # Two standard deviations of the squared error if a single mode is left, converted to rounds by that mode's rate.
    margin = ceil(
        2 * sqrt(2 / SIMULATED_VECTOR_LENGTH) * (report.worst_case_rounds or rounds) / log(ERROR_REDUCTION_FACTOR**2)
    )
    drift = None if schedule.mixing == "row-stochastic" else 0.0
    return replace(expected, method="simulated", rounds=rounds, margin=margin, drift=drift, more_than=None)


def shows_steady_distance(chosen: Sequence[Column]) -> bool:
    """Return whether a table with these columns, or by default with all, has the steady distance."""
    return not chosen or any(column.key == "steady_distance" for column in chosen)


def _can_run_all_reduce(designed: Sequence[ScheduleAndFacts], failures: Sequence[object], left_out: list[str]) -> bool:
    """Return whether no link fails, as an all-reduce needs. If measured rates prevent it, add a note to `left_out`."""
    if any(facts.measured for _, facts in designed):
        left_out.append("the all-reduce was left out, because it needs every message")
        return False
    return not failures


def _with_costs_per_step(row: Compared) -> Compared:
    """Add the costs per step to the row of an all-reduce, which runs once per step."""
    costs = {per_step: row.cells.get(per_round) for per_step, per_round in COST_PER_ROUND_KEYS.items()}
    return replace(row, cells=row.cells | costs)


def _all_reduce_rows(
    schedules: Sequence[Schedule],
    network: Network,
    message_bytes: float,
    sigma: float,
    zeta: float,
    left_out: list[str],
) -> list[Compared]:
    """Return the table rows of the all-reduce baselines. Add a note to `left_out` for each that cannot run."""
    n = network.nodes
    transient = transient_iterations(n, 1, noise=sigma, heterogeneity=zeta)
    tree_degree = 3 if n > 4 else min(2, n - 1)  # a parent and two children
    degrees: dict[Algorithm, int] = {"ring": 1, "tree": tree_degree}
    rows = []
    for algorithm, degree in degrees.items():
        seconds = best_allreduce_seconds_or_none(network, message_bytes, algorithm)
        if seconds is None:
            left_out.append(f"all-reduce ({algorithm}) left out: it needs a link that the network does not have")
        else:
            rows.append(_all_reduce_cells(algorithm, degree, seconds, n, message_bytes, transient))
    if all(schedule.trees is None for schedule in schedules):
        try:
            packing = pack_trees(network, message_bytes)
            rule = Trees(packing.trees)
            degree = int(rule.traffic(0).out_degree.max())
            cells = _all_reduce_cells(TREE_PACKING, degree, packing.seconds, n, message_bytes, transient)
            cells["messages_to_shrink"] = float(rule.vectors_sent().max())
            rows.append(cells)
        except (GraphError, LinkError) as error:
            left_out.append(f"all-reduce ({TREE_PACKING}) left out: {error}")
    return [Compared(str(cells["name"]), cells) for cells in rows]


def _all_reduce_cells(
    algorithm: str, degree: int, seconds: float, n: int, message_bytes: float, transient: Transient
) -> dict[str, Cell]:
    """Return the table cells of an all-reduce among `n` nodes."""
    vectors_per_node = 2 * (n - 1) / n
    return {
        "name": f"all-reduce ({algorithm})",
        "max_degree": degree,
        "period": 1,
        "gap_per_round": 1.0,
        "contraction": 0.0,
        "exact_averaging": "proved",
        "effective_neighbours": float(n),
        "steady_distance": 0.0,
        "steady_distance_error": 0.0,
        "worst_case_rounds": 1,
        "simulated_rounds": 1,
        "messages_per_node_and_round": vectors_per_node,
        "messages_to_shrink": vectors_per_node,
        "bytes_per_node": vectors_per_node * message_bytes,
        "seconds_per_round": seconds,
        "seconds_to_shrink": seconds,
        "transient_iid": transient.iid,
        "transient_non_iid": transient.non_iid,
    }
