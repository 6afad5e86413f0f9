"""Helpers shared by several families: sorted edges, rectangles and circulant rounds."""

from __future__ import annotations

from math import ceil, isqrt, log10, prod
from typing import Any

import numpy as np
from numpy.typing import ArrayLike

from topokit.errors import InputError, count
from topokit.graphs.adjacency import sorted_edges
from topokit.matrix import FloatArray, Graph, IntArray, MixingMatrix


def sorted_edges_of(graph: Graph) -> IntArray:
    """Return the edges of a networkx graph, sorted."""
    edges = np.array(graph.edges, dtype=np.int64).reshape(-1, 2)
    return sorted_edges(graph.number_of_nodes(), edges[:, 0], edges[:, 1])


def complete_edges(nodes: int) -> IntArray:
    """Return all pairs of nodes, shape (n (n - 1)/2, 2)."""
    return np.stack(np.triu_indices(nodes, 1), axis=1)


def path_edges(first: int, last: int) -> IntArray:
    """Return the edges of the path first - (first + 1) - ... - last."""
    starts = np.arange(first, last)
    return np.stack((starts, starts + 1), axis=1)


def circulant_matrix(
    nodes: int, offsets: ArrayLike, numerator: ArrayLike = 1, denominator: int | None = None
) -> MixingMatrix:
    """Return the circulant mixing matrix with W[i, (i + offset) mod n] = numerator / denominator for each offset.

    `numerator` is one number, or one per offset. By default, all offsets have the same weight, and the weights sum to
    1. The offsets must be distinct modulo n.
    """
    distance = np.asarray(offsets)
    node_ids = np.arange(nodes)
    source = (node_ids[:, None] + distance) % nodes
    weight = np.broadcast_to(numerator, source.shape)
    return MixingMatrix.from_quotients(
        nodes, node_ids.repeat(distance.size), source, weight.ravel(), denominator or distance.size
    )


def round_to_six_digits(values: FloatArray) -> FloatArray:
    """Round values to six digits relative to the largest one, because later digits differ between machines."""
    return values.round(6 - ceil(log10(values.max())))


def power_of_two_size_error(nodes: int) -> str | None:
    """Return an error text if the number of nodes is not a power of two, otherwise None."""
    if nodes < 2 or nodes & (nodes - 1) != 0:
        return "needs a power of two"
    return None


def too_few_nodes_error(nodes: int, peers: int = 1, **_: Any) -> str | None:
    """Return an error text if there are too few nodes for this number of peers, otherwise None."""
    if nodes <= peers:
        return f"with {count(peers, 'peer')} per round needs at least {peers + 1} nodes"
    return None


def max_tree_degree(nodes: int, arity: int) -> int:
    """Return the largest degree in a complete tree of `nodes` nodes with `arity` children per node."""
    root_degree = min(arity, nodes - 1)
    first_child_degree = 1 + min(arity, nodes - 1 - root_degree)
    return max(root_degree, first_child_degree)


def rectangle_sides(nodes: int, first: int | None = None, second: int | None = None) -> tuple[int, int]:
    """Return the two sides of a rectangle of `nodes` nodes, deriving any side that is not given.

    If neither is given, they are the two factors of `nodes` closest to each other, the smaller first.
    """
    if first is None:
        if second is None:
            first = next(side for side in range(isqrt(nodes), 0, -1) if nodes % side == 0)
        else:
            first = nodes // second
    if second is None:
        second = nodes // first
    return first, second


def rectangle_size_error(nodes: int, min_sides: tuple[int, int], **sides: int | None) -> str | None:
    """Return an error text if the nodes do not fill a rectangle with sides of at least `min_sides`, otherwise None."""
    for (name, side), shortest in zip(sides.items(), min_sides, strict=True):
        if side is not None and side < shortest:
            raise InputError(f"{name} must be at least {shortest}, got {side}")
    min_nodes = max(2, prod(min_sides))
    if nodes < min_nodes:
        return f"needs at least {min_nodes} nodes"
    first, second = rectangle_sides(nodes, *sides.values())
    if first * second != nodes:
        given = {name: side for name, side in sides.items() if side is not None}
        listed = " and ".join(f"{side} {name}" for name, side in given.items())
        if len(given) == 1:
            return f"with {listed} needs a multiple of {prod(given.values())} nodes"
        return f"with {listed} needs {prod(given.values())} nodes"
    if first < min_sides[0] or second < min_sides[1]:
        return f"needs {' x '.join(sides)} nodes, at least {min_sides[0]} x {min_sides[1]}"
    return None
