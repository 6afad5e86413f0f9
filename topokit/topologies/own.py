"""Find a topology by its name, which may be a user's ``package.module:function``."""

from __future__ import annotations

import inspect
import os
import re
from collections.abc import Callable
from typing import Any, TypeGuard

import networkx as nx

from topokit.errors import GraphError, InputError
from topokit.graphs.links import Links
from topokit.kinds import Kind
from topokit.readers.files import relabel
from topokit.registry import PARAMETERS, TOPOLOGIES, Topology
from topokit.schedule import Schedule
from topokit.schedule.given import is_simple, read_input
from topokit.system.own_code import import_object

LEARNED = "learned"  # the name for the best regular graph that a search finds
PATH = re.compile(r"([^\W\d][\w.]*):([^\W\d]\w*)(?=$|[:,])")


def own_path(text: str) -> str | None:
    """Return the ``package.module:function`` that a text begins with, or None. Nothing is imported.

    Examples
    --------
    >>> own_path("mine:ladder:rungs=2"), own_path("ring:degree"), own_path("mine:rungs=2")
    ('mine:ladder', None, None)
    """
    found = PATH.match(text)
    return None if found is None or found[1] == LEARNED or TOPOLOGIES.knows(found[1]) else found[0]


def is_name(what: object) -> TypeGuard[str]:
    """Return whether `what` is meant as the name of a topology, and not as a file or as matrices.

    Examples
    --------
    >>> is_name("erdos-renyi:probability=0.5"), is_name("my.module:ladder"), is_name("ring.json")
    (True, True, False)
    """
    if not isinstance(what, str):
        return False
    head = what.partition(":")[0]
    if head == LEARNED or TOPOLOGIES.knows(head) or own_path(what):
        return True
    return not ({".", "/", "\\"} & set(head) or os.path.exists(what))


def find_topology(name: str) -> tuple[Topology, dict[str, Any]]:
    """Return the family that a name refers to, and the parameters that the name fixes. This may import a module."""
    if own_path(name) != name:
        head, *pairs = PARAMETERS.split(name)
        if head == LEARNED:
            raise InputError("a learned graph comes from a search, such as topokit.as_schedule('learned:degree=3', 8)")
        entry, preset = TOPOLOGIES.resolve(head)
        given = entry.read_parameters(pairs)
        if twice := sorted(preset.keys() & given.keys()):
            raise InputError(f"the name {head} already sets {twice[0]}; omit the parameter")
        return entry, preset | given
    function = import_object(name, "the topology")
    registered = next((entry for entry in TOPOLOGIES.values() if entry.build is function), None)
    return registered or _family(name, function), {}


def _family(path: str, function: Callable[..., Any]) -> Topology:
    """Describe a plain function, whose first argument is the number of nodes, as a family of topologies."""
    parameters = list(inspect.signature(function).parameters.values()) if callable(function) else []
    if not parameters:
        raise InputError(f"the topology {path} must be a function that takes the number of nodes")

    def build(nodes: int, **arguments: Any) -> Any:
        built = _checked(path, function(nodes, **arguments))
        if (found := len(built) if isinstance(built, nx.Graph) else built.nodes) != nodes:
            raise GraphError(f"{path} returned {found} nodes, but {nodes} were asked for")
        return built

    named = [each for each in parameters[1:] if each.kind not in (each.VAR_POSITIONAL, each.VAR_KEYWORD)]
    build.__signature__ = inspect.Signature(named)  # type: ignore[attr-defined]
    # Schedule names become file names, which cannot have a colon on every system.
    return Topology(path.replace(":", "."), "static", summary="", source=path, build=build, ranked=False)


def _checked(path: str, built: Any) -> Any:
    """Convert what a user's function returned to a graph with numbered nodes, to links, or to a `Kind` of rounds."""
    if isinstance(built, nx.Graph) and is_simple(built):
        return relabel(built)
    if isinstance(built, Kind | Schedule):
        return built.rule if isinstance(built, Schedule) else built
    if built is None:
        raise InputError(f"{path} returned None; expected a networkx graph, a mixing matrix, or a list of matrices")
    schedule = read_input(built)
    if isinstance(schedule, Links):
        return schedule
    schedule.rule.remarks = {"notes": list(schedule.notes)} if schedule.notes else {}
    return schedule.rule
