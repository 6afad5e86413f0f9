"""Stray nodes, which are outside the largest connected part of a user's links, and the removal of nodes."""

from __future__ import annotations

import shlex
from collections.abc import Collection
from dataclasses import replace

import networkx as nx

from topokit.errors import GraphError, count, listed
from topokit.graphs.links import Links

STRAYS = "strays"  # the word for all of them in --without
MAX_NAMED = 12


def names_of(links: Links) -> list[int | str]:
    """Return the name of each node, or else its number."""
    labels = nx.get_node_attributes(links.graph, "label") if isinstance(links.graph, nx.Graph) else {}
    return [labels.get(node, node) for node in range(links.nodes)]


def strays_of(links: Links) -> list[int]:
    """Return the nodes outside the largest part in which all reach each other, if there is a part of several.

    Examples
    --------
    >>> strays_of(Links(nx.Graph([(0, 1), (2, 3), (3, 4)])))
    [0, 1]
    """
    if not isinstance(graph := links.graph, nx.Graph):
        return []
    parts = nx.strongly_connected_components(graph) if isinstance(graph, nx.DiGraph) else nx.connected_components(graph)
    largest = max(parts, key=len, default=set())
    return sorted(set(graph) - largest) if len(largest) > 1 else []


def advice_on_strays(links: Links) -> list[str]:
    """Name the stray nodes, if there are any, and say how to remove them."""
    names = names_of(links)
    strays = [str(names[node]) for node in strays_of(links)]
    if not strays:
        return []
    words = [*map(str, links.provenance.get("removed", ())), *strays]
    if len(strays) > MAX_NAMED or any("," in name for name in strays):
        words[-len(strays) :] = [STRAYS]
    return [
        f"{links.nodes - len(strays)} nodes are connected, apart from {count(len(strays), 'stray node')} "
        f"({listed(strays, MAX_NAMED)}): pass --without {shlex.quote(','.join(words))} to analyze or plot, or to "
        "`export --to schedule`, which saves the rest for other commands"
    ]


def without_nodes(links: Links, gone: Collection[int]) -> Links:
    """Remove nodes and their links. The others keep their names, and all rounds keep their numbers.

    Examples
    --------
    >>> left = without_nodes(Links(nx.path_graph(3), [[(0, 1, None)], [(1, 2, None)]]), [0])
    >>> left.rounds, names_of(left)
    ([[], [(0, 1, None)]], [1, 2])
    """
    assert isinstance(links.graph, nx.Graph)
    names = names_of(links)
    number = {node: k for k, node in enumerate(sorted(set(links.graph).difference(gone)))}
    if len(number) < 2:
        raise GraphError(f"--without leaves {count(len(number), 'node')} of {links.name}; at least 2 must remain")
    graph = type(links.graph)()
    graph.add_nodes_from((k, {"label": names[node]}) for node, k in number.items())
    graph.add_edges_from((number[u], number[v], data) for u, v, data in links.graph.subgraph(number).edges(data=True))
    rounds = [[(number[u], number[v], w) for u, v, w in edges if u in number and v in number] for edges in links.rounds]
    removed = [names[node] for node in sorted(gone)]
    note = f"removed {count(len(removed), 'node')} before computing the weights: {listed(removed, MAX_NAMED)}"
    provenance = {**links.provenance, "removed": [*links.provenance.get("removed", ()), *removed]}
    notes = [*links.notes, note] if gone else links.notes
    return replace(links, graph=graph, rounds=rounds, form=links.form or "graph", notes=notes, provenance=provenance)
