"""Stray nodes, which are outside the largest connected part of a user's links, and the removal of nodes."""

from __future__ import annotations

import re
import shlex
from collections.abc import Collection, Hashable, Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from numbers import Integral
from typing import TypeAlias

import networkx as nx

from topokit.errors import GraphError, InputError, count, listed, warn_of
from topokit.graphs.links import Links
from topokit.graphs.sketch import names_in
from topokit.node_names import Name, NodeNames, integer_of, spelled

STRAYS = "strays"  # the word for all of them in --without
MAX_LISTED_NODES = 12
SPACED_COMMA_PATTERN = re.compile(r"\s*,\s*")
TOP_LEVEL_COMMA_PATTERN = re.compile(r",(?![^()]*\))")  # outside of parentheses

Without: TypeAlias = Name | Iterable[Hashable]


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
    graph = links.graph
    if not isinstance(graph, nx.Graph):
        return []
    if isinstance(graph, nx.DiGraph):
        components = nx.strongly_connected_components(graph)
    else:
        components = nx.connected_components(graph)
    largest = max(components, key=len, default=set())
    if len(largest) <= 1:
        return []
    return sorted(set(graph) - largest)


def advice_on_strays(links: Links) -> list[str]:
    """Name the stray nodes, if there are any, and say how to remove them."""
    names = names_of(links)
    strays = [str(names[node]) for node in strays_of(links)]
    if not strays:
        return []
    words = [*map(str, names_in(links).removed), *strays]
    if len(strays) > MAX_LISTED_NODES or any("," in name for name in strays):
        words[-len(strays) :] = [STRAYS]
    return [
        f"{links.nodes - len(strays)} nodes are connected, apart from {count(len(strays), 'stray node')} "
        f"({listed(strays, MAX_LISTED_NODES)}): pass --without {shlex.quote(','.join(words))} (in Python, without=)"
    ]


def removals_of(without: Without | None) -> tuple[Hashable, ...]:
    """Return the values of ``without``. Text and tuples stay whole until `nodes_listed` sees the nodes' names."""
    if without is None:
        return ()
    if isinstance(without, str) or not isinstance(without, Iterable):
        return (without,)
    if isinstance(without, tuple) and without:
        return (without,)
    return tuple(without)


def nodes_listed(removals: Collection[Hashable], names: NodeNames, elsewhere: Iterable[object] = ()) -> list[str]:
    """Return one word for each node. A value that is a node's name, here or `elsewhere`, is not split into several.

    Examples
    --------
    >>> grid = NodeNames(3, ["(0, 1)", "(1, 1)", "(2, 1)"])
    >>> nodes_listed([(1, 1), "(0,1),(2, 1)"], grid), nodes_listed([(1, 2), "0, 3"], NodeNames(4))
    (['(1, 1)', '(0, 1)', '(2, 1)'], ['1', '2', '0', '3'])
    """
    words: list[str] = []
    all_names = map(spelled, (*(names.labels or ()), *names.aliases.values(), *names.removed, *elsewhere))
    with_commas = {name: name for name in all_names if "," in name}
    # Spaces around commas are optional, unless two names differ only in them.
    with_commas = {SPACED_COMMA_PATTERN.sub(",", name): name for name in with_commas} | with_commas
    for value in removals:
        words += _split_one_removal(value, with_commas)
    return words


def _split_one_removal(value: object, with_commas: Mapping[str, str]) -> Iterator[str]:
    """Yield the nodes in one value. `with_commas` maps the spellings of the names that have commas to those names."""
    if spelled(value) in with_commas:
        yield with_commas[spelled(value)]
    elif isinstance(value, str):
        yield from _split_node_names(value, with_commas)
    elif not isinstance(value, tuple):
        yield str(value)
    elif all(isinstance(item, Integral) for item in value) and any(name[0] == "(" for name in with_commas):
        yield str(tuple(map(int, value)))  # among nodes that are tuples, it is no list of ranks, even if it is unknown
    else:
        for item in value:
            yield from _split_one_removal(item, with_commas)


def _split_node_names(text: str, with_commas: Mapping[str, str]) -> list[str]:
    """Split text at the commas that are not within a name. Longer names come first."""
    text = SPACED_COMMA_PATTERN.sub(",", text.strip())
    if not with_commas:
        return text.split(",")
    parts = TOP_LEVEL_COMMA_PATTERN.split(text)
    most_parts = max((len(TOP_LEVEL_COMMA_PATTERN.split(name)) for name in with_commas), default=1)
    words = []
    while parts:
        lengths = range(most_parts, 0, -1)
        length = next((k for k in lengths if spelled(",".join(parts[:k])) in with_commas), 1)
        word = ",".join(parts[:length])
        words.append(with_commas.get(spelled(word), word))
        del parts[:length]
    return words


