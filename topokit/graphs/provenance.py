"""What a schedule's provenance keeps of the user's graph: the nodes' names and positions, and the links."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Any

import networkx as nx
import numpy as np

from topokit.graphs.adjacency import GraphLike, sparsity_pattern
from topokit.graphs.attributes import NODE_ID
from topokit.graphs.links import Links, relabel
from topokit.matrix import FloatArray, IntArray
from topokit.node_names import NodeNames, are_numbered_out_of_order, name_as_integer

MAX_NODES_WITH_POSITIONS = 2000  # larger graphs are not drawn, so their files stay small
MAX_STORED_LINKS = 20_000
ENDPOINT_KEYS = ("source", "target")
COORDINATE_NAME_PAIRS = (("x", "y"), ("longitude", "latitude"), ("lon", "lat"))


def graph_provenance(graph: GraphLike | str | int | None, *, with_links: bool = False) -> dict[str, Any]:
    """Return the provenance's ``labels``, ``aliases``, ``ids``, ``positions`` and ``graph_links``, if they are known.

    The links are kept if the nodes have positions, or `with_links`, for schedules whose rounds do not show the graph.

    Examples
    --------
    >>> graph_provenance(nx.path_graph("abc"), with_links=True)
    {'labels': ['a', 'b', 'c'], 'graph_links': {'source': [0, 1], 'target': [1, 2]}}
    """
    if isinstance(graph, str | int | None):  # the name of a topology
        return {}
    entries: dict[str, Any] = {}
    if isinstance(graph, nx.Graph):
        if set(graph) != set(range(len(graph))):
            graph = relabel(graph)
        entries = _name_provenance(graph) | position_provenance(graph)
    if with_links or "positions" in entries:
        entries |= _link_provenance(graph)
    return entries


def node_order_provenance(graph: object) -> dict[str, Any]:
    """Return the entry ``listing`` for a networkx graph that the user has passed, if its names suggest another order.

    Examples
    --------
    >>> node_order_provenance(nx.path_graph(["gpu0", "gpu2", "gpu1"])), node_order_provenance(nx.path_graph("acb"))
    ({'listing': ['gpu0', 'gpu2', 'gpu1']}, {})
    """
    if not isinstance(graph, nx.Graph):
        return {}
    names = list(graph)
    if set(names) == set(range(len(graph))):  # as `read_graph` returns it
        names = _label_provenance(graph).get("labels", [])
    # Integers are sorted, also if they are written as text.
    if all(isinstance(name, str) and name_as_integer(name) is None for name in names) and are_numbered_out_of_order(
        names
    ):
        return {"listing": names}
    return {}


def node_names_of(links: Links) -> NodeNames:
    """Return what the nodes of a user's links are called."""
    graph = links.graph
    entries = _name_provenance(graph) if isinstance(graph, nx.Graph) else {}
    return replace(NodeNames.of({**links.provenance, **entries}, links.nodes), is_given=True)


def read_stored_positions(provenance: Mapping[str, Any], nodes: int) -> FloatArray | None:
    """Return the stored positions, shape (n, 2), or None if there are no valid ones."""
    with suppress(LookupError, TypeError, ValueError, OverflowError):  # a file's provenance may hold anything
        points = np.array([provenance["positions"][axis] for axis in "xy"], dtype=np.float64).T
        if points.shape == (nodes, 2) and np.isfinite(points).all():
            return points
    return None


def added_link_provenance(added: IntArray) -> dict[str, Any]:
    """Return the entry ``added_links`` for the links that a search has added to the user's graph, shape (k, 2)."""
    return {"added_links": dict(zip(ENDPOINT_KEYS, added.T.tolist(), strict=True))}


def read_stored_links(provenance: Mapping[str, Any], nodes: int, key: str = "graph_links") -> IntArray:
    """Return the links that are stored under a key, shape (m, 2). There are none if they are not valid."""
    with suppress(LookupError, TypeError, ValueError, OverflowError):
        links = np.array([provenance[key][end] for end in ENDPOINT_KEYS], dtype=np.int64).T
        if links.ndim == 2 and np.isin(links, range(nodes)).all():
            return np.asarray(links[links[:, 0] != links[:, 1]])
    return np.zeros((0, 2), dtype=np.int64)


def read_stored_loss(provenance: Mapping[str, Any], key: str, count: int) -> FloatArray | None:
    """Return the loss rates of the `count` links under a key, or None if they are missing or not valid."""
    with suppress(LookupError, TypeError, ValueError):
        return np.array(provenance[key]["loss"], dtype=np.float64).reshape(count)
    return None


