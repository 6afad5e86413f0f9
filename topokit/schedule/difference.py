"""Words for how two schedules differ, for errors that refuse one in place of the other."""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from topokit.schedule.model import Schedule

UNKNOWN_DIFFERENCE = "their links or weights differ"


def describe_difference(first: Schedule, second: Schedule) -> str:
    """Name the first thing in which two schedules with different hashes differ.

    Examples
    --------
    >>> from topokit import design
    >>> describe_difference(design("ring", 4), design("star", 4))
    'they differ in the topology: ring and star'
    >>> describe_difference(design("random-groups", 6, peers=1), design("random-groups", 6, peers=2))
    'they differ in the parameter peers: 1 and 2'
    """
    first_facts = _facts(first)
    second_facts = _facts(second)
    for name, value in first_facts.items():
        other = second_facts.get(name)
        if value is not None and other is not None and value != other:
            return f"they differ in {name}: {value} and {other}"
    if first.kind == "failures" or second.kind == "failures":
        return "their links, weights or failures differ"
    return UNKNOWN_DIFFERENCE


def _facts(schedule: Schedule) -> dict[str, object]:
    """Return what is known about a schedule and decides its rounds, the most basic first."""
    origin = schedule.origin
    facts: dict[str, object] = {"the number of nodes": schedule.nodes, "the topology": origin.topology}
    for name, value in (origin.parameters or {}).items():
        if isinstance(value, str | int | float):  # a graph would be too long to print
            facts[f"the parameter {name}"] = value
    return facts | {"the weights": origin.weights, "the seed": origin.seed, "the period": schedule.period}
