"""Answer in the nodes of the user's networkx graph, which may be any objects."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from typing import Any

import networkx as nx
import numpy as np

from topokit.graphs.links import Links, ordered_node_labels
from topokit.graphs.provenance import node_names_of
from topokit.matrix import Graph
from topokit.node_names import Name, NamePair


def pairs_of_own_nodes(pair_ids: Iterable[NamePair], graph: Graph, links: Links) -> list[tuple[Any, Any]]:
    """Replace ids by the nodes of `graph`, which was read as `links`; see `NodeNames.ids`.

    If `topokit.read_graph` has numbered the nodes, the user knows them by their ids, which stay.

    Examples
    --------
    >>> from topokit.building.inputs import Inputs
    >>> graph = nx.grid_2d_graph(1, 2)
    >>> pairs_of_own_nodes([("(0, 0)", "(0, 1)")], graph, Inputs().read(graph))
    [((0, 0), (0, 1))]
    """
    ids = node_names_of(links).ids
    names: Iterable[Any] = ordered_node_labels(graph)
    if _is_from_file(graph):
        names = ids
    # JSON cannot store NumPy's integers. Python's are equal to them, and so stand for the same nodes.
    names = [int(name) if isinstance(name, np.integer) else name for name in names]
    name_of = dict(zip(ids, names, strict=True))
    return [(name_of[u], name_of[v]) for u, v in pair_ids]


def pairs_of_ids(pairs: Any, graph: Graph, links: Links) -> Any:
    """Replace the nodes of `graph` by their ids, in a list of pairs or in another graph. Return other input as it is.

    Examples
    --------
    >>> from topokit.building.inputs import Inputs
    >>> graph = nx.path_graph(3)
    >>> nx.set_node_attributes(graph, {0: 1, 1: 2, 2: 3}, "label")
    >>> pairs_of_ids([(0, 2)], graph, Inputs().read(graph)), pairs_of_ids([(1, 3)], graph, Inputs().read(graph))
    ([(1, 3)], [(1, 3)])
    """
    if _is_from_file(graph) or not isinstance(pairs, Collection) or isinstance(pairs, str):
        return pairs
    id_of = dict(zip(ordered_node_labels(graph), node_names_of(links).ids, strict=True))
    if isinstance(pairs, nx.Graph):
        return _named_by_ids(pairs, id_of) if _has_only_nodes_of(pairs, graph) else pairs
    if not all(is_pair_of_nodes(pair, graph) for pair in pairs):
        return pairs
    return [(id_of[u], id_of[v]) for u, v in pairs]


def _has_only_nodes_of(other: Graph, graph: Graph) -> bool:
    """Return whether `graph` has all nodes of `other`. A node with another label shows that the numbering differs."""
    labels: Iterable[tuple[Any, Any]] = other.nodes(data="label")
    return all(node in graph and label in (None, graph.nodes[node].get("label")) for node, label in labels)


def _named_by_ids(graph: Graph, id_of: Mapping[Any, Name]) -> Graph:
    """Return a copy whose nodes are their ids. It has no labels, which would replace the ids when it is read."""
    renamed = nx.relabel_nodes(graph, id_of)
    for attributes in renamed.nodes.values():
        attributes.clear()
    return renamed


def is_pair_of_nodes(pair: Any, graph: Graph) -> bool:
    """Return whether `pair` holds two nodes of a graph, and nothing else."""
    return isinstance(pair, tuple | list | np.ndarray) and len(pair) == 2 and all(node in graph for node in pair)


def _is_from_file(graph: Graph) -> bool:
    """Return whether `topokit.read_graph` has numbered the graph's nodes."""
    has_notes = isinstance(graph.graph.get("notes"), list)
    return has_notes and list(ordered_node_labels(graph)) == list(range(len(graph)))
