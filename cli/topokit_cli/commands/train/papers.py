"""Suggest the correct command when a published method is requested in a form that cannot run."""

from __future__ import annotations

import os
from collections.abc import Mapping
from typing import Any, NamedTuple

from topokit.errors import InputError
from topokit.text.commands import command_line
from topokit_cli.options.sources import topology_registry

ACID_NAMES = ("a2cid2", "a²cid²", "acid")
SQUARM_NAMES = ("squarm-sgd", "squarm")
SQUARM_PAPER_OPTIONS = {"momentum": 0.9, "local_steps": 5, "trigger": "constant:1000"}
DEFAULT_NODES = 8  # for a guess that has no number of nodes


class Correction(NamedTuple):
    """Why a command cannot run, and the schedule and the changed options with which it can."""

    reason: str
    source: str
    changes: dict[str, Any]


def refuse_misnamed_method(source: str, passed: Mapping[str, Any]) -> None:
    """Raise `InputError` with the right command, if a method of the papers is named in a way that cannot run."""
    correction = _find_correction(source, passed)
    if correction is None:
        return
    options: dict[str, Any] = {}
    if topology_registry().knows(_topology_name(correction.source)):
        options["nodes"] = DEFAULT_NODES
    options |= passed
    options |= correction.changes
    raise InputError(f"{correction.reason}; run:\n  {command_line('train', correction.source, **options)}")


def _topology_name(source: str) -> str:
    """Return the topology's name without its parameters, or an empty string for a file."""
    if os.path.isfile(source):
        return ""
    return source.partition(":")[0]


def _find_correction(source: str, passed: Mapping[str, Any]) -> Correction | None:
    """Return the correction of a command, or None if it needs none."""
    algorithm = passed.get("algorithm", "auto").lower()
    name = _topology_name(source)
    if not topology_registry().knows(name) and name == source and name.lower() in (*ACID_NAMES, *SQUARM_NAMES):
        reason = f"{name} is an algorithm, and needs a topology"
        on_ring = _find_correction("ring", {**passed, "algorithm": name})
        if on_ring is None:
            return Correction(reason, "ring", {"algorithm": name})
        return on_ring._replace(reason=reason)
    return (
        _acid_correction(source, algorithm, passed)
        or _squarm_correction(source, algorithm, passed)
        or _teleportation_correction(source, algorithm, passed)
    )


def _acid_correction(source: str, algorithm: str, passed: Mapping[str, Any]) -> Correction | None:
    name = _topology_name(source)
    is_static = topology_registry().knows(name) and topology_registry().resolve(name)[0].kind == "static"
    if algorithm in ACID_NAMES or (passed.get("acid") and algorithm == "auto" and is_static):
        reason = "A2CiD2 is asynchronous gossip with --acid"
        return Correction(reason, source, {"algorithm": "async-gossip", "acid": True})
    return None


def _squarm_correction(source: str, algorithm: str, passed: Mapping[str, Any]) -> Correction | None:
    is_ready = passed.get("algorithm") == "squarm-sgd" and passed.keys() & {"momentum", "optimizer"}
    if algorithm in SQUARM_NAMES and not is_ready:
        missing = {key: value for key, value in SQUARM_PAPER_OPTIONS.items() if key not in passed}
        reason = "squarm-sgd needs Nesterov momentum, and its paper adds local steps and a trigger"
        return Correction(reason, source, {"algorithm": "squarm-sgd", **missing})
    return None


def _teleportation_correction(source: str, algorithm: str, passed: Mapping[str, Any]) -> Correction | None:
    name = _topology_name(source)
    lacks_teleport = algorithm == "teleportation" and topology_registry().knows(name) and name != "teleportation"
    if source == name == "teleportation" or (lacks_teleport and not passed.get("search_active")):
        reason = "TELEPORTATION needs a number of active nodes, as in teleportation:active=4, or a search for it"
        inner = source if lacks_teleport else "base-2"
        return Correction(reason, inner, {"algorithm": None, "search_active": True})
    return None
