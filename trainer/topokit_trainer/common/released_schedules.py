"""The schedules that a name stood for in released versions, so that their runs can be resumed by that name."""

from __future__ import annotations

from topokit.graphs.adjacency import graph_of_edges
from topokit.graphs.edge_colouring import decompose
from topokit.kinds import Matchings
from topokit.schedule import Schedule
from topokit.topologies.matcha import matcha_rounds


def as_released(schedule: Schedule) -> Schedule:
    """Return what topokit 0.4 designed instead of `schedule`: MATCHA always used the matchings of an edge colouring."""
    rule = schedule.rule
    if schedule.provenance.get("topology") != "matcha" or not isinstance(rule, Matchings):
        return schedule
    matchings = decompose(graph_of_edges(schedule.nodes, rule.edges))
    rounds = matcha_rounds(matchings, schedule.nodes, schedule.provenance["parameters"]["budget"], rule.seed)
    return Schedule.of(rounds, provenance={**schedule.provenance, **rounds.remarks})
