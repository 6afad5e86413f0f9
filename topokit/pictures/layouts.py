"""Node positions that show the structure of a topology. They are the same in all rounds."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, NamedTuple

import networkx as nx
import numpy as np
from scipy.linalg import eigh
from scipy.sparse.csgraph import shortest_path
from scipy.spatial import KDTree

from topokit.errors import InputError
from topokit.kinds import Matchings, Pairwise
from topokit.matrix import FloatArray, IntArray
from topokit.schedule import Schedule
from topokit.topologies.common import rectangle_sides

LAYOUTS = ("auto", "circle", "spring", "spectral")
MAX_KAMADA_KAWAI_NODES = 400  # above this many nodes, the Kamada-Kawai layout takes many seconds
MIN_GRID_EDGE_SHARE = 0.75  # a graph is drawn as a grid only if it has more than this share of its edges
MAX_SEPARATION_ITERATIONS = 100  # the most iterations that separate nodes
MIN_NODE_DISTANCE = 0.8  # minimum distance between nodes, in units of 1/sqrt(n); closer nodes would overlap
MIN_GIVEN_NODE_DISTANCE = 0.45  # the same for the user's positions, which should hardly move


class GraphLayout(NamedTuple):
    """Positions of the nodes."""

    name: str
    positions: FloatArray  # shape (n, 2), from -1 to 1
    hosts: tuple[IntArray, ...] = ()  # the nodes of each host, if the layout groups nodes by host

    @property
    def height(self) -> float:
        """The height of a panel, relative to its width. It is less than 1 only for a wide map of the user's."""
        if self.name != "given":
            return 1.0
        top = float(self.positions[:, 1].max()) + 0.1
        return min(max(top, 0.3), 1.0)


def compute_layout(schedule: Schedule, layout: str = "auto") -> GraphLayout:
    """Choose node positions.

    ``auto`` uses the positions of the user's graph, and only moves nodes that would hide each other. Without them, it
    detects hosts, grids and stars, or else uses a spring layout or a circle.
    """
    if layout not in LAYOUTS:
        raise InputError(f"there is no layout {layout!r}; expected one of {', '.join(LAYOUTS)}")
    n = schedule.nodes
    edges = union_edges(schedule)
    if layout == "auto":
        if (given := schedule.positions) is not None:
            return GraphLayout("given", _separate_close_nodes(_normalise_positions(given), MIN_GIVEN_NODE_DISTANCE))
        if (hosts := _nodes_by_host(schedule)) is not None:
            return GraphLayout("hosts", positions_grouped_by_host(n, hosts), hosts)
        if (cells := _detect_grid_positions(n, edges)) is not None:
            return GraphLayout("grid", _normalise_positions(cells))
        layout = _choose_layout_name(schedule, edges)
    graph: nx.Graph[int] = nx.Graph()
    graph.add_edges_from(edges.tolist())
    graph.add_nodes_from(range(n))
    if layout == "star":
        hub = int(np.bincount(edges.ravel()).argmax())
        leaves = [node for node in graph if node != hub]
        return GraphLayout("star", _normalise_positions(nx.shell_layout(graph, [[hub], leaves])))
    if layout != "circle" and n > 2 and len(edges):
        if layout == "spectral":
            return GraphLayout(layout, _normalise_positions(nx.spectral_layout(graph)))
        return GraphLayout(
            layout, _separate_close_nodes(_normalise_positions(_spring_layout(graph)), MIN_NODE_DISTANCE)
        )
    return GraphLayout("circle", _points_on_circle(n))


def _choose_layout_name(schedule: Schedule, edges: IntArray) -> str:
    """Return the name of the layout that best shows a topology's structure."""
    n = schedule.nodes
    if _suits_circular_layout(n, edges):
        return "circle"
    if len(edges) == n - 1 == np.bincount(edges.ravel()).max():
        return "star"
    rule = schedule.rule.without_failures
    one_graph = rule.period == 1 or isinstance(rule, (Matchings, Pairwise))
    one_graph |= len(schedule.graph_links) > 0
    # A spring layout turns a dense graph into a ball, in which edges cannot avoid the nodes.
    if not one_graph or 2 * len(edges) > n * max(n / 4, 8):
        return "circle"
    return "spring"


