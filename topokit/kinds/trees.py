"""The exact mean in one round: each share of the vector is summed along its own spanning tree."""

from __future__ import annotations

import operator
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from fractions import Fraction
from functools import cached_property
from typing import Any, ClassVar

import numpy as np

from topokit.errors import ScheduleError
from topokit.kinds.kind import (
    RoundEncoder,
    found_value,
    means_within,
    round_content,
    round_of_parts,
    shortened,
)
from topokit.kinds.sequences import Cyclic
from topokit.matrix import FloatArray
from topokit.matrix.traffic import MessageList, Traffic
from topokit.system.integers import converts_numpy_arguments
from topokit.system.pickling import PickledWithoutCaches

MAX_TREE_NODES = 4096  # limited because the mixing matrix J and the result of `even_trees` have n * n entries


@dataclass(frozen=True)
class Tree(PickledWithoutCaches):
    """A share of the vector, and the spanning tree that carries it.

    The share is summed from the leaves up to the root, and the root's message comes back down the same edges.

    Parameters
    ----------
    share : Fraction
        The fraction of the vector: above 0, at most 1.
    parents : tuple of int
        The parent of each node; -1 for the root.

    Raises
    ------
    ScheduleError
        If the share is out of range, or the parents do not form one tree over all nodes.

    Examples
    --------
    >>> tree = Tree(Fraction(1), (1, -1, 1, 2))
    >>> tree.root, tree.depth, tree.children(1)
    (1, 2, (0, 2))
    """

    share: Fraction
    parents: tuple[int, ...]

    def __post_init__(self) -> None:
        if not isinstance(self.share, Fraction | int) or not 0 < self.share <= 1:
            share_text = shortened(str(self.share))
            raise ScheduleError(f"the share is {share_text}; expected an exact fraction above 0 and at most 1")
        object.__setattr__(self, "share", Fraction(self.share))
        object.__setattr__(self, "parents", _validate_parents(self.parents))
        if -1 in self.levels:
            raise ScheduleError(
                f"the parents of node {self.levels.index(-1)} form a cycle; expected a path to the root"
            )

    @property
    def root(self) -> int:
        """The root node, at which the sum is complete."""
        return self.parents.index(-1)

    @cached_property
    def depth(self) -> int:
        """Number of edges on the longest path from the root: 1 for a star."""
        return max(self.levels)

    @cached_property
    def levels(self) -> tuple[int, ...]:
        """Number of edges between each node and the root."""
        levels = [-1] * len(self.parents)
        levels[self.root] = 0
        reached = [self.root]
        for node in reached:
            for child in self.children(node):
                levels[child] = levels[node] + 1
                reached.append(child)
        return tuple(levels)

    def children(self, node: int) -> tuple[int, ...]:
        """Return the nodes whose parent is `node`, in ascending order."""
        return self._children.get(node, ())

    @cached_property
    def _children(self) -> dict[int, tuple[int, ...]]:
        children: dict[int, list[int]] = {}
        for child, parent in enumerate(self.parents):
            children.setdefault(parent, []).append(child)
        return {parent: tuple(nodes) for parent, nodes in children.items()}


def _validate_parents(given: Iterable[int]) -> tuple[int, ...]:
    try:
        parents = tuple(map(operator.index, given))
    except TypeError:
        raise ScheduleError(f"the parents are {found_value(given)}; expected one integer per node") from None
    if parents.count(-1) != 1:
        raise ScheduleError(f"{parents.count(-1)} nodes have the parent -1; expected exactly one root")
    if min(parents) < -1 or max(parents) >= len(parents):
        node = next(node for node, parent in enumerate(parents) if not -1 <= parent < len(parents))
        raise ScheduleError(
            f"the parent of node {node} is {found_value(parents[node])}; expected 0 to {len(parents) - 1}, or -1"
        )
    return parents


