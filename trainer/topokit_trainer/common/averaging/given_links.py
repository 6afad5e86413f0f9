"""The links of a compressed mean. Each hop compresses anew, so the result depends on the trees along these links."""

from __future__ import annotations

from typing import NamedTuple

import numpy as np

from topokit.schedule import Schedule
from topokit_trainer.common.ranks.firewalls import Routes
from topokit_trainer.common.ranks.node_split import NodeSplit
from topokit_trainer.common.ranks.routed_group import reachability_of
from topokit_trainer.common.ranks.world import World
from topokit_trainer.common.transport.broadcast import communicating_pairs


class GivenLinks(NamedTuple):
    """The links of a user's graph, between `groups` of consecutive nodes.

    New runs have one group per node, however many ranks there are. Stored runs keep their groups: topokit 0.10 had
    one per rank, and earlier versions had a single group, in which all nodes are linked.
    """

    schedule: Schedule
    groups: int

    def routes(self, world: World) -> Routes | None:
        """Return the routes between the nodes, which also avoid firewalls. None stands for all pairs."""
        nodes = self.schedule.nodes
        working = np.ones((nodes, nodes), dtype=bool)
        if world.routes is not None:
            reachable = reachability_of(world.group)
            if reachable is not None:
                processes = [world.process_of(rank) for rank in world.split(nodes).rank_of.tolist()]
                working = reachable.linked[np.ix_(processes, processes)]
        linked = np.eye(self.groups, dtype=bool)
        for one, other in communicating_pairs(self.schedule, self.groups) or ():
            linked[one, other] = linked[other, one] = True
        group_of = NodeSplit(nodes, self.groups).rank_of
        given = linked[np.ix_(group_of, group_of)]
        return Routes.if_needed(given & working) or Routes.if_needed(working)
