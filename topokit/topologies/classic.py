"""Named static topologies, with nodes numbered 0 to n - 1.

Each builder returns an array of edges, which the registry converts to a networkx graph or a sparse matrix. In a
directed graph, an edge u -> v means that u sends to v, so ``W[v, u]`` is positive. In an undirected graph, the two ends
of an edge exchange values.
"""

from __future__ import annotations

import operator
from collections.abc import Sequence
from math import gcd

import numpy as np

from topokit.errors import InputError
from topokit.graphs.adjacency import sorted_edges
from topokit.matrix import IntArray, MixingMatrix
from topokit.registry import Promise, graph_topology, topology
from topokit.topologies.common import (
    circulant_matrix,
    complete_edges,
    path_edges,
    power_of_two_size_error,
    rectangle_sides,
    rectangle_size_error,
)


@graph_topology(
    "ring",
    summary="each node exchanges with the next and the previous one",
    source="folklore",
    weights="uniform",
    degree="2",
    exact="n <= 3",
    promise=lambda nodes: Promise(degree=min(2, nodes - 1), exact=nodes <= 3),
)
def ring_graph(nodes: int) -> IntArray:
    """Build the ring. With two nodes, it is a single edge.

    With uniform weights 1/3 the spectral gap is (2/3)(1 - cos(2 pi/n)), about 13/n^2.

    Examples
    --------
    >>> sorted(sorted(edge) for edge in ring_graph(4).edges)
    [[0, 1], [0, 3], [1, 2], [2, 3]]
    """
    return circulant_edges(nodes, [1])


@graph_topology(
    "directed-ring",
    summary="each node sends to the next one",
    source="folklore",
    weights="uniform",
    directed=True,
    degree="1",
    exact="n = 2",
    promise=lambda nodes: Promise(degree=1, exact=nodes == 2),
    ranked=False,
)
def directed_ring_graph(nodes: int) -> IntArray:
    """Build the ring of edges i -> i + 1 (mod n), which is ``networkx.cycle_graph(n, networkx.DiGraph)``.

    With uniform weights 1/2 the spectral gap is 1 - cos(pi/n).

    Examples
    --------
    >>> list(directed_ring_graph(3).edges)
    [(0, 1), (1, 2), (2, 0)]
    """
    return circulant_edges(nodes, [-1], directed=True)


@graph_topology(
    "path",
    summary="a line of nodes, each exchanging with its one or two neighbours",
    source="folklore",
    degree="2",
    exact="n = 2",
    promise=lambda nodes: Promise(degree=min(2, nodes - 1), exact=nodes == 2),
    ranked=False,
)
def path_graph(nodes: int) -> IntArray:
    """Build the path 0 - 1 - ... - (n - 1).

    Examples
    --------
    >>> list(path_graph(3).edges)
    [(0, 1), (1, 2)]
    """
    return path_edges(0, nodes - 1)


def _grid_promise(nodes: int, rows: int | None = None, columns: int | None = None) -> Promise:
    sides = rectangle_sides(nodes, rows, columns)
    return Promise(degree=sum(min(side - 1, 2) for side in sides), exact=nodes == 2)


def _grid_edges(nodes: int, rows: int | None, columns: int | None, *, wrapped: bool) -> IntArray:
    """Join each node to the next one in its column and in its row."""
    grid = np.arange(nodes).reshape(rectangle_sides(nodes, rows, columns))
    starts = []
    ends = []
    for lines in (grid, grid.T):
        edges_per_line = len(lines) - 1
        # On a side of 2, the step around the border would repeat an edge.
        if wrapped and len(lines) > 2:
            edges_per_line += 1
        following = np.roll(lines, -1, axis=0)
        starts.append(lines[:edges_per_line].ravel())
        ends.append(following[:edges_per_line].ravel())
    return sorted_edges(nodes, np.concatenate(starts), np.concatenate(ends))


@graph_topology(
    "grid",
    summary="a 2-D mesh without wrap-around, as close to square as n allows",
    source="folklore",
    obstacle=lambda nodes, rows=None, columns=None: rectangle_size_error(nodes, (1, 1), rows=rows, columns=columns),
    degree="4",
    exact="n = 2",
    promise=_grid_promise,
)
def grid_graph(nodes: int, rows: int | None = None, columns: int | None = None) -> IntArray:
    """Build the rows x columns grid; node number = row * columns + column.

    Parameters
    ----------
    rows, columns : int, optional
        The numbers of rows and columns. Default: the two factors of `nodes` closest to each other, with no more rows
        than columns. For a prime number of nodes this is a path.

    Examples
    --------
    >>> sorted(grid_graph(6)[4])
    [1, 3, 5]
    """
    return _grid_edges(nodes, rows, columns, wrapped=False)


