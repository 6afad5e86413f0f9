"""Which rank holds which nodes."""

from __future__ import annotations

import numpy as np

from topokit.errors import InputError, count
from topokit.matrix import IntArray


class NodeSplit:
    """Gives each rank a range of consecutive nodes. If the ranges cannot be equal, the first ranks get one node more.

    Because the larger ranges come first, the ranks that survive a loss still hold the split of their own nodes.

    Attributes
    ----------
    sizes : ndarray
        The number of nodes on each rank.
    starts : ndarray
        The first node of each rank.
    rank_of : ndarray
        The rank that holds each node.
    row_of : ndarray
        The index of each node among the nodes of its rank.

    Raises
    ------
    InputError
        If there are more ranks than nodes.

    Examples
    --------
    >>> split = NodeSplit(nodes=7, ranks=3)
    >>> split.nodes_of(1)
    range(3, 5)
    >>> split.rank_of.tolist(), split.row_of.tolist()
    ([0, 0, 0, 1, 1, 2, 2], [0, 1, 2, 0, 1, 0, 1])
    """

    def __init__(self, nodes: int, ranks: int) -> None:
        if ranks > nodes:
            raise InputError(
                f"the schedule has {count(nodes, 'node')}, but each of the {ranks} ranks needs one; start at most "
                f"{nodes} {'process' if nodes == 1 else 'processes'}"
            )
        self.nodes = nodes
        self.ranks = ranks
        fewest, left_over = divmod(nodes, ranks)
        self.sizes: IntArray = np.full(ranks, fewest)
        self.sizes[:left_over] += 1
        self.starts: IntArray = np.cumsum(self.sizes) - self.sizes
        self.rank_of: IntArray = np.repeat(np.arange(ranks), self.sizes)
        self.row_of: IntArray = np.arange(nodes) - self.starts[self.rank_of]

    def nodes_of(self, rank: int) -> range:
        """Return the nodes that a rank holds."""
        start = int(self.starts[rank])
        return range(start, start + int(self.sizes[rank]))

    def nearest_nodes(self, distances: IntArray) -> IntArray:
        """Return each rank's first node of least distance. The last axis has the nodes, and in the result the ranks."""
        parts = np.split(distances, self.starts[1:], axis=-1)
        rows: IntArray = np.stack([part.argmin(axis=-1) for part in parts], axis=-1)
        return self.starts + rows
