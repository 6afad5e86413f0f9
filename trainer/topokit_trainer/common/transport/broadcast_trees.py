"""Pass tensors from one rank to the others, along a spanning tree of the links that the ranks already use."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import NamedTuple

import networkx as nx
import numpy as np
import torch
from torch import Tensor

from topokit.matrix.trace import Trace, stored_matrices
from topokit.schedule import Schedule
from topokit_trainer.common.mixing.rounds import off_diagonal_entries
from topokit_trainer.common.ranks.node_split import NodeSplit
from topokit_trainer.common.ranks.world import World
from topokit_trainer.common.torch_private import copy_each_
from topokit_trainer.common.transport.distributed import RankTransport


class Branch(NamedTuple):
    """A rank's neighbours in a tree. The root has no parent, and neither has a rank that the tree does not reach."""

    parent: int | None
    children: list[int]


class BroadcastTrees:
    """The trees of shortest paths from each rank.

    Parameters
    ----------
    pairs : iterable of (int, int), optional
        The pairs of ranks that may exchange messages. By default, any pairs that can connect.

    Examples
    --------
    >>> ring = BroadcastTrees(World(rank=1, size=5), [(k, (k + 1) % 5) for k in range(5)])
    >>> ring.parent_and_children(root=0), ring.parent_and_children(root=3)
    (Branch(parent=0, children=[2]), Branch(parent=2, children=[]))
    """

    def __init__(self, world: World, pairs: Iterable[tuple[int, int]] | None = None) -> None:
        if pairs is None and world.routes is not None:
            pairs = world.routes.tree.edges
        elif pairs is None:
            pairs = [((rank - 1) // 2, rank) for rank in range(1, world.size)]
        self._rank = world.rank
        self._links = nx.empty_graph(world.size)
        self._links.add_edges_from(sorted(pairs))
        self._branches: dict[int, Branch] = {}

    def parent_and_children(self, root: int) -> Branch:
        """Return this rank's neighbours in the tree from `root`."""
        if root not in self._branches:
            parents = {child: parent for parent, child in nx.bfs_edges(self._links, root)}
            children = [child for child, parent in parents.items() if parent == self._rank]
            self._branches[root] = Branch(parents.get(self._rank), children)
        return self._branches[root]

    def next_reachable_rank(self, root: int) -> int:
        """Return the next rank in cyclic order that the tree from `root` reaches."""
        reached: set[int] = nx.node_connected_component(self._links, root)
        return min(reached, key=lambda rank: (rank <= root, rank))


def communicating_pairs(schedule: Schedule, ranks: int | None = None) -> list[tuple[int, int]] | None:
    """Return the pairs of nodes, or of their `ranks`, that exchange messages. None stands for any pair, at random."""
    rank_of = NodeSplit(schedule.nodes, ranks or schedule.nodes).rank_of
    if schedule.trees is not None:
        edges = (edge for tree in schedule.trees for edge in enumerate(tree.parents))
        return [(int(rank_of[node]), int(rank_of[parent])) for node, parent in edges if parent >= 0]
    matrices = schedule.rule.connections()
    if matrices is None:
        return None
    pairs: list[tuple[int, int]] = []
    first = 0
    for matrix in stored_matrices(matrices):
        # Rows beyond the number of nodes are further copies of the nodes.
        rows = np.array(off_diagonal_entries(matrix)[:2])
        if isinstance(matrices, Trace):
            nodes = matrices.members[first + rows]
        else:
            nodes = rows % schedule.nodes
        pairs += zip(*rank_of[nodes].tolist(), strict=True)
        first += matrix.nodes
    return pairs


def send_tensors(transport: RankTransport, device: torch.device, peers: list[int], tensors: Sequence[Tensor]) -> None:
    """Send `tensors` from `device` to each of `peers`, and wait until they are sent."""
    messages = [x.to(device).contiguous() for x in tensors] if peers else []
    wait = transport.start([(peer, x) for peer in peers for x in messages], [])
    wait()


@torch.no_grad()
def receive_tensors_(transport: RankTransport, peer: int, tensors: Sequence[Tensor]) -> None:
    """Overwrite `tensors` with those that `peer` passes to `send_tensors`."""
    if tensors:
        arrived = transport.start([], [(peer, x.nbytes) for x in tensors])()
        pairs = zip(tensors, arrived, strict=True)
        copy_each_(tensors, [data.view(x.dtype).view(x.shape) for x, data in pairs if data is not None])
