"""Answer in the nodes of the user's networkx graph, which may be any objects."""

from __future__ import annotations

from collections.abc import Collection, Iterable
from typing import Any

import networkx as nx
import numpy as np

from topokit.graphs.links import Links, ordered_node_labels
from topokit.graphs.provenance import node_names_of
from topokit.graphs.strays import node_labels_or_numbers
from topokit.matrix import Graph
from topokit.node_names import NamePair


def pairs_of_own_nodes(pair_ids: Iterable[NamePair], graph: Graph, links: Links) -> list[tuple[Any, Any]]:
    """Replace ids by the nodes of `graph`, which was read as `links`; see `NodeNames.ids`.

    If `topokit.read_graph` has numbered the nodes, the user knows them by their labels, which stay.

    Examples
    --------
    >>> from topokit.inputs import Inputs
    >>> graph = nx.grid_2d_graph(1, 2)
    >>> pairs_of_own_nodes([("(0, 0)", "(0, 1)")], graph, Inputs().read(graph))
    [((0, 0), (0, 1))]
    """
    ids = node_names_of(links).ids
    names: Iterable[Any] = ordered_node_labels(graph)
    if _is_from_file(graph):
        names = node_labels_or_numbers(links)
    # JSON cannot store NumPy's integers. Python's are equal to them, and so stand for the same nodes.
    names = [int(name) if isinstance(name, np.integer) else name for name in names]
    name_of = dict(zip(ids, names, strict=True))
    return [(name_of[u], name_of[v]) for u, v in pair_ids]


def pairs_of_ids(pairs: Any, graph: Graph, links: Links) -> Any:
    """Replace the nodes of `graph` by their ids, in a list of pairs or in another graph. Return other input as it is.

    Examples
    --------
    >>> from topokit.inputs import Inputs
    >>> graph = nx.path_graph(3)
    >>> nx.set_node_attributes(graph, {0: 1, 1: 2, 2: 3}, "label")
    >>> pairs_of_ids([(0, 2)], graph, Inputs().read(graph)), pairs_of_ids([(1, 3)], graph, Inputs().read(graph))
    ([(1, 3)], [(1, 3)])
    """
    listed = list(pairs.edges()) if isinstance(pairs, nx.Graph) else pairs
    if _is_from_file(graph) or not isinstance(listed, Collection) or isinstance(listed, str):
        return pairs
    if not all(_is_pair_of_nodes(pair, graph) for pair in listed):
        return pairs
    id_of = dict(zip(ordered_node_labels(graph), node_names_of(links).ids, strict=True))
    return [(id_of[u], id_of[v]) for u, v in listed]


def _is_pair_of_nodes(pair: Any, graph: Graph) -> bool:
    return isinstance(pair, tuple | list | np.ndarray) and len(pair) == 2 and all(node in graph for node in pair)


def _is_from_file(graph: Graph) -> bool:
    """Return whether `topokit.read_graph` has numbered the graph's nodes."""
    has_notes = isinstance(graph.graph.get("notes"), list)
    return has_notes and list(ordered_node_labels(graph)) == list(range(len(graph)))
