"""Stray nodes, which are outside the largest connected part of a user's links, and the removal of nodes."""

from __future__ import annotations

import shlex
from collections.abc import Callable, Collection, Iterable
from dataclasses import replace

import networkx as nx

from topokit.errors import GraphError, InputError, count, listed, warn_of
from topokit.graphs.links import Links
from topokit.graphs.sketch import names_in
from topokit.node_names import Name, NodeNames, integer_of, spelled

STRAYS = "strays"  # the word for all of them in --without
MAX_NAMED = 12


def names_of(links: Links) -> list[int | str]:
    """Return the name of each node, or else its number."""
    return list(names_in(links).labels or range(links.nodes))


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
        f"({listed(strays, MAX_NAMED)}): pass --without {shlex.quote(','.join(words))} to design, analyze or plot (in "
        "Python, without= of recommend), or to `export --to schedule`, which saves the rest for other commands"
    ]


def without_named(links: Links, without: str | Iterable[Name], note: Callable[[str], None] = warn_of) -> Links:
    """Remove the nodes in a list or in comma-separated text. The word "strays" stands for all stray nodes.

    Examples
    --------
    >>> names_of(without_named(Links(nx.path_graph(5)), "1,strays"))
    [2, 3, 4]
    """
    if not isinstance(links.graph, nx.Graph):
        raise GraphError("nodes cannot be removed from a sparse matrix; pass a networkx graph")
    names = names_in(links)
    words = [word.strip() for word in without.split(",")] if isinstance(without, str) else list(map(str, without))
    named = [word for word in words if word != STRAYS or word in names.spellings[0]]
    left = without_nodes(links, {node_called(names, word, note) for word in named})
    return left if named == words else without_nodes(left, strays_of(left))


def node_called(names: NodeNames, word: str, note: Callable[[str], None]) -> int:
    """Find a node of ``--without`` by its name, or else by its number, with a `note`."""
    for spelling in names.spellings:
        if spelled(word) in spelling:
            return spelling.index(spelled(word))
    own = names.spellings[0]
    if (number := integer_of(word)) is None:
        known = f" or names ({listed(own, most=8)})" if names.has_names else ""
        raise InputError(f"--without expects comma-separated node numbers{known}, got {word!r}")
    if not 0 <= number < len(own):
        raise InputError(f"there is no node {number} to lose; nodes are numbered 0 to {len(own) - 1}")
    note(f"no node has the name {word}, so --without {word} was read as the rank of {own[number]}")
    return number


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
    graph.add_nodes_from((k, links.graph.nodes[node] | {"label": names[node]}) for node, k in number.items())
    graph.add_edges_from((number[u], number[v], data) for u, v, data in links.graph.subgraph(number).edges(data=True))
    rounds = [[(number[u], number[v], w) for u, v, w in edges if u in number and v in number] for edges in links.rounds]
    removed = [names[node] for node in sorted(gone)]
    note = f"removed {count(len(removed), 'node')} before computing the weights: {listed(removed, MAX_NAMED)}"
    provenance = {**links.provenance, "removed": [*links.provenance.get("removed", ()), *removed]}
    notes = [*links.notes, note] if gone else links.notes
    return replace(links, graph=graph, rounds=rounds, form=links.form or "graph", notes=notes, provenance=provenance)