@graph_topology(
    "torus",
    summary="a 2-D grid whose rows and columns wrap around, as close to square as n allows",
    source="folklore",
    obstacle=lambda nodes, rows=None, columns=None: rectangle_size_error(nodes, (2, 2), rows=rows, columns=columns),
    weights="uniform",
    sizes="n >= 4, not prime",
    degree="4",
    exact="never",
    promise=_grid_promise,
)
def torus_graph(nodes: int, rows: int | None = None, columns: int | None = None) -> IntArray:
    """Build the rows x columns torus; node number = row * columns + column.

    If a side has length 2, the steps forward and back reach the same node and count as one edge. The degree is then 3
    (2 x k) or 2 (2 x 2) instead of 4, and the graph stays regular. With uniform weights 1/5, the spectral gap of the a
    x a torus is (2/5)(1 - cos(2 pi/a)) for a >= 3.

    Parameters
    ----------
    rows, columns : int, optional
        The numbers of rows and columns, at least 2 each. Default: the two factors of `nodes` closest to each other,
        with no more rows than columns.

    Examples
    --------
    >>> sorted(torus_graph(12)[0])
    [1, 3, 4, 8]
    """
    return _grid_edges(nodes, rows, columns, wrapped=True)


@graph_topology(
    "hypercube",
    summary="nodes exchange if their numbers differ in one bit (n a power of two)",
    source="folklore",
    obstacle=power_of_two_size_error,
    weights="uniform",
    sizes="2^m",
    degree="log2 n",
    exact="n = 2",
    promise=lambda nodes: Promise(degree=nodes.bit_length() - 1, exact=nodes == 2),
)
def hypercube_graph(nodes: int) -> IntArray:
    """Build the hypercube: i and j are neighbours if i XOR j is a power of two.

    With uniform weights 1/(1 + log2 n) the spectral gap is 2/(1 + log2 n).

    Examples
    --------
    >>> sorted(hypercube_graph(8)[5])
    [1, 4, 7]
    """
    bits = 2 ** np.arange(nodes.bit_length() - 1)
    # List each edge once, from the end that lacks the bit.
    node, position = np.nonzero((np.arange(nodes)[:, None] & bits) == 0)
    return sorted_edges(nodes, node, node ^ bits[position])


@graph_topology(
    "star",
    summary="every node exchanges with node 0 only",
    source="folklore",
    degree="n - 1",
    exact="n = 2",
    promise=lambda nodes: Promise(degree=nodes - 1, exact=nodes == 2, mean_degree=2),
)
def star_graph(nodes: int) -> IntArray:
    """Build the star with node 0 at its centre.

    With Metropolis-Hastings weights the spectral gap is 1/n for n >= 3.

    Examples
    --------
    >>> list(star_graph(4).edges)
    [(0, 1), (0, 2), (0, 3)]
    """
    leaves = np.arange(1, nodes)
    return np.stack((np.zeros_like(leaves), leaves), axis=1)


@graph_topology(
    "complete",
    summary="every node exchanges with every other; exact after one round",
    source="folklore",
    weights="uniform",
    degree="n - 1",
    exact="always",
    promise=lambda nodes: Promise(degree=nodes - 1, exact=True),
)
def complete_graph(nodes: int) -> IntArray:
    """Build the complete graph, on which gossip is an all-reduce.

    Examples
    --------
    >>> complete_graph(5).number_of_edges()
    10
    """
    return complete_edges(nodes)


@topology(
    "no-communication",
    "static",
    summary="every node keeps its own value: a baseline for `topokit train`",
    source="folklore",
    weights=None,
    degree="0",
    exact="never",
    promise=lambda nodes: Promise(degree=0, exact=nodes == 1),
    ranked=False,
    fixes_weights=True,
)
def no_communication(nodes: int) -> MixingMatrix:
    """Build the identity matrix.

    Examples
    --------
    >>> no_communication(4).messages
    0
    """
    return circulant_matrix(nodes, [0])


@graph_topology(
    "exponential",
    summary="node i receives from i + 1, i + 2, i + 4, ... (mod n)",
    source="Ying, Yuan, Chen, Hu, Pan, Yin 2021 (arXiv 2110.13363)",
    weights="uniform",
    directed=True,
    degree="ceil(log2 n)",
    exact="n <= 3",
    promise=lambda nodes: Promise(degree=(nodes - 1).bit_length(), exact=nodes <= 3),
)
def exponential_graph(nodes: int) -> IntArray:
    """Build the static exponential graph: i receives from i + 2^j (mod n), j = 0 ... ceil(log2 n) - 1.

    Every node also sends to ceil(log2 n) others, i - 2^j. With uniform weights 1/(1 + ceil(log2 n)) the spectral gap
    is 2/(1 + ceil(log2 n)) for even n and larger for odd n.

    Examples
    --------
    >>> sorted(exponential_graph(6).predecessors(0))
    [1, 2, 4]
    """
    return circulant_edges(nodes, [1 << k for k in range((nodes - 1).bit_length())], directed=True)


