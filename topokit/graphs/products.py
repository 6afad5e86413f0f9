"""Find the factors of a Cartesian product from its links alone.

In the product of G and H, the node (g, h) is linked to (g', h) for each neighbour g' of g, and to (g, h') likewise. One
copy of each factor passes through any node, which we call the origin. A copy consists of the nodes whose shortest paths
from the origin all begin with that factor's links. A node's coordinates are its nearest nodes in the two copies. So it
is enough to split the origin's links in two, and to check the product that follows.
"""

from __future__ import annotations

from itertools import chain, combinations, islice
from typing import NamedTuple

import numpy as np
from scipy import sparse
from scipy.sparse.csgraph import connected_components, dijkstra

from topokit.matrix import IntArray

MAX_SPLITS = 4096  # these are all splits of 13 classes of links; a ring, a path or a complete factor is one class


class Product(NamedTuple):
    """A graph as a Cartesian product.

    Attributes
    ----------
    factors : list of sparse arrays
        The adjacency matrix of each factor.
    node_at : ndarray
        The graph's node for each combination of the factors' nodes, with one axis per factor.
    """

    factors: list[sparse.csr_array]
    node_at: IntArray


def cartesian_factors(adjacency: sparse.csr_array) -> Product:
    """Split a connected undirected graph into factors. A graph that is no product is its own only factor.

    Examples
    --------
    >>> import networkx as nx
    >>> sorted(cartesian_factors(nx.to_scipy_sparse_array(nx.grid_graph([3, 5, 2]))).node_at.shape)
    [2, 3, 5]
    """
    halves = _split_in_two(adjacency)
    if halves is None:
        return Product([adjacency], np.arange(adjacency.shape[0]))
    first, second = map(cartesian_factors, halves.factors)
    node_at = halves.node_at[first.node_at][..., second.node_at]
    return Product(first.factors + second.factors, node_at)


def _split_in_two(adjacency: sparse.csr_array) -> Product | None:
    origin = int(np.diff(adjacency.indptr).argmin())
    classes = _neighbours_by_class(adjacency, origin)
    if len(classes) == 1:
        return None
    distances = dijkstra(adjacency, indices=[origin], unweighted=True, min_only=True)
    # Whether a shortest path from the origin to a node begins with a link of a class.
    begins_with = np.array(
        [dijkstra(adjacency, indices=ends, unweighted=True, min_only=True) < distances for ends in classes]
    )
    numbers = range(len(classes))
    splits = chain.from_iterable(combinations(numbers, size) for size in range(1, len(classes) // 2 + 1))
    for split in islice(splits, MAX_SPLITS):
        is_of_first = np.isin(numbers, split)
        first_copy = np.flatnonzero(~begins_with[~is_of_first].any(axis=0))
        second_copy = np.flatnonzero(~begins_with[is_of_first].any(axis=0))
        product = _product_of_copies(adjacency, first_copy, second_copy)
        if product is not None:
            return product
    return None


def _neighbours_by_class(adjacency: sparse.csr_array, origin: int) -> list[IntArray]:
    """Group the origin's neighbours whose links must belong to the same factor."""
    neighbours = adjacency.indices[adjacency.indptr[origin] : adjacency.indptr[origin + 1]].astype(np.int64)
    rows = adjacency[neighbours].toarray().astype(np.float32)
    # Two links of different factors lie on no triangle, and on exactly one square.
    are_linked = rows[:, neighbours] > 0
    common_neighbours = rows @ rows.T
    classes, class_of = connected_components(sparse.csr_array(are_linked | (common_neighbours != 2)))
    return [neighbours[class_of == number] for number in range(classes)]


def _product_of_copies(adjacency: sparse.csr_array, first: IntArray, second: IntArray) -> Product | None:
    """Return the product of the subgraphs on two sorted sets of nodes, or None if that is not the graph."""
    nodes = adjacency.shape[0]
    if first.size * second.size != nodes:
        return None
    node_at = np.full((first.size, second.size), -1)
    node_at[_index_of_nearest(adjacency, first), _index_of_nearest(adjacency, second)] = np.arange(nodes)
    if (node_at < 0).any():
        return None
    factors = [adjacency[copy][:, copy] for copy in (first, second)]
    order = node_at.ravel()
    difference = adjacency[order][:, order] - sparse.kronsum(factors[1], factors[0], format="csr")
    if difference.count_nonzero():
        return None
    return Product(factors, node_at)


def _index_of_nearest(adjacency: sparse.csr_array, copy: IntArray) -> IntArray:
    _, _, nearest = dijkstra(adjacency, indices=copy, unweighted=True, min_only=True, return_predecessors=True)
    return np.searchsorted(copy, nearest)
