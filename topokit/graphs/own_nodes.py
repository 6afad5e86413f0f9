"""Answer in the nodes of the user's networkx graph, which may be any objects."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from topokit.graphs.links import Links, ordered_node_labels
from topokit.graphs.provenance import node_names_of
from topokit.matrix import Graph
from topokit.node_names import NamePair


def pairs_of_own_nodes(pair_ids: Iterable[NamePair], graph: Graph, links: Links) -> list[tuple[Any, Any]]:
    """Replace ids by the nodes of `graph`, which was read as `links`; see `NodeNames.ids`.

    If `topokit.read_graph` has numbered the nodes, the user knows them by their labels, which stay.

    Examples
    --------
    >>> import networkx as nx
    >>> from topokit.inputs import Inputs
    >>> graph = nx.grid_2d_graph(1, 2)
    >>> pairs_of_own_nodes([("(0, 0)", "(0, 1)")], graph, Inputs().read(graph))
    [((0, 0), (0, 1))]
    """
    ids = node_names_of(links).ids
    nodes = list(ordered_node_labels(graph))
    is_from_file = isinstance(graph.graph.get("notes"), list) and nodes == list(range(len(graph)))
    if is_from_file:
        return list(pair_ids)
    node_of = dict(zip(ids, nodes, strict=True))
    return [(node_of[u], node_of[v]) for u, v in pair_ids]
