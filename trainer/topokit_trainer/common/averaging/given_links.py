"""The links of a compressed mean. Each hop compresses anew, so the result depends on the trees along these links."""

from __future__ import annotations

import numpy as np

from topokit.schedule import Schedule
from topokit_trainer.common.ranks.firewalls import Routes
from topokit_trainer.common.ranks.routed_group import reachability_of
from topokit_trainer.common.ranks.world import World
from topokit_trainer.common.transport.broadcast import communicating_pairs


def routes_along_links(schedule: Schedule, world: World) -> Routes | None:
    """Return the routes along the links of a user's graph, which also avoid firewalls. None stands for all pairs."""
    nodes = schedule.nodes
    working = np.ones((nodes, nodes), dtype=bool)
    if world.routes is not None:
        reachable = reachability_of(world.group)
        if reachable is not None:
            processes = [world.process_of(rank) for rank in world.split(nodes).rank_of.tolist()]
            working = reachable.linked[np.ix_(processes, processes)]
    given = np.eye(nodes, dtype=bool)
    for one, other in communicating_pairs(schedule, nodes) or ():
        given[one, other] = given[other, one] = True
    return Routes.if_needed(given & working) or Routes.if_needed(working)
