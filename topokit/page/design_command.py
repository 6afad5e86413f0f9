"""The command that reproduces a schedule."""

from __future__ import annotations

from contextlib import suppress

from topokit.building.find_topology import is_built_in
from topokit.errors import InputError
from topokit.registry import TOPOLOGIES, WEIGHTS
from topokit.schedule import Schedule
from topokit.text.commands import command_line


def design_command(schedule: Schedule) -> str | None:
    """Return the ``topokit design`` command that reproduces a schedule, or None.

    A command is returned only for a built-in topology and weighting that were not optimised, searched or modified.
    """
    if schedule.kind == "failures":
        return None
    origin = schedule.origin
    name = origin.topology
    parameters = origin.parameters
    if name is None or parameters is None or origin.is_changed or not TOPOLOGIES.knows(name):
        return None
    entry, preset = TOPOLOGIES.resolve(name)
    # A command that came from a file must not import the user's code, and cannot name a graph or a function.
    if entry.nested is not None and not _is_built_in_topology(parameters.get(entry.nested)):
        return None
    takes_weights = entry.leaves_weights or entry.passes_weights
    weights = None
    if takes_weights and origin.weights != entry.weights:
        weights = origin.weights
    if weights is not None and weights not in WEIGHTS:
        return None
    changed = entry.changed_parameters(parameters, preset)
    file = f"{schedule.name}.json"
    return command_line(
        "design", topology=name, nodes=schedule.nodes, weights=weights, p=changed, seed=origin.seed, o=file
    )


def _is_built_in_topology(name: object) -> bool:
    with suppress(InputError):  # a file may hold any text
        return isinstance(name, str) and is_built_in(name)
    return False
