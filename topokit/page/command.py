"""The command that reproduces a schedule."""

from __future__ import annotations

import shlex
from typing import Any

from topokit.registry import TOPOLOGIES
from topokit.schedule import Schedule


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
    words = ["topokit", "design", "--topology", name, "--nodes", str(schedule.nodes)]
    if entry.leaves_weights and origin.weights != entry.weights:
        words += ["--weights", str(origin.weights)]
    for key, value in given.items():
        if key not in preset and _typed(value) != _typed(entry.parameters.get(key)):
            words += ["-p", f"{key}={_typed(value)}"]
    if seed is not None:
        words += ["--seed", str(seed)]
    return shlex.join([*words, "-o", f"{schedule.name}.json"])


def _typed(value: Any) -> str:
    if isinstance(value, bool):
        return str(value).lower()
    return ",".join(map(str, value)) if isinstance(value, list | tuple) else str(value)
