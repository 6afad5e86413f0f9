"""The recipes of optimal weights, and of the named topologies that need a solver or a search."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from topokit.building.find_topology import InnerTopology, nested_topology_families
from topokit.graphs.adjacency import GraphLike
from topokit.kinds import Teleport
from topokit.registry import WEIGHTS, Topology
from topokit.schedule import Schedule
from topokit.schedule.recipe import (
    hash_of_inputs,
    is_part_of_topokit,
    recipe_of,
    with_recipe,
    without_defaults,
)

# Besides the topologies that search, these solve a problem, or choose among draws, in floating point.
COMPUTED_TOPOLOGIES = ("matcha", "chebyshev", "d-equistatic", "u-equistatic")


def with_recipe_of_weights(schedule: Schedule, graph: GraphLike, options: Mapping[str, Any] | None) -> Schedule:
    """Record the graph and the options from which a schedule's optimal weights were computed."""
    inputs = hash_of_inputs(graph, {"weights": schedule.origin.weights}, without_defaults(options or {}, {}))
    return with_recipe(schedule, inputs)


def recipe_provenance_of_teams(kind: Teleport, teams: Sequence[Schedule]) -> Mapping[str, Any]:
    """Return TELEPORTATION's recipe from those of its teams, which know the links of a user's file or function."""
    if not any(map(recipe_of, teams)):
        return {}
    return with_recipe(Schedule(kind), hash_of_inputs(kind.name, kind.nodes, teams)).provenance


def with_recipe_of_topology(
    schedule: Schedule, entry: Topology, arguments: Mapping[str, Any], options: Mapping[str, Any] | None
) -> Schedule:
    """Record the arguments of a built-in topology, if a solver or a search made its links or its weights."""
    if not is_part_of_topokit(entry):
        return schedule
    if schedule.origin.is_packed:  # the argument may be the name of a file, whereas the certificate has its content
        packing = schedule.origin.packing
        return with_recipe(schedule, hash_of_inputs(packing["message_bytes"], packing["certificate"]["links"]))
    nested = InnerTopology.of(arguments.get(entry.nested or "graph"))
    inner = nested.topology
    if entry.passes_weights and not isinstance(inner, str):  # it has the recipe of its teams
        return schedule
    families = [entry]
    if isinstance(inner, str):
        for family in nested_topology_families(inner):
            if family is None or not is_part_of_topokit(family):
                return schedule
            families.append(family)
    weights = schedule.origin.weights
    has_optimal_weights = weights is not None and weights in WEIGHTS and WEIGHTS[weights].optimise is not None
    has_optimal_rates = arguments.get("rates") in ("optimal", "optimal-mean")
    is_computed = any(family.searches or family.name in COMPUTED_TOPOLOGIES for family in families)
    if not (has_optimal_weights or has_optimal_rates or is_computed):
        return schedule
    given = without_defaults(arguments, entry.parameters)
    if entry.nested in given:
        given[entry.nested] = inner  # its weights and their options follow
    options = without_defaults(options or nested.weight_options or {}, {})
    inputs = hash_of_inputs(entry.name, schedule.nodes, given, {"weights": weights}, options)
    return with_recipe(schedule, inputs)
