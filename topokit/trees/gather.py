"""The size, routes and predicted time of sparse messages, which are all-gathered instead of summed along the way.

Every node needs the message of every other node, so each receives n - 1 messages on any route. The route only decides
which nodes upload the n (n - 1) copies.

- Along trees, each message is split by the trees' shares, and each part is flooded along its tree. An edge then carries
  one part per node on its sending side: a leaf uploads its own message once, and the single edge that leaves a site
  carries each message of that site once.
- Without trees, each node sends its message directly to all others, or along shortest paths where pairs are blocked.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from fractions import Fraction
from functools import lru_cache
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray
from scipy import sparse
from scipy.sparse.csgraph import shortest_path

from topokit.errors import InputError, LinkError
from topokit.kinds.trees import Tree as Tree
from topokit.kinds.trees import check_trees
from topokit.matrix import FloatArray, IntArray
from topokit.network.capacities import Capacities
from topokit.network.model import Network
from topokit.network.quantities import parse_size
from topokit.network.tree_cost import check_trees_fit
from topokit.system.integers import converts_numpy_arguments

DEFAULT_DENSITY = 0.03125  # the default fraction of entries in a sparse message: 128 of 4,096
DEFAULT_VALUE_BITS = 2  # the default number of bits per value in a sparse message
BLOCK_BYTES = 37_000  # the message size for one block of the model at these defaults; blocks are pipelined


@lru_cache(maxsize=4096)
def shortest_position_code(count: int, length: int) -> tuple[int, int | None]:
    """Choose the shortest Elias-Fano code for `count` of `length` positions.

    Returns
    -------
    size : int
        Bits of the whole code.
    low_bits : int or None
        Bits of each position that are stored verbatim; None if a plain bit mask is shorter.

    Examples
    --------
    >>> shortest_position_code(128, 4096), shortest_position_code(2048, 4096)
    ((895, 4), (4096, None))
    """
    size, low_bits = min((count * (low + 1) + ((length - 1) >> low), low) for low in range(length.bit_length()))
    if size < length:
        return size, low_bits
    return length, None


@converts_numpy_arguments
def sparse_message_bytes(
    parameters: int, density: float = DEFAULT_DENSITY, bits: int = DEFAULT_VALUE_BITS, tensors: int = 1
) -> int:
    """Estimate the size of one node's message in a sparse outer step.

    Parameters
    ----------
    parameters : int
        The number of trained parameters.
    density : float
        The fraction of the parameters that is sent.
    bits : int
        Bits per value.
    tensors : int
        The number of trained tensors; each has a table of ``2**bits`` float32 values.

    Examples
    --------
    >>> sparse_message_bytes(1_000_000)
    35295
    """
    if parameters < 1 or not 0 < density <= 1:
        raise InputError(f"parameters must be at least 1 and density must be in (0, 1], got {parameters} and {density}")
    count = math.ceil(density * parameters)
    positions, _ = shortest_position_code(count, int(parameters) + count)  # unused slots hold positions past the end
    table_bytes = 4 * (tensors << bits)
    return math.ceil((positions + bits * count) / 8) + table_bytes


class BroadcastRoutes(NamedTuple):
    """The routes along which one share of every node's message is broadcast to all other nodes.

    Attributes
    ----------
    share : Fraction
        The part of each message that uses these routes.
    senders : ndarray of int, shape (n, n)
        ``senders[i, j]`` passes node i's message to node j. The diagonal is not used.
    hops : ndarray of int, shape (n, n)
        The length of the route from node i to node j.
    """

    share: Fraction
    senders: IntArray
    hops: IntArray


def gather_routes(
    nodes: int, trees: Sequence[Tree] | None, linked: NDArray[np.bool_] | None = None
) -> list[BroadcastRoutes]:
    """Return the routes by which every node gets every message.

    Parameters
    ----------
    nodes : int
    trees : sequence of Tree or None
        Without trees, messages use shortest paths.
    linked : ndarray of bool, shape (n, n), optional
        The pairs of nodes that the shortest paths may use as edges. Default: all.

    Examples
    --------
    >>> (flood,) = gather_routes(3, [Tree(Fraction(1), (1, -1, 1))])
    >>> int(flood.senders[0, 2]), int(flood.hops[0, 2])
    (1, 2)
    """
    if trees is None:
        if linked is None:
            return [_direct_routes(nodes)]
        return [_shortest_path_routes(linked)]
    if _is_all_to_all(trees):  # direct messages put the same load on every link, and need one hop instead of two
        return [_direct_routes(nodes)]
    return [_routes_along_tree(tree) for tree in trees]


def _is_all_to_all(trees: Sequence[Tree]) -> bool:
    nodes = check_trees(trees)
    are_equal_stars = all(tree.depth == 1 and tree.share == Fraction(1, nodes) for tree in trees)
    return are_equal_stars and len({tree.root for tree in trees}) == nodes


def _direct_routes(nodes: int) -> BroadcastRoutes:
    senders = np.broadcast_to(np.arange(nodes)[:, None], (nodes, nodes))
    return BroadcastRoutes(Fraction(1), senders, 1 - np.eye(nodes, dtype=np.int64))


def _routes_along_tree(tree: Tree) -> BroadcastRoutes:
    parents = np.array(tree.parents)
    children = np.flatnonzero(parents >= 0)
    edges = np.zeros((len(parents), len(parents)), dtype=np.bool_)
    edges[children, parents[children]] = True
    hops, senders = shortest_path(sparse.csr_array(edges), directed=False, unweighted=True, return_predecessors=True)
    return BroadcastRoutes(tree.share, senders.astype(np.int64), hops.astype(np.int64))


def _shortest_path_routes(linked: NDArray[np.bool_]) -> BroadcastRoutes:
    nodes = len(linked)
    if (linked | np.eye(nodes, dtype=np.bool_)).all():
        return _direct_routes(nodes)
    hops = shortest_path(sparse.csr_array(linked), directed=False, unweighted=True)
    if not np.isfinite(hops).all():
        one, other = np.argwhere(np.isinf(hops))[0]
        raise LinkError(f"no path leads from node {one} to node {other}; a gather needs a connected network")
    senders = np.empty((nodes, nodes), dtype=np.int64)
    for origin, distance in enumerate(hops):
        is_nearer = linked & (distance[None, :] == distance[:, None] - 1)
        # Among equally short paths, use the first relay after the origin, which spreads the load over the relays.
        order = np.roll(np.arange(nodes), -origin)
        senders[origin] = order[is_nearer[:, order].argmax(axis=1)]
    return BroadcastRoutes(Fraction(1), senders, hops.astype(np.int64))


def gather_seconds(trees: Sequence[Tree] | None, network: Network, message_bytes: str | float) -> float:
    """Predict the seconds in which every node gets the message of every other node.

    The time to compress and to decode the messages is not included.

    Parameters
    ----------
    trees : sequence of Tree or None
        Node i of each tree runs on node i of the network. Without trees, messages use shortest paths.
    network : Network
    message_bytes : str or float
        The size of one node's message: "1MB", or bytes. See `sparse_message_bytes`.

    Raises
    ------
    InputError
        If the network has a different number of nodes, or lacks a link that a tree needs.

    Examples
    --------
    >>> round(gather_seconds(None, Network.uniform(8, "100Mbit/s", "10ms"), "1MB"), 2)
    0.57
    """
    size = parse_size(message_bytes, "the size of a message")
    capacities = Capacities(network)
    if trees is not None:
        check_trees_fit(trees, capacities)
    if network.nodes == 1:
        return 0.0
    floods = gather_routes(network.nodes, trees, capacities.linked)
    loads, latencies = _stage_loads_and_latencies(floods, capacities)
    loads *= size
    blocks = max(1.0, size / BLOCK_BYTES)
    # Add the time that the busiest rate limit needs for all blocks but one, and the time of one block in each stage.
    steady_seconds = loads.sum(axis=0).max() * (1 - 1 / blocks)
    pipeline_fill_seconds = loads.max(axis=1).sum() / blocks
    return float(steady_seconds + pipeline_fill_seconds + latencies.sum())


def _stage_loads_and_latencies(
    floods: Sequence[BroadcastRoutes], capacities: Capacities
) -> tuple[FloatArray, FloatArray]:
    """Return the loads of the stages in seconds per message byte, shape (stages, limits), and their latencies."""
    stages = max(int(flood.hops.max()) for flood in floods)
    limits = len(capacities.limits)
    loads = np.zeros(stages * limits)
    latencies = np.zeros(stages)
    for flood in floods:
        origin, receiver = np.nonzero(flood.hops)
        stage = flood.hops[origin, receiver] - 1
        sender = flood.senders[origin, receiver]
        used = capacities.limits_by_pair[:, sender, receiver]
        seconds = capacities.byte_seconds[used] * float(flood.share)
        loads += np.bincount((stage * limits + used).ravel(), seconds.ravel(), len(loads))
        # A node forwards only after all messages of a stage have arrived.
        np.maximum.at(latencies, stage, capacities.latency[sender, receiver])
    return loads.reshape(-1, limits), latencies
