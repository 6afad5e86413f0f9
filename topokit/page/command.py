"""The command that reproduces a schedule."""

from __future__ import annotations

from typing import Any

from topokit.registry import TOPOLOGIES, WEIGHTS
from topokit.schedule import Schedule
from topokit.text.commands import command_line


def design_command(schedule: Schedule) -> str | None:
    """Return the ``topokit design`` command that reproduces a schedule, or None.

    A command is returned only for a named topology that was not optimised, searched or modified.
    """
    if schedule.kind == "failures":
        return None
    origin = schedule.origin
    name, given, seed = origin.topology, origin.parameters, origin.seed
    if name is None or given is None or origin.is_changed or not TOPOLOGIES.knows(name):
        return None
    entry, preset = TOPOLOGIES.resolve(name)
    if entry.takes_graph and not TOPOLOGIES.knows(str(given.get("graph"))):  # the user's own graph
        return None
    if origin.weights is not None and origin.weights not in WEIGHTS:  # the user's own weighting
        return None
    weights = str(origin.weights) if entry.leaves_weights and origin.weights != entry.weights else None
    changed = [
        f"{key}={_typed(value)}"
        for key, value in given.items()
        if key not in preset and _typed(value) != _typed(entry.parameters.get(key))
    ]
    file = f"{schedule.name}.json"
    return command_line("design", topology=name, nodes=schedule.nodes, weights=weights, p=changed, seed=seed, o=file)


def _typed(value: Any) -> str:
    if isinstance(value, bool):
        return str(value).lower()
    return ",".join(map(str, value)) if isinstance(value, list | tuple) else str(value)