def _detect_grid_positions(n: int, edges: IntArray) -> IntArray | None:
    """Return each node's (x, y) if the graph is a grid or a torus that is numbered row by row, and otherwise None.

    The edges decide and not the name, so that files, and grids that have lost a few links, are recognised too.
    """
    for columns in (side for side in range(n // 2, 1, -1) if n % side == 0):
        rows = n // columns
        grid_edges = 2 * n - rows - columns  # a torus has 2 * n
        if not MIN_GRID_EDGE_SHARE * grid_edges < len(edges) <= 2 * n:
            continue
        cells = np.column_stack((np.arange(n) % columns, -(np.arange(n) // columns)))
        apart = np.abs(cells[edges[:, 0]] - cells[edges[:, 1]])
        torus_distance = np.minimum(apart, np.array((columns, rows)) - apart).sum(axis=1)
        if (torus_distance == 1).all():
            return cells
    return None


def union_edges(schedule: Schedule) -> IntArray:
    """Return the sorted undirected edges of the user's graph and those that any round can use, shape (m, 2).

    The result is empty for random schedules without a fixed graph, such as random matchings.
    """
    n = schedule.nodes
    keys = [np.sort(schedule.graph_links) @ (n, 1)]
    for W in schedule.rule.connections() or ():
        u, v = W.target[W.weight != 0] % n, W.source[W.weight != 0] % n
        keys.append((np.minimum(u, v) * n + np.maximum(u, v))[u != v])
    return np.stack(np.divmod(np.unique(np.concatenate(keys)), n), axis=1)


def _points_on_circle(n: int, rotation: float = 0.0) -> FloatArray:
    angle = 2 * np.pi * (np.arange(n) + rotation) / n
    return np.stack((np.sin(angle), np.cos(angle)), axis=1)


def _suits_circular_layout(n: int, edges: IntArray) -> bool:
    """Return whether the graph is circulant, has edges only between consecutive nodes, or has no edges."""
    shift = edges[:, 1] - edges[:, 0]
    counts = np.bincount(np.minimum(shift, n - shift))
    present = np.flatnonzero(counts)
    circulant_counts = np.where(2 * present == n, n // 2, n)
    return bool((counts[present] == circulant_counts).all() or (shift == 1).all())


def _nodes_by_host(schedule: Schedule) -> tuple[IntArray, ...] | None:
    """Return the nodes of each host, or None if the schedule does not group its nodes into hosts."""
    n = schedule.nodes
    if schedule.placement is not None and len(schedule.placement) == n:
        nodes_of_host: dict[Any, list[int]] = {}
        for place in schedule.placement:
            nodes_of_host.setdefault(place.host, []).append(place.node)
        if None not in nodes_of_host and 1 < len(nodes_of_host) < n:
            return tuple(np.array(sorted(nodes)) for nodes in nodes_of_host.values())
    if schedule.origin.topology in ("two-level", "inner-outer-exponential"):
        parameters = schedule.origin.parameters
        sides = [parameters.get(side) for side in ("hosts", "gpus")] if parameters else []
        # A file's values may be invalid.
        if all(side is None or (isinstance(side, int) and side > 0) for side in sides):
            hosts, gpus = rectangle_sides(n, *sides)
            if hosts * gpus == n:
                return tuple(np.arange(n).reshape(hosts, gpus))
    return None


def positions_grouped_by_host(n: int, hosts: Sequence[IntArray]) -> FloatArray:
    """Place the hosts on a circle, and the nodes of each host on a small circle."""
    positions = np.zeros((n, 2))
    ratio = np.sin(np.pi / len(hosts))
    radius = ratio / (1.45 + ratio)  # leaves a gap between neighbouring circles
    for centre, nodes in zip(_points_on_circle(len(hosts)) * (1 - radius), hosts, strict=True):
        # Rotate the nodes slightly, so that an edge to the same position in another host misses this host's nodes.
        offsets = radius * _points_on_circle(len(nodes), 0.25) if len(nodes) > 1 else 0
        positions[nodes] = centre + offsets
    return positions


def _spring_layout(graph: nx.Graph[int]) -> dict[int, Any]:
    """Return positions whose distances resemble those in the graph.

    Classical multidimensional scaling gives them quickly, and Kamada and Kawai's springs refine them in small graphs.
    """
    n = len(graph)
    hops = shortest_path(nx.to_scipy_sparse_array(graph, range(n)), directed=False, unweighted=True)
    hops[np.isinf(hops)] = hops[np.isfinite(hops)].max() + 1  # components lie next to each other
    squares = hops**2 - (hops**2).mean(axis=0)
    values, vectors = eigh((squares.mean(axis=1, keepdims=True) - squares) / 2, subset_by_index=(n - 2, n - 1))
    noise = np.random.default_rng(0).normal(0, 0.05, (n, 2))  # the springs cannot separate nodes at one place
    places = dict(enumerate(vectors * np.sqrt(values.clip(0)) + noise))
    if n > MAX_KAMADA_KAWAI_NODES:
        return places
    distances: Any = {node: dict(enumerate(row)) for node, row in enumerate(hops.tolist())}
    return dict(nx.kamada_kawai_layout(graph, dist=distances, pos=places))


def _separate_close_nodes(positions: FloatArray, relative_distance: float) -> FloatArray:
    """Push apart the nodes that would overlap, such as the leaves of one hub."""
    min_distance = relative_distance / len(positions) ** 0.5
    positions = positions.copy()
    twins = KDTree(positions).query_pairs(1e-9, output_type="ndarray")[:, 1]  # they have no direction in which to part
    positions[twins] += min_distance / 10 * _points_on_circle(len(positions))[twins]
    for _ in range(MAX_SEPARATION_ITERATIONS):
        first, second = KDTree(positions).query_pairs(min_distance, output_type="ndarray").T
        if not len(first):
            break
        apart = positions[first] - positions[second]
        push = apart * (0.55 * min_distance / np.linalg.norm(apart, axis=1, keepdims=True) - 0.5)
        np.add.at(positions, first, push)
        np.add.at(positions, second, -push)
    return _normalise_positions(positions)


def _normalise_positions(places: Any) -> FloatArray:
    """Centre the positions, which are indexed by node, and scale both axes by the same factor to fit into [-1, 1]."""
    positions = np.array([places[node] for node in range(len(places))], dtype=np.float64)
    low, high = positions.min(axis=0), positions.max(axis=0)
    centre = (low + high) / 2
    half_side = max(float((high - low).max()) / 2, 1e-12)
    return np.asarray((positions - centre) / half_side, dtype=np.float64)
