"""The schedules that a name stood for in released versions, for sites and states that hold no schedule."""

from __future__ import annotations

from contextlib import suppress

from topokit.building.designer import design
from topokit.building.facts import add_failures
from topokit.building.named import Name
from topokit.building.source import as_schedule
from topokit.errors import GraphError
from topokit.graphs.adjacency import graph_of_edges
from topokit.graphs.matchings import decompose_into_matchings
from topokit.kinds import Matchings
from topokit.kinds.failing import Failing
from topokit.registry import WEIGHTS
from topokit.schedule import Schedule
from topokit.schedule.recipe import without_recipe
from topokit.topologies.learned import LEARNED
from topokit.topologies.matcha import matcha_rounds


def as_designed_by_old_release(schedule: Schedule) -> Schedule:
    """Return what a released version designed instead of `schedule`, or `schedule` if that is the same."""
    if schedule.origin.topology == LEARNED:
        return _redesign_with_one_search(schedule)
    return _redesign_with_edge_colouring(schedule)


def old_schedules_of_sites(topology: str, most_sites: int) -> list[str]:
    """Return the files of the schedules on which sites gossiped up to topokit 0.17, where these differ from today's."""
    if Name.read(topology).topology != "matcha":  # sites refuse the topologies that need a search
        return []
    files = []
    for sites in range(2, most_sites + 1):
        with suppress(GraphError):
            own = as_schedule(topology, sites)
            released = _redesign_with_edge_colouring(own)
            if released.content_hash != own.content_hash:
                files.append(released.dumps())
    return files


def _redesign_with_one_search(schedule: Schedule) -> Schedule:
    """Up to topokit 0.11, the name of a learned graph ran one search on any number of nodes."""
    parameters = schedule.origin.parameters
    weights = schedule.origin.weights
    if parameters is None or "searches" in parameters or weights not in WEIGHTS:
        return schedule
    # The parameters may come from a file, which must not pass other keywords to `design`.
    limits = {name: parameters[name] for name in ("degree", "edges", "seed") if name in parameters}
    released = design(LEARNED, schedule.nodes, weights=weights, searches=1, **limits)
    rule = schedule.rule
    if isinstance(rule, Failing):
        return add_failures(released, rule.link_failures, rule.node_failures, rule.seed)
    return released


def _redesign_with_edge_colouring(schedule: Schedule) -> Schedule:
    """Up to topokit 0.4, MATCHA always used the matchings of an edge colouring."""
    rule = schedule.rule
    if schedule.origin.topology != "matcha" or not isinstance(rule, Matchings):
        return schedule
    matchings = decompose_into_matchings(graph_of_edges(schedule.nodes, rule.edges))
    parameters = schedule.origin.parameters or {}
    rounds = matcha_rounds(matchings, schedule.nodes, parameters["budget"], rule.seed)
    return Schedule.of(rounds, provenance={**without_recipe(schedule).provenance, **rounds.remarks})
