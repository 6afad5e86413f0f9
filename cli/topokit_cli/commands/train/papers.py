"""Answer a first guess at a published method with the whole command that runs it."""

from __future__ import annotations

import os
from collections.abc import Mapping
from typing import Any, NamedTuple

from topokit.errors import InputError
from topokit.text.commands import command_line
from topokit_cli.options.sources import topologies

ACID = ("a2cid2", "a²cid²", "acid")
SQUARM_NAMES = ("squarm-sgd", "squarm")
SQUARM = {"momentum": 0.9, "local_steps": 5, "trigger": "constant:1000"}
NODES = 8  # for a guess that has no number of nodes


class Correction(NamedTuple):
    """Why a command cannot run, and the schedule and the changed options with which it can."""

    reason: str
    source: str
    changes: dict[str, Any]


def refuse_guess(source: str, typed: Mapping[str, Any]) -> None:
    """Raise `InputError` with the right command, if a method of the papers is named in a way that cannot run."""
    correction = _correction(source, typed)
    if correction is None:
        return
    options: dict[str, Any] = {}
    if topologies().knows(_name(correction.source)):
        options["nodes"] = NODES
    options |= typed
    options |= correction.changes
    raise InputError(f"{correction.reason}; run:\n  {command_line('train', correction.source, **options)}")


def _name(source: str) -> str:
    """Return the topology's name without its parameters, or an empty string for a file."""
    if os.path.isfile(source):
        return ""
    return source.partition(":")[0]


def _correction(source: str, typed: Mapping[str, Any]) -> Correction | None:
    """Return the correction of a command, or None if it needs none."""
    algorithm = typed.get("algorithm", "auto").lower()
    name = _name(source)
    if not topologies().knows(name) and name == source and name.lower() in (*ACID, *SQUARM_NAMES):
        reason = f"{name} is an algorithm, and needs a topology"
        on_ring = _correction("ring", {**typed, "algorithm": name})
        if on_ring is None:
            return Correction(reason, "ring", {"algorithm": name})
        return on_ring._replace(reason=reason)
    return (
        _for_acid(source, algorithm, typed)
        or _for_squarm(source, algorithm, typed)
        or _for_teleportation(source, algorithm, typed)
    )


def _for_acid(source: str, algorithm: str, typed: Mapping[str, Any]) -> Correction | None:
    name = _name(source)
    is_static = topologies().knows(name) and topologies().resolve(name)[0].kind == "static"
    if algorithm in ACID or (typed.get("acid") and algorithm == "auto" and is_static):
        reason = "A2CiD2 is asynchronous gossip with --acid"
        return Correction(reason, source, {"algorithm": "async-gossip", "acid": True})
    return None


def _for_squarm(source: str, algorithm: str, typed: Mapping[str, Any]) -> Correction | None:
    is_ready = typed.get("algorithm") == "squarm-sgd" and typed.keys() & {"momentum", "optimizer"}
    if algorithm in SQUARM_NAMES and not is_ready:
        missing = {key: value for key, value in SQUARM.items() if key not in typed}
        reason = "squarm-sgd needs Nesterov momentum, and its paper adds local steps and a trigger"
        return Correction(reason, source, {"algorithm": "squarm-sgd", **missing})
    return None


def _for_teleportation(source: str, algorithm: str, typed: Mapping[str, Any]) -> Correction | None:
    name = _name(source)
    lacks_teleport = algorithm == "teleportation" and topologies().knows(name) and name != "teleportation"
    if source == name == "teleportation" or (lacks_teleport and not typed.get("search_active")):
        reason = "TELEPORTATION needs a number of active nodes, as in teleportation:active=4, or a search for it"
        inner = source if lacks_teleport else "base-2"
        return Correction(reason, inner, {"algorithm": None, "search_active": True})
    return None
