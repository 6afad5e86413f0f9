"""Predict the time to average a vector along several spanning trees that run concurrently and are pipelined.

The vector is cut into pieces, and each piece is divided among the trees by their shares. A piece passes through one
pipeline stage per tree level on the way up, and again on the way down. The predicted time has two parts: the time that
the busiest rate limit (such as a link or a network card) needs for all pieces but one, and the time to fill the
pipeline, which is the time of one piece in each stage plus the latency.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import NamedTuple

import numpy as np

from topokit.errors import InputError, LinkError
from topokit.kinds.trees import Tree, check_trees
from topokit.matrix import FloatArray, IntArray
from topokit.network.capacities import Capacities
from topokit.network.model import Network
from topokit.network.names import node_display_name
from topokit.network.quantities import parse_size

MIN_PIECE_BYTES = 8192  # bytes; each message costs about 300 bytes of headers and handshakes
MIN_SHARE_BYTES = 2048  # mean bytes of one tree's share of a piece; each share is compressed separately
MAX_PIECE_BYTES = 1 << 20
PIECE_COUNT_SOFT_LIMIT = 256  # beyond this many pieces, the size of a piece grows with the number of trees
PIECES_PER_HOP = 32  # filling the pipeline then adds about 1/32 to the time of a single tree
PIPELINE_FILL_DIVISOR = 8  # if trees wait for each other, about 1/FILL of all pieces are in the pipeline at a time
MAX_LAG_PIECES = 16  # in pieces; in a vector large enough to reach this lag, 16 pieces take at least 130 ms at 1 Gbit/s
CPU_SECONDS_PER_PIECE = 1.5e-4  # CPU time to send one tree's share of a piece; receiving it costs the same


def piece_count(message_bytes: float, trees: int, depth: int) -> int:
    """Return the number of pieces in which a vector is pipelined.

    A piece is forwarded once it has arrived whole, so deeper trees need more pieces.

    Parameters
    ----------
    message_bytes : float
        Size of the whole vector on the wire.
    trees, depth : int
        The number of trees, and the depth of the deepest tree.

    Examples
    --------
    >>> piece_count(32e6, 1, 1), piece_count(32e6, 16, 3), piece_count(1e3, 1, 1), piece_count(1e10, 1, 1)
    (32, 160, 1, 9537)
    """
    wanted = PIECES_PER_HOP * max(1, 2 * depth - 1)
    affordable = message_bytes // max(MIN_PIECE_BYTES, trees * MIN_SHARE_BYTES)
    required = reduce_pieces_for_trees(math.ceil(message_bytes / MAX_PIECE_BYTES), trees)
    return max(1, int(min(wanted, affordable)), required)


def reduce_pieces_for_trees(pieces: int, trees: int) -> int:
    """Reduce the number of pipeline pieces if there are several trees, but not below `PIECE_COUNT_SOFT_LIMIT`.

    Each piece is divided among all trees, so the original number of pieces could result in tiny messages.

    Examples
    --------
    >>> reduce_pieces_for_trees(100, 20), reduce_pieces_for_trees(10_000, 20), reduce_pieces_for_trees(10_000, 100)
    (100, 500, 256)
    """
    return min(pieces, max(PIECE_COUNT_SOFT_LIMIT, math.ceil(pieces / trees)))


def pipeline_stage_lag(pieces: int, trees: int, depth: int) -> int | None:
    """Return the number of pieces by which each pipeline stage lags the previous one, or None if no lag applies.

    Nodes forward pieces in one fixed order. With several trees of depth above 1, a node that waits for one tree
    therefore delays the others. A longer lag hides latency, but the pipeline takes longer to fill. A single tree, or a
    set of stars, has no such coupling.

    Examples
    --------
    >>> pipeline_stage_lag(160, 16, 3), pipeline_stage_lag(160, 1, 3)
    (3, None)
    """
    if trees == 1 or depth == 1:
        return None
    return max(1, min(pieces // (PIPELINE_FILL_DIVISOR * 2 * depth), MAX_LAG_PIECES))


def piece_handling_seconds(network: Network) -> float:
    """Return the seconds for which a node is busy with sending or receiving one piece."""
    return max(CPU_SECONDS_PER_PIECE, network.overhead)


class TreeCost(NamedTuple):
    """The predicted seconds of averaging along trees, the latency included in them, and the bottleneck."""

    seconds: float
    latency: float
    bottleneck: str


def tree_seconds(trees: Sequence[Tree], network: Network, message_bytes: str | float) -> float:
    """Predict the seconds that a set of trees needs to give all nodes the mean, without compression or TCP slow start.

    Parameters
    ----------
    trees : sequence of Tree
        The trees, whose shares must add up to 1. Node i of each tree runs on node i of the network.
    message_bytes : str or float
        Size of the whole vector as transmitted: "100MB", or bytes.

    Raises
    ------
    InputError
        If the network has a different number of nodes, or lacks a link that a tree needs.

    Examples
    --------
    >>> from topokit.trees import even_trees
    >>> round(tree_seconds(even_trees(8), Network.uniform(8, "1Gbit/s", "1ms"), "100MB"), 2)
    1.4
    """
    return cost_of_trees(trees, Capacities(network), parse_size(message_bytes, "the size of a message")).seconds


def cost_of_trees(trees: Sequence[Tree], capacities: Capacities, size: float) -> TreeCost:
    """Check that the trees fit the network, and predict the cost of averaging `size` bytes along them."""
    check_trees_fit(trees, capacities)
    parents = np.array([tree.parents for tree in trees])
    return cost_of_tree_arrays(parents, np.array([float(tree.share) for tree in trees]), capacities, size)


def check_trees_fit(trees: Sequence[Tree], capacities: Capacities) -> None:
    """Raise an error if the trees and the network differ in their number of nodes, or a tree edge has no link."""
    nodes = check_trees(trees)
    if nodes != capacities.nodes:
        raise InputError(f"the trees have {nodes} nodes and the network {capacities.nodes}; expected the same number")
    parents = np.array([tree.parents for tree in trees])
    missing = (parents >= 0) & ~capacities.linked[np.arange(nodes), parents]
    if missing.any():
        tree, child = np.argwhere(missing)[0]
        one, other = (node_display_name(capacities.network, int(node)) for node in (child, parents[tree, child]))
        raise LinkError(f"the network does not link {one} and {other} in both directions, which tree {tree} needs")


def cost_of_tree_arrays(parents: IntArray, shares: FloatArray, capacities: Capacities, size: float) -> TreeCost:
    """Predict the cost of averaging `size` bytes along trees that are given as arrays.

    `parents` holds the parent of each node in each tree, shape (trees, n). `shares` holds the fraction of the vector
    that each tree carries, shape (trees,).
    """
    if capacities.nodes == 1:
        return TreeCost(0.0, 0.0, "nothing")
    levels = root_distances(parents, np.ones(parents.shape)).astype(np.int64)
    depth = int(levels.max())
    all_to_all = depth == 1 and len(parents) == capacities.nodes and np.ptp(shares) == 0
    pieces = 1 if all_to_all else piece_count(size, len(parents), depth)

    handling = piece_handling_seconds(capacities.network)
    children = _count_children(parents)
    loads = _stage_loads(parents, levels, shares, capacities) * size
    busy = loads.sum(axis=0)
    # Index 0 is the placeholder for "no limit", so reuse it for the CPU time of the busiest node.
    degrees = np.where(parents >= 0, children + 1, children)
    busy[0] = 2 * handling * pieces * degrees.sum(axis=0).max()
    busiest = int(busy.argmax())
    bottleneck = "the CPU time of pieces"
    if busiest != 0:
        bottleneck = capacities.name_of(capacities.limits[busiest])

    nodes = np.broadcast_to(np.arange(capacities.nodes), parents.shape)
    hop_handling = handling * (1 + np.take_along_axis(children, parents, axis=1))
    delays = capacities.latency[nodes, parents], capacities.latency[parents, nodes]
    latency = sum(longest_paths(parents, delay) for delay in delays)
    path_seconds = sum(longest_paths(parents, delay + hop_handling) for delay in delays)

    steady_seconds = busy.max() * (1 - 1 / pieces)
    fill_seconds = loads.max(axis=1).sum() / pieces
    lag = pipeline_stage_lag(pieces, len(parents), depth)
    if lag is not None:
        longest_delay = max(float(delay[parents >= 0].max()) for delay in delays)
        steady_seconds = max(steady_seconds, longest_delay * (pieces - 1) / lag)
        fill_seconds *= lag
    seconds = max(steady_seconds + fill_seconds + np.max(path_seconds), busy.max() + np.min(latency))
    return TreeCost(float(seconds), float(np.max(latency)), bottleneck)


def subtree_heights(parents: IntArray, levels: IntArray) -> IntArray:
    """Return the number of edges from each node to the farthest leaf below it. All shapes are (trees, nodes)."""
    heights = np.zeros_like(levels)
    for level in range(int(levels.max()), 0, -1):
        tree, child = np.nonzero(levels == level)
        np.maximum.at(heights, (tree, parents[tree, child]), heights[tree, child] + 1)
    return heights


def _stage_loads(parents: IntArray, levels: IntArray, shares: FloatArray, capacities: Capacities) -> FloatArray:
    """Return each pipeline stage's load on each rate limit, in seconds per vector byte, shape (stages, limits)."""
    tree, child = np.nonzero(parents >= 0)
    parent = parents[tree, child]
    level = levels[tree, child]
    upward_stage = subtree_heights(parents, levels)[tree, child]
    downward_stage = levels.max(axis=1)[tree] + level - 1
    limits = len(capacities.limits)
    loads = np.zeros(2 * int(levels.max()) * limits)
    for stage, source, target in ((upward_stage, child, parent), (downward_stage, parent, child)):
        used = capacities.limits_by_pair[:, source, target]
        seconds = capacities.byte_seconds[used] * shares[tree]
        loads += np.bincount((stage * limits + used).ravel(), seconds.ravel(), len(loads))
    return loads.reshape(-1, limits)


def longest_paths(parents: IntArray, lengths: FloatArray) -> FloatArray:
    """Return the length of the longest path from the root in each tree.

    `lengths` holds each node's distance to its parent.
    """
    longest: FloatArray = root_distances(parents, lengths).max(axis=1)
    return longest


def root_distances(parents: IntArray, lengths: FloatArray) -> FloatArray:
    """Return the distance of each node from the root of each tree, shape (trees, n)."""
    is_root = parents < 0
    ancestor = np.where(is_root, np.arange(parents.shape[1]), parents)
    distance = np.where(is_root, 0.0, lengths)
    # Each pass doubles the number of edges between a node and its ancestor, until all ancestors are the root.
    while not np.take_along_axis(is_root, ancestor, axis=1).all():
        distance = distance + np.take_along_axis(distance, ancestor, axis=1)
        ancestor = np.take_along_axis(ancestor, ancestor, axis=1)
    return distance


def _count_children(parents: IntArray) -> IntArray:
    children = np.zeros(parents.shape, dtype=np.int64)
    tree, child = np.nonzero(parents >= 0)
    np.add.at(children, (tree, parents[tree, child]), 1)
    return children