def are_removed(removals: Collection[Hashable], names: NodeNames) -> bool:
    """Return whether the nodes of ``--without`` were removed before a schedule was designed."""
    if not removals:  # spelling the names of millions of nodes would take gigabytes
        return True
    return _names_were_removed(nodes_listed(removals, names), names)


def _names_were_removed(words: Sequence[str], names: NodeNames) -> bool:
    aliases = (names.aliases.get(str(name), name) for name in names.removed)
    removed_names = {STRAYS, *map(spelled, (*names.removed, *aliases))}.difference(*names.spellings)
    return removed_names.issuperset(map(spelled, words))


def without_named(links: Links, removals: Collection[Hashable], elsewhere: Iterable[object] = ()) -> Links:
    """Remove nodes, which may also be listed only `elsewhere`. The word "strays" stands for all stray nodes.

    Examples
    --------
    >>> names_of(without_named(Links(nx.path_graph(5)), ["1", "strays"]))
    [2, 3, 4]
    """
    if not removals:
        return links
    if not isinstance(links.graph, nx.Graph):
        raise GraphError("nodes cannot be removed from a sparse matrix; pass a networkx graph")
    names = names_in(links)
    others = set(map(spelled, elsewhere))
    words = nodes_listed(removals, names, others)
    unlinked = others.difference(*names.spellings)
    # If no name is shared, the other table is matched by position, and lists no further nodes.
    only_elsewhere = [word for word in words if spelled(word) in unlinked and unlinked != others]
    nodes_to_remove = {
        node_called(names, word)
        for word in words
        if word not in only_elsewhere and not _names_were_removed([word], names)
    }
    provenance = {**links.provenance, "removed": [*names.removed, *only_elsewhere]}
    remaining = without_nodes(replace(links, provenance=provenance), nodes_to_remove)
    if STRAYS in words and STRAYS not in names.spellings[0]:  # a node may have that name
        return without_nodes(remaining, strays_of(remaining))
    return remaining


def _has_numbered_part(name: str) -> bool:
    parts = TOP_LEVEL_COMMA_PATTERN.split(name)
    return len(parts) > 1 and any(integer_of(part.strip()) is not None for part in parts)


def node_called(names: NodeNames, word: str) -> int:
    """Find a node of ``--without`` by its name, or else by its number, with a warning."""
    for spelling in names.spellings:
        if spelled(word) in spelling:
            return spelling.index(spelled(word))
    node_names = names.spellings[0]
    # Among names such as 0,1, a number is more likely a part of a misspelt name than a rank.
    with_commas = [name for name in node_names if _has_numbered_part(name)]
    if with_commas:
        raise InputError(
            f"--without expects whole names of nodes, such as {with_commas[0]!r}, but no node is called {word!r}"
        )
    number = integer_of(word)
    if number is None:
        known = f" or names ({listed(node_names, most=8)})" if names.has_names else ""
        raise InputError(f"--without expects comma-separated node numbers{known}, got {word!r}")
    if not 0 <= number < len(node_names):
        raise InputError(f"there is no node {number} to lose; nodes are numbered 0 to {len(node_names) - 1}")
    warn_of(f"no node has the name {word}, so --without {word} was read as the rank of {node_names[number]}")
    return number


def without_nodes(links: Links, nodes_to_remove: Collection[int]) -> Links:
    """Remove nodes and their links. The others keep their names, and all rounds keep their numbers.

    Examples
    --------
    >>> left = without_nodes(Links(nx.path_graph(3), [[(0, 1, None)], [(1, 2, None)]]), [0])
    >>> left.rounds, names_of(left)
    ([[], [(0, 1, None)]], [1, 2])
    """
    assert isinstance(links.graph, nx.Graph)
    names = names_of(links)
    number = {node: k for k, node in enumerate(sorted(set(links.graph).difference(nodes_to_remove)))}
    if len(number) < 2:
        raise GraphError(f"--without leaves {count(len(number), 'node')} of {links.name}; at least 2 must remain")
    graph = type(links.graph)()
    graph.add_nodes_from((k, links.graph.nodes[node] | {"label": names[node]}) for node, k in number.items())
    graph.add_edges_from((number[u], number[v], data) for u, v, data in links.graph.subgraph(number).edges(data=True))
    rounds = [
        [(number[u], number[v], weight) for u, v, weight in edges if u in number and v in number]
        for edges in links.rounds
    ]
    removed = [names[node] for node in sorted(nodes_to_remove)]
    note = f"removed {count(len(removed), 'node')} before computing the weights: {listed(removed, MAX_LISTED_NODES)}"
    provenance = {**links.provenance, "removed": [*names_in(links).removed, *removed]}
    notes = [*links.notes, note] if nodes_to_remove else links.notes
    return replace(links, graph=graph, rounds=rounds, form=links.form or "graph", notes=notes, provenance=provenance)