@converts_numpy_arguments
def even_trees(nodes: int) -> tuple[Tree, ...]:
    """Return n stars with equal shares, star k rooted at node k. This all-to-all is optimal on identical hosts.

    Examples
    --------
    >>> even_trees(3)[1]
    Tree(share=Fraction(1, 3), parents=(1, -1, 1))
    """
    _check_node_count(nodes)
    share = Fraction(1, nodes)
    stars = []
    for root in range(nodes):
        parents = [root] * nodes
        parents[root] = -1
        stars.append(Tree(share, tuple(parents)))
    return tuple(stars)


def check_trees(trees: Sequence[Tree]) -> int:
    """Check that trees span the same nodes and that their shares add up to 1, and return the number of nodes."""
    if not trees:
        raise ScheduleError("a schedule of trees needs at least one tree, found none")
    nodes = len(trees[0].parents)
    _check_node_count(nodes)
    for k, tree in enumerate(trees):
        if len(tree.parents) != nodes:
            raise ScheduleError(
                f"trees[{k}] has {len(tree.parents)} nodes, but trees[0] has {nodes}; expected the same number of "
                "nodes in all trees"
            )
    total = sum(tree.share for tree in trees)
    if total != 1:
        raise ScheduleError(
            f"the shares of the trees add up to 1 {float(total - 1):+.3g}; expected exactly 1 (a share is the "
            "fraction of the model that a tree averages)"
        )
    return nodes


def _check_node_count(nodes: int) -> None:
    if not 1 <= nodes <= MAX_TREE_NODES:
        raise ScheduleError(f"a schedule of trees must have 1 to {MAX_TREE_NODES} nodes, got {nodes}")


class Trees(Cyclic):
    """One round that gives every node the exact mean, along weighted spanning trees.

    Its mixing matrix is J, so it is a cyclic schedule of period 1 for any code that needs only the result of a round.

    Parameters
    ----------
    trees : iterable of Tree
        Trees over the same nodes. Their shares add up to exactly 1, and cover the vector in this order.

    Examples
    --------
    >>> kind = Trees([Tree(Fraction(1), (-1, 0))])
    >>> kind.round(0).to_dense().tolist()
    [[0.5, 0.5], [0.5, 0.5]]
    """

    name: ClassVar[str] = "trees"

    def __init__(self, trees: Iterable[Tree]) -> None:
        self.trees = tuple(trees)
        self.nodes = check_trees(self.trees)
        mean = round_of_parts(self.nodes, means_within(np.arange(self.nodes)[None]))
        super().__init__([mean])

    def phases(self, t: int) -> list[MessageList]:
        """Return the messages of a round as a single phase, because the passes up and down the trees overlap.

        The size of each message is the total share of the trees that use its edge.
        """
        shares = np.zeros((self.nodes, self.nodes))
        for tree in self.trees:
            parents = np.array(tree.parents)
            children = np.flatnonzero(parents >= 0)
            shares[children, parents[children]] += float(tree.share)
        shares = shares + shares.T
        source, target = np.nonzero(shares)
        return [MessageList(source, target, shares[source, target])]

    def messages(self, t: int) -> int:
        """Return the total number of vectors sent in a round, 2 (n - 1).

        Each tree edge carries its share up and down.
        """
        return 2 * (self.nodes - 1)

    def vectors_sent(self) -> FloatArray:
        """Return how many vectors each node sends in a round, which need not be an integer."""
        source, _, vectors = self.phases(0)[0]
        return np.bincount(source, vectors, self.nodes).astype(np.float64)

    def traffic(self, t: int) -> Traffic:
        """Count each node's neighbours in any tree, and the vectors that it sends, rounded up."""
        peers = np.bincount(self.phases(t)[0].source, minlength=self.nodes)
        return Traffic(peers, peers, np.ceil(self.vectors_sent().round(9)).astype(np.int64))

    def content(self, encode: RoundEncoder = round_content) -> dict[str, Any]:
        """Return the trees as JSON values."""
        return {"trees": [{"share": str(tree.share), "parents": list(tree.parents)} for tree in self.trees]}
