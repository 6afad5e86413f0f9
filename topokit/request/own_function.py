"""The graph of a user's function before it gets weights, which a disconnected graph cannot get."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import Any

import networkx as nx

from topokit.building.find_topology import user_function_path
from topokit.building.inputs import Inputs
from topokit.building.named import Name, require_nodes
from topokit.graphs.attributes import OWN_ATTRIBUTES
from topokit.graphs.links import Links
from topokit.matrix import Graph
from topokit.registry import TOPOLOGIES
from topokit.request.links import as_links
from topokit.system.own_code import is_function


def links_of_own_function(
    topology: Any, nodes: int | None, seed: int | None = None, parameters: Sequence[str] = ()
) -> Links | None:
    """Call a user's function, or its ``module:function``. Return None for other input, and for mixing matrices.

    Examples
    --------
    >>> links_of_own_function(nx.empty_graph, 3).nodes, links_of_own_function("ring", 3)
    (3, None)
    """
    if not (is_function(topology) or (isinstance(topology, str) and user_function_path(topology))):
        return None
    name = Name.read(topology)
    entry = name.entry
    if entry in TOPOLOGIES.values():
        return None
    given = {**name.parameters, **entry.read_parameters(parameters)}
    seed = given.pop("seed", seed)
    arguments = entry.arguments(given, seed)
    built = entry.build(require_nodes(name, nodes), **arguments)
    if isinstance(built, nx.Graph):
        _hide_labels_unless_text(built)
        built = Links(built)
    if not isinstance(built, Links):
        return None
    return replace(as_links(built, None, Inputs()), name=entry.label(arguments))


def _hide_labels_unless_text(graph: Graph) -> None:
    """Leave numbers and tuples to a user's weighting. As in other designs of a function, they are only positions."""
    if all(isinstance(data.get("label"), str) for data in graph.nodes.values()):
        return
    for data in graph.nodes.values():
        if "label" in data:
            data[OWN_ATTRIBUTES] = {"label": data.pop("label")}
