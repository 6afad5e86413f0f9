"""The messages that one rank sends and receives along a tree, in each stage. Each rank computes its own route."""

from __future__ import annotations

from collections.abc import Callable, Generator, Sequence
from dataclasses import dataclass
from fractions import Fraction
from typing import TypeAlias

import networkx as nx
import numpy as np
from torch import Tensor

from topokit.kinds.trees import Tree, even_trees
from topokit.matrix import IntArray, MixingMatrix
from topokit.network.tree_cost import subtree_heights
from topokit_trainer.common.ranks.node_split import NodeSplit
from topokit_trainer.common.transport import Receive, Send

RowSelection: TypeAlias = slice | list[int]
SendsAndReceives: TypeAlias = tuple[list[Send], list[Receive]]
# Yields the sends and receives to start, and is sent the received data.
StageGenerator: TypeAlias = Generator[SendsAndReceives, Sequence[Tensor | None], None]


def advance_stages(stages: StageGenerator, arrived: Sequence[Tensor | None]) -> SendsAndReceives | None:
    """Pass received data to a generator; return its next sends and receives, or None if it is done."""
    try:
        return stages.send(arrived)
    except StopIteration:
        return None


@dataclass(frozen=True)
class ReductionStage:
    """One stage of the reduction towards a tree's root, as seen by one rank.

    The senders of a stage are the nodes that have received the sums of all their children.

    Attributes
    ----------
    rows : slice or list of int
        The rows of the local senders.
    count : int
        The number of local senders.
    sends : dict
        For each other rank, the indices into `rows` of the senders whose parents are on that rank.
    inside : slice or list of int
        The indices into `rows` of the senders whose parents are on this rank.
    parents : list of int
        The row of the parent of each sender in `inside`.
    receives : dict
        For each other rank, the local rows to which the messages from that rank are added.
    """

    rows: RowSelection
    count: int
    sends: dict[int, RowSelection]
    inside: RowSelection
    parents: list[int]
    receives: dict[int, list[int]]


@dataclass(frozen=True)
class TreeRoute:
    """One rank's communication along a tree: a reduction to the root, followed by a broadcast from the root.

    The broadcast reaches each rank once, however many nodes the rank holds.

    Attributes
    ----------
    ascents : list of Ascent
        The stages of the reduction, one per level of the tree.
    root : int or None
        The row of the root, or None if the root is on another rank.
    source : int
        The rank from which this rank receives the broadcast.
    arrival : int
        The stage in which the broadcast reaches this rank.
    forwards : list of list of int
        For each stage of the broadcast, the ranks to which this rank forwards the message.
    """

    ascents: list[ReductionStage]
    root: int | None
    source: int
    arrival: int
    forwards: list[list[int]]

    def receives(self, size: int) -> list[list[tuple[int, int]]]:
        """Return each stage's receives as (sender's rank, bytes), given that one node's message has `size` bytes."""
        upward = [[(peer, len(rows) * size) for peer, rows in ascent.receives.items()] for ascent in self.ascents]
        downward: list[list[tuple[int, int]]] = [[] for _ in self.forwards]
        if self.root is None:
            downward[self.arrival].append((self.source, size))
        return upward + downward


def plan_tree_route(tree: Tree, rank: int, ranks: int) -> TreeRoute:
    """Return the `TreeRoute` of `rank`, which is one of `ranks` ranks."""
    parents = np.array(tree.parents)
    levels = np.array(tree.levels)
    split = NodeSplit(len(parents), ranks)
    heights = subtree_heights(parents[None], levels[None])[0]
    ascents = [
        _plan_reduction_stage(np.flatnonzero(heights == height), parents, rank, split) for height in range(tree.depth)
    ]
    # Each rank receives the broadcast once: at the local node that is nearest to the root, from that node's parent.
    nearest = split.nearest_nodes(levels)
    arrivals = levels[nearest] - 1
    sources = split.rank_of[parents[nearest]]
    sources[nearest == tree.root] = -1  # the root has no parent
    forwards = [np.flatnonzero((sources == rank) & (arrivals == stage)).tolist() for stage in range(tree.depth)]
    root = None
    if split.rank_of[tree.root] == rank:
        root = int(split.row_of[tree.root])
    return TreeRoute(ascents, root, int(sources[rank]), int(arrivals[rank]), forwards)