def _circulant_size_error(nodes: int, offsets: Sequence[int] | None = None, directed: bool = False) -> str | None:
    if offsets is None:
        return "needs the parameter offsets (the distances to the neighbours, such as 1,3) besides the number of nodes"
    try:
        integer_offsets = [operator.index(offset) for offset in offsets]
    except TypeError:
        integer_offsets = []
    if not integer_offsets or 0 in integer_offsets:
        raise InputError(f"offsets must be nonzero integers, for instance 1,3; got {list(offsets)}")
    if nodes < 2:
        return "needs at least 2 nodes"
    listed = ",".join(map(str, offsets))
    if any(offset % nodes == 0 for offset in offsets):
        return f"with offsets {listed} needs a number of nodes that divides none of the offsets"
    if gcd(nodes, *offsets) > 1:
        return f"with offsets {listed} is disconnected unless gcd(number of nodes, offsets) is 1"
    return None


def _circulant_promise(nodes: int, offsets: Sequence[int] | None = None, directed: bool = False) -> Promise:
    degree = len(_neighbour_distances(nodes, offsets or (), directed))
    return Promise(degree=degree, exact=degree == nodes - 1)


@graph_topology(
    "circulant",
    summary="node i exchanges with i + s and i - s (mod n) for each given offset s",
    source="folklore",
    obstacle=_circulant_size_error,
    weights="uniform",
    sizes="gcd(n, offsets) = 1",
    degree="<= 2 offsets",
    exact="degree = n - 1",
    promise=_circulant_promise,
    instead=("ring-lattice",),
    ranked=False,
)
def circulant_graph(nodes: int, offsets: Sequence[int] | None = None, directed: bool = False) -> IntArray:
    """Build the circulant graph with neighbours at given distances.

    Parameters
    ----------
    offsets : sequence of int
        Distances s, modulo n: node i receives from i + s, and also from i - s if the graph is undirected. Required.
    directed : bool, default False
        Whether node i only receives from i + s, and sends to i - s.

    Examples
    --------
    >>> sorted(circulant_graph(10, offsets=(1, 3))[0])
    [1, 3, 7, 9]
    >>> sorted(circulant_graph(10, offsets=(1, 3), directed=True).predecessors(0))
    [1, 3]
    """
    return circulant_edges(nodes, offsets or (), directed)


def ring_lattice_size_error(nodes: int, degree: int = 4) -> str | None:
    """Return an error text if no ring lattice has this size and degree, otherwise None."""
    if degree < 2 or degree % 2:
        raise InputError(f"degree must be even (half of the neighbours are on each side) and at least 2, got {degree}")
    if nodes <= degree:
        return f"of degree {degree} needs more than {degree} nodes"
    return None


@graph_topology(
    "ring-lattice",
    summary="a ring in which each node exchanges with its degree/2 nearest nodes on each side",
    source="Watts, Strogatz 1998 (their graph before rewiring)",
    obstacle=ring_lattice_size_error,
    weights="uniform",
    sizes="n > degree",
    degree="degree",
    exact="n = degree + 1",
    promise=lambda nodes, degree=4: Promise(degree=degree, exact=degree == nodes - 1),
    instead=("complete",),
    ranked=False,
)
def ring_lattice_graph(nodes: int, degree: int = 4) -> IntArray:
    """Build the regular ring lattice: each node is joined to the degree/2 nearest on both sides.

    With uniform weights the eigenvalues are sin(pi k (d + 1)/n) / ((d + 1) sin(pi k/n)) for k = 1 ... n - 1: the
    spectral gap shrinks like 1/n^2, as on a ring, and is about pi^2 d (d + 2)/(6 n^2).

    Parameters
    ----------
    degree : int, default 4
        Number of neighbours of every node, even.

    Examples
    --------
    >>> sorted(ring_lattice_graph(10)[0])
    [1, 2, 8, 9]
    """
    return circulant_edges(nodes, range(1, degree // 2 + 1))


def _neighbour_distances(nodes: int, offsets: Sequence[int], directed: bool) -> list[int]:
    """Return the distances 1 ... n - 1 at which a node has neighbours."""
    ahead = {offset % nodes for offset in offsets}
    if directed:
        return sorted(ahead)
    behind = {-offset % nodes for offset in ahead}
    return sorted(ahead | behind)


def circulant_edges(nodes: int, offsets: Sequence[int], directed: bool = False) -> IntArray:
    """Return the edges i + s -> i for all offsets s. For an undirected graph, each edge is listed once."""
    edges = []
    for distance in _neighbour_distances(nodes, offsets, directed):
        if not directed and 2 * distance > nodes:
            break  # distance n - d gives the same edges as distance d
        num_edges = nodes
        if not directed and 2 * distance == nodes:
            num_edges = nodes // 2  # the other half of the nodes would repeat these edges
        receivers = np.arange(num_edges)
        edges.append(np.column_stack(((receivers + distance) % nodes, receivers)))
    return np.concatenate(edges)