def read_certified_links(provenance: Mapping[str, Any]) -> IntArray:
    """Return the links that the certificate of optimal weights lists, shape (m, 2). There may be none."""
    with suppress(LookupError, TypeError, ValueError, OverflowError):
        return np.array(provenance["optimality"]["certificate"]["edges"], dtype=np.int64).reshape(-1, 2)
    return np.zeros((0, 2), dtype=np.int64)


def provenance_for_node_subset(provenance: Mapping[str, Any], nodes: int, kept: Sequence[int]) -> dict[str, Any]:
    """Return the provenance of a schedule whose node k was the node ``kept[k]`` of `nodes`."""
    result = dict(provenance)
    labels = result.get("labels")
    if isinstance(labels, list) and len(labels) == nodes:
        result["labels"] = [labels[node] for node in kept]
        ids = NodeNames.of(provenance, nodes).ids
        if ids != labels:
            result["ids"] = [ids[node] for node in kept]
    points = read_stored_positions(result, nodes)
    if points is not None:
        result["positions"] = dict(zip("xy", points[list(kept)].T.tolist(), strict=True))
    for key in ("graph_links", "added_links", "unused_links"):
        links = read_stored_links(result, nodes, key)
        if not len(links):
            continue
        new_number = np.full(nodes, -1)
        new_number[list(kept)] = range(len(kept))
        links = new_number[links]
        has_both_ends = (links >= 0).all(axis=1)
        result[key] = dict(zip(ENDPOINT_KEYS, links[has_both_ends].T.tolist(), strict=True))
    return result


def _name_provenance(graph: Any) -> dict[str, Any]:
    entries = _label_provenance(graph) | _alias_provenance(graph)
    ids = nx.get_node_attributes(graph, NODE_ID)
    if ids:
        entries["ids"] = [ids[node] for node in sorted(ids)]
    return entries


def _label_provenance(graph: Any) -> dict[str, Any]:
    labels = dict(graph.nodes(data="label"))
    if all(label is None for label in labels.values()):
        return {}
    given = [node if label is None else label for node, label in sorted(labels.items())]
    return {"labels": [label if isinstance(label, int) else str(label) for label in given]}


def _alias_provenance(graph: Any) -> dict[str, Any]:
    """Map names to second names, which stays true if the nodes get other numbers."""
    nodes = graph.nodes(data=True)
    aliases = {str(data.get("label", node)): str(data["alias"]) for node, data in nodes if "alias" in data}
    return {"aliases": aliases} if aliases else {}


def position_provenance(graph: Any) -> dict[str, Any]:
    """Return the entry ``positions`` for a networkx graph with numbered nodes, if all of them have one."""
    if not 0 < len(graph) <= MAX_NODES_WITH_POSITIONS:
        return {}
    points = np.array([_read_node_position(graph.nodes[node]) for node in range(len(graph))])
    # Programs that need coordinates write the same ones for all nodes.
    if not np.isfinite(points).all() or (points == points[0]).all():
        return {}
    return {"positions": {"x": points[:, 0].tolist(), "y": points[:, 1].tolist()}}


def _read_node_position(attributes: Mapping[Any, Any]) -> FloatArray:
    """Read a node's ``pos``, or its two coordinates, which GML has in ``graphics``. NaN stands for no position."""
    named = {str(name).lower(): value for name, value in attributes.items()}
    if isinstance(named.get("graphics"), Mapping):
        named = {**named["graphics"], **named}
    pos = named.get("pos", ())
    if isinstance(pos, str):  # as in "1,2!" of Graphviz, and "(1, 2)"
        pos = pos.strip("()[]! ").replace(",", " ").split()
    coordinates = [[named.get(axis, "") for axis in axes] for axes in COORDINATE_NAME_PAIRS]
    for candidate in (pos, *coordinates):
        with suppress(TypeError, ValueError, OverflowError):
            x, y, *_ = map(float, candidate)
            return np.array([x, y])
    return np.full(2, np.nan)


def _link_provenance(graph: GraphLike) -> dict[str, Any]:
    pairs = graph.edges() if isinstance(graph, nx.Graph) else zip(*sparsity_pattern(graph).nonzero(), strict=True)
    links: set[tuple[int, int]] = set()
    for u, v in pairs:
        if u != v:
            links.add((int(min(u, v)), int(max(u, v))))
        if len(links) > MAX_STORED_LINKS:
            return {}
    ordered = sorted(links)
    return {"graph_links": {"source": [u for u, _ in ordered], "target": [v for _, v in ordered]}}
