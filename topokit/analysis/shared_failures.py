"""Give the schedules of a comparison the same failures, or else say how their failures differ."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress

from topokit.building.facts import Facts
from topokit.errors import InputError, warn_user
from topokit.kinds.failing import Failing, describe_failures
from topokit.network.losses import LossTable
from topokit.schedule import Schedule

ScheduleAndFacts = tuple[Schedule, Facts]
OWN_RATES_PREFIX = "as in "  # before the name of the graph whose loss rates a schedule has
UNEQUAL_FAILURES_WARNING = (
    "the schedules do not have the same failures; for equal ones, pass --link-failures (in Python, link_failures=)"
)


def with_shared_rates(designed: Sequence[ScheduleAndFacts]) -> list[ScheduleAndFacts]:
    """If one graph has measured loss rates, give them to each other schedule that uses only its links."""
    tables = _distinct_loss_tables(designed)
    if len(tables) != 1:
        return list(designed)
    return [(schedule, _with_rates_if_they_fit(schedule, facts, tables[0])) for schedule, facts in designed]


def _distinct_loss_tables(designed: Sequence[ScheduleAndFacts]) -> list[LossTable]:
    tables_by_rows = {facts.measured.rows: facts.measured for _, facts in designed if facts.measured}
    return list(tables_by_rows.values())


def _with_rates_if_they_fit(schedule: Schedule, facts: Facts, rates: LossTable) -> Facts:
    with suppress(InputError):  # it has other nodes, other links, or failures of its own, which the comparison shows
        shared = facts.with_measured_rates(rates)
        Failing(schedule.rule, shared.link_failures[0], 0, 0)  # raises an error if the rates do not fit
        return shared
    return facts


def describe_differing_failures(designed: Sequence[ScheduleAndFacts]) -> list[str]:
    """Describe the failures of each schedule, apart from those passed for all. Return nothing if they are equal."""
    tables = _distinct_loss_tables(designed)
    descriptions = []
    distinct_failures: set[object] = set()  # tables are compared by their rows, because their origins may differ
    for schedule, facts in designed:
        rates = facts.measured or next((table for table in tables if _already_has_rates(schedule, table)), None)
        if rates:
            description = f"{OWN_RATES_PREFIX}{rates.origin}"
            distinct_failures.add(rates.rows or description)
        else:
            description = _describe_own_failures(schedule)
            distinct_failures.add(description)
        descriptions.append(description)
    if len(distinct_failures) == 1:
        return []
    return descriptions


def _already_has_rates(schedule: Schedule, rates: LossTable) -> bool:
    """Return whether a schedule already has these rates, and no other failures."""
    rule = schedule.rule
    if isinstance(rule, Failing) and not rule.node_failures:
        with suppress(InputError):  # it has other nodes or other links
            return rule.link_failures == Failing(rule.base, rates.of_nodes(schedule.names), 0, 0).link_failures
    return False


def _describe_own_failures(schedule: Schedule) -> str:
    rule = schedule.rule
    if isinstance(rule, Failing):
        return describe_failures(rule.link_failures, rule.node_failures)
    return "none"


def apply_failures_for_plot(
    designed: Sequence[ScheduleAndFacts], seed: int, *, uses_rates: bool
) -> list[list[Schedule]]:
    """Return each schedule of a figure with its failures. Warn if measured rates are unused, or apply only to some."""
    if uses_rates:
        designed = with_shared_rates(designed)
    else:
        designed = [(schedule, facts.without_measured_rates()) for schedule, facts in designed]
    if any(facts.measured for _, facts in designed) and describe_differing_failures(designed):
        warn_user(UNEQUAL_FAILURES_WARNING)
    return [facts.schedules_with_failures(schedule, seed) for schedule, facts in designed]