def _plan_reduction_stage(senders: IntArray, parents: IntArray, rank: int, split: NodeSplit) -> ReductionStage:
    rank_of, row_of = split.rank_of, split.row_of
    is_local = rank_of[senders] == rank
    local = senders[is_local]
    targets = rank_of[parents[local]]
    sends = {
        peer: _as_slice_or_list(np.flatnonzero(targets == peer)) for peer in np.unique(targets).tolist() if peer != rank
    }
    inside = np.flatnonzero(targets == rank)
    arriving = senders[~is_local & (rank_of[parents[senders]] == rank)]
    origins = rank_of[arriving]
    receives = {peer: row_of[parents[arriving[origins == peer]]].tolist() for peer in np.unique(origins).tolist()}
    local_parents = row_of[parents[local[inside]]].tolist()
    return ReductionStage(
        _as_slice_or_list(row_of[local]), len(local), sends, _as_slice_or_list(inside), local_parents, receives
    )


def _as_slice_or_list(numbers: IntArray) -> RowSelection:
    """Return ascending numbers as a slice where possible, because indexing with a slice copies nothing."""
    if len(numbers) and numbers[-1] - numbers[0] == len(numbers) - 1:
        return slice(int(numbers[0]), int(numbers[-1]) + 1)
    return [int(number) for number in numbers]


def row_numbers(rows: RowSelection) -> Sequence[int]:
    """Return the numbers that `rows` selects."""
    if isinstance(rows, slice):
        return range(rows.start, rows.stop)
    return rows


def is_all_to_all(trees: Sequence[Tree]) -> bool:
    """Return whether there is an equal star for each node. All links are then always busy, so pieces gain nothing."""
    return all(tree.depth == 1 and tree.share * len(tree.parents) == 1 for tree in trees)


def shallowest_trees(
    nodes: int, linked: Callable[[int, int], bool] | None = None, *, central: bool = False
) -> tuple[Tree, ...]:
    """Return one breadth-first tree rooted at each node, with equal shares. If all pairs are linked, they are stars.

    With `central`, only the trees of least depth are returned. No rounding is involved, so all ranks agree.

    Examples
    --------
    >>> [tree.parents for tree in shallowest_trees(3, lambda one, other: abs(one - other) == 1)]
    [(-1, 0, 1), (1, -1, 1), (1, 2, -1)]
    """
    if linked is None:
        return even_trees(nodes)
    graph = nx.empty_graph(nodes)
    graph.add_edges_from((one, other) for one in range(nodes) for other in range(one) if linked(one, other))
    if central:
        roots = sorted(nx.center(graph))
    else:
        roots = list(range(nodes))
    trees = []
    for root in roots:
        parents = dict(nx.bfs_predecessors(graph, root))
        trees.append(Tree(Fraction(1, len(roots)), tuple(parents.get(node, -1) for node in range(nodes))))
    return tuple(trees)


def trees_of_rounds(rounds: Sequence[MixingMatrix]) -> tuple[Tree, ...]:
    """Return for each node a tree of the paths by which rounds that average exactly bring it the values of all nodes.

    With equal shares, the trees are a reduce-scatter along the rounds, followed by an all-gather in reverse. Unlike
    the rounds themselves, they give all nodes the same bits, and need only 2 (n - 1) vectors of traffic in total.

    Examples
    --------
    >>> from topokit import design
    >>> trees_of_rounds(design("one-peer-hypercube", 4).rounds)[0].parents
    (-1, 0, 0, 2)
    """
    nodes = rounds[0].nodes
    trees = []
    for root in range(nodes):
        parents = np.full(nodes, -1)
        is_reached = np.arange(nodes) == root
        for W in reversed(rounds):
            is_new = is_reached[W.target] & ~is_reached[W.source]
            parents[W.source[is_new]] = W.target[is_new]
            is_reached[W.source[is_new]] = True
        trees.append(Tree(Fraction(1, nodes), tuple(parents.tolist())))
    return tuple(trees)
