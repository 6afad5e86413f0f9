"""Node positions that show the structure of a topology. They are the same in all rounds."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, NamedTuple

import networkx as nx
import numpy as np
from scipy.spatial.distance import pdist

from topokit.errors import InputError
from topokit.kinds import Matchings, Pairwise
from topokit.matrix import FloatArray, IntArray
from topokit.schedule import Schedule
from topokit.topologies.common import rectangle

LAYOUTS = ("auto", "circle", "spring", "spectral")
STRESS_LIMIT = 150  # up to this many nodes, the Kamada-Kawai layout takes less than a second
SPRING_LIMIT = 450  # above this many nodes, a spring layout takes many seconds
NEAR = 0.5  # minimum distance between nodes, in units of 1/sqrt(n); closer nodes would overlap


class GraphLayout(NamedTuple):
    """Positions of the nodes."""

    name: str
    at: FloatArray  # shape (n, 2), from -1 to 1
    hosts: tuple[IntArray, ...] = ()  # the nodes of each host, if the layout groups nodes by host


def lay_out(schedule: Schedule, layout: str = "auto") -> GraphLayout:
    """Choose node positions. ``auto`` detects hosts and stars, and otherwise uses a spring layout or a circle."""
    if layout not in LAYOUTS:
        raise InputError(f"there is no layout {layout!r}; expected one of {', '.join(LAYOUTS)}")
    n, edges = schedule.nodes, union_edges(schedule)
    if layout == "auto":
        if (hosts := _hosts(schedule)) is not None:
            return GraphLayout("hosts", grouped(n, hosts), hosts)
        layout = _suiting(schedule, edges)
    graph: nx.Graph[int] = nx.Graph()
    graph.add_edges_from(edges.tolist())  # orders neighbours next to each other, a good start for the spring layout
    graph.add_nodes_from(range(n))
    if layout == "star":
        hub = int(np.bincount(edges.ravel()).argmax())
        return GraphLayout(
            "star", _normalised(nx.shell_layout(graph, [[hub], [node for node in graph if node != hub]]))
        )
    if layout != "circle" and n > 2 and len(edges):
        at = _normalised(nx.spectral_layout(graph) if layout == "spectral" else _spring(graph))
        if layout == "spectral" or pdist(at).min() > NEAR / n**0.5:
            return GraphLayout(layout, at)
    return GraphLayout("circle", _circle(n))


def _suiting(schedule: Schedule, edges: IntArray) -> str:
    """Return the name of the layout that best shows a topology's structure."""
    n = schedule.nodes
    if _around_a_circle(n, edges):
        return "circle"
    if len(edges) == n - 1 == np.bincount(edges.ravel()).max():
        return "star"
    one_graph = schedule.period == 1 or isinstance(schedule.rule, (Matchings, Pairwise))
    # A spring layout turns a dense graph into a ball, in which edges cannot avoid the nodes.
    if not one_graph or 2 * len(edges) > n * max(n / 4, 8):
        return "circle"
    return "spectral" if n > SPRING_LIMIT else "spring"


def union_edges(schedule: Schedule) -> IntArray:
    """Return the sorted undirected edges that any round can use, shape (m, 2).

    The result is empty for random schedules without a fixed graph, such as random matchings.
    """
    n, keys = schedule.nodes, [np.zeros(0, dtype=np.int64)]
    for W in schedule.rule.connections() or ():
        u, v = W.target[W.weight != 0] % n, W.source[W.weight != 0] % n
        keys.append((np.minimum(u, v) * n + np.maximum(u, v))[u != v])
    return np.stack(np.divmod(np.unique(np.concatenate(keys)), n), axis=1)


def _circle(n: int, turn: float = 0.0) -> FloatArray:
    angle = 2 * np.pi * (np.arange(n) + turn) / n
    return np.stack((np.sin(angle), np.cos(angle)), axis=1)


def _around_a_circle(n: int, edges: IntArray) -> bool:
    """Return whether the graph is circulant, has edges only between consecutive nodes, or has no edges."""
    shift = edges[:, 1] - edges[:, 0]
    counts = np.bincount(np.minimum(shift, n - shift))
    present = np.flatnonzero(counts)
    whole = np.where(2 * present == n, n // 2, n)
    return bool((counts[present] == whole).all() or (shift == 1).all())


def _hosts(schedule: Schedule) -> tuple[IntArray, ...] | None:
    """Return the nodes of each host, or None if the schedule does not group its nodes into hosts."""
    n = schedule.nodes
    if schedule.placement is not None and len(schedule.placement) == n:
        of: dict[Any, list[int]] = {}
        for place in schedule.placement:
            of.setdefault(place.host, []).append(place.node)
        if None not in of and 1 < len(of) < n:
            return tuple(np.array(sorted(nodes)) for nodes in of.values())
    if schedule.provenance.get("topology") in ("two-level", "inner-outer-exponential"):
        given = schedule.provenance.get("parameters")
        sides = [given.get(side) for side in ("hosts", "gpus")] if isinstance(given, dict) else []
        # A file's values may be invalid.
        if all(side is None or (isinstance(side, int) and side > 0) for side in sides):
            hosts, gpus = rectangle(n, *sides)
            return tuple(np.arange(n).reshape(hosts, gpus)) if hosts * gpus == n else None
    return None


def grouped(n: int, hosts: Sequence[IntArray]) -> FloatArray:
    """Place the hosts on a circle, and the nodes of each host on a small circle."""
    at = np.zeros((n, 2))
    ratio = np.sin(np.pi / len(hosts))
    radius = ratio / (1.45 + ratio)  # leaves a gap between neighbouring circles
    for centre, nodes in zip(_circle(len(hosts)) * (1 - radius), hosts, strict=True):
        # Rotate the nodes slightly, so that an edge to the same position in another host misses this host's nodes.
        at[nodes] = centre + (radius * _circle(len(nodes), 0.25) if len(nodes) > 1 else 0)
    return at


def _spring(graph: nx.Graph[int]) -> dict[int, Any]:
    """Return a Kamada-Kawai layout, or a force-directed layout if the graph is large or disconnected."""
    if len(graph) <= STRESS_LIMIT and nx.is_connected(graph):
        return dict(nx.kamada_kawai_layout(graph))
    return dict(nx.spring_layout(graph, pos=nx.spectral_layout(graph), iterations=100, seed=0))


def _normalised(places: dict[int, Any]) -> FloatArray:
    """Centre the positions, and scale both axes by the same factor to fit into [-1, 1]."""
    at = np.array([places[node] for node in sorted(places)], dtype=np.float64)
    low, high = at.min(axis=0), at.max(axis=0)
    return np.asarray((at - (low + high) / 2) / max(float((high - low).max()) / 2, 1e-12), dtype=np.float64)
