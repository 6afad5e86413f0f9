"""Stray nodes, which are outside the largest connected part of a user's links, and the removal of nodes."""

from __future__ import annotations

import re
from collections.abc import Collection, Hashable, Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from numbers import Integral
from typing import TypeAlias

import networkx as nx

from topokit.errors import GraphError, InputError, count, join_with_and
from topokit.graphs.attributes import (
    OWN_ATTRIBUTES,
    graph_attributes,
)
from topokit.graphs.links import Links, as_networkx
from topokit.graphs.provenance import node_names_of
from topokit.node_names import Name, NodeNames, canonical_name
from topokit.system import shell

STRAYS_KEYWORD = "strays"  # the word for all of them in --without
MAX_LISTED_NODES = 12
SPACED_COMMA_PATTERN = re.compile(r"\s*,\s*")
TOP_LEVEL_COMMA_PATTERN = re.compile(r",(?![^()]*\))")  # outside of parentheses

NodesToRemove: TypeAlias = Name | Iterable[Hashable]


def node_labels_or_numbers(links: Links) -> list[int | str]:
    """Return the name of each node, or else its number."""
    return list(node_names_of(links).labels or range(links.nodes))


def find_stray_nodes(links: Links) -> list[int]:
    """Return the nodes outside the largest part in which all reach each other, if there is a part of several.

    Examples
    --------
    >>> find_stray_nodes(Links(nx.Graph([(0, 1), (2, 3), (3, 4)])))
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
    names = node_names_of(links)
    display_names = names.display_names()
    strays = [display_names[node] for node in find_stray_nodes(links)]
    if not strays:
        return []
    words = [*map(str, names.removed), *strays]
    has_repeated_labels = bool(names.stored_ids)
    if len(strays) > MAX_LISTED_NODES or has_repeated_labels or any("," in name for name in strays):
        words[-len(strays) :] = [STRAYS_KEYWORD]
    return [
        f"{links.nodes - len(strays)} nodes are connected, apart from {count(len(strays), 'stray node')} "
        f"({join_with_and(strays, MAX_LISTED_NODES)}): pass --without {shell.quote(','.join(words))} (in Python, "
        "without=)"
    ]


def normalize_removals(without: NodesToRemove | None) -> tuple[Hashable, ...]:
    """Return the values of ``without``. Text and tuples stay whole until `split_removals_into_names`."""
    if without is None:
        return ()
    if isinstance(without, str) or not isinstance(without, Iterable):
        return (without,)
    if isinstance(without, tuple) and without:
        return (without,)
    return tuple(without)


def split_removals_into_names(
    removals: Collection[Hashable], names: NodeNames, elsewhere: Iterable[object] = ()
) -> list[str]:
    """Return one word for each node. A value that is a node's name, here or `elsewhere`, is not split into several.

    Examples
    --------
    >>> grid = NodeNames(3, ["(0, 1)", "(1, 1)", "(2, 1)"])
    >>> split_removals_into_names([(1, 1), "(0,1),(2, 1)"], grid)
    ['(1, 1)', '(0, 1)', '(2, 1)']
    >>> split_removals_into_names([(1, 2), "0, 3"], NodeNames(4))
    ['1', '2', '0', '3']
    """
    words: list[str] = []
    all_names = map(canonical_name, (*(names.labels or ()), *names.aliases.values(), *names.removed, *elsewhere))
    with_commas = {name: name for name in all_names if "," in name}
    # Spaces around commas are optional, unless two names differ only in them.
    with_commas = {SPACED_COMMA_PATTERN.sub(",", name): name for name in with_commas} | with_commas
    for value in removals:
        words += _split_one_removal(value, with_commas)
    return words


def _split_one_removal(value: object, with_commas: Mapping[str, str]) -> Iterator[str]:
    """Yield the nodes in one value. `with_commas` maps the spellings of the names that have commas to those names."""
    if canonical_name(value) in with_commas:
        yield with_commas[canonical_name(value)]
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
        length = next((k for k in lengths if canonical_name(",".join(parts[:k])) in with_commas), 1)
        word = ",".join(parts[:length])
        words.append(with_commas.get(canonical_name(word), word))
        del parts[:length]
    return words


def are_already_removed(removals: Collection[Hashable], names: NodeNames) -> bool:
    """Return whether the nodes of ``--without`` were removed before a schedule was designed."""
    if not removals:  # spelling the names of millions of nodes would take gigabytes
        return True
    return _names_were_removed(split_removals_into_names(removals, names), names)


def _names_were_removed(words: Sequence[str], names: NodeNames) -> bool:
    aliases = (names.aliases.get(str(name), name) for name in names.removed)
    removed_names = {STRAYS_KEYWORD, *map(canonical_name, (*names.removed, *aliases))}.difference(*names.name_lists)
    return removed_names.issuperset(map(canonical_name, words))


def remove_named_nodes(links: Links, removals: Collection[Hashable], elsewhere: Iterable[object] = ()) -> Links:
    """Remove nodes, which may also be listed only `elsewhere`. The word "strays" stands for all stray nodes.

    Examples
    --------
    >>> node_labels_or_numbers(remove_named_nodes(Links(nx.path_graph(5)), ["1", "strays"]))
    [2, 3, 4]
    """
    if not removals:
        return links
    links = replace(links, graph=as_networkx(links.graph))
    names = node_names_of(links)
    others = set(map(canonical_name, elsewhere))
    words = split_removals_into_names(removals, names, others)
    unlinked = others.difference(*names.name_lists)
    # If no name is shared, the other table is matched by position, and lists no further nodes.
    only_elsewhere = [word for word in words if canonical_name(word) in unlinked and unlinked != others]
    nodes_to_remove = {
        find_node_to_remove(names, word)
        for word in words
        if word not in only_elsewhere and not _names_were_removed([word], names)
    }
    provenance = {**links.provenance, "removed": [*names.removed, *only_elsewhere]}
    remaining = remove_nodes(replace(links, provenance=provenance), nodes_to_remove)
    if STRAYS_KEYWORD in words and STRAYS_KEYWORD not in names.name_lists[0]:  # a node may have that name
        return remove_nodes(remaining, find_stray_nodes(remaining))
    return remaining


def find_node_to_remove(names: NodeNames, word: str) -> int:
    """Find a node of ``--without`` by its name or its id. Raise `InputError` unless that is exactly one node."""
    name = canonical_name(word)
    ids = list(map(canonical_name, names.ids))
    for spelling in (*names.name_lists, ids):
        if spelling.count(name) == 1:
            return spelling.index(name)
    node_names = names.name_lists[0]
    namesakes = [node_id for node_id, node_name in zip(ids, node_names, strict=True) if node_name == name]
    if namesakes:
        raise InputError(
            f"--without: {len(namesakes)} nodes are called {word}; pass one or several of their ids, which are "
            f"{join_with_and(namesakes, MAX_LISTED_NODES)}"
        )
    known = f"the nodes are {join_with_and(node_names, most=8)}"
    if not names.labels:
        known = f"the nodes are numbered 0 to {names.nodes - 1}"
    raise InputError(f"--without: no node is called {word!r}; {known}")


def remove_nodes(links: Links, nodes_to_remove: Collection[int]) -> Links:
    """Remove nodes and their links. The others keep their names, and all rounds keep their numbers.

    Examples
    --------
    >>> left = remove_nodes(Links(nx.path_graph(3), [[(0, 1, None)], [(1, 2, None)]]), [0])
    >>> left.rounds, node_labels_or_numbers(left)
    ([[], [(0, 1, None)]], [1, 2])
    """
    assert isinstance(links.graph, nx.Graph)
    names = node_labels_or_numbers(links)
    number = {node: k for k, node in enumerate(sorted(set(links.graph).difference(nodes_to_remove)))}
    if len(number) < 2:
        raise GraphError(f"--without leaves {count(len(number), 'node')} of {links.name}; at least 2 must remain")
    graph = type(links.graph)()
    graph.graph[OWN_ATTRIBUTES] = graph_attributes(links.graph)
    graph.add_nodes_from((k, links.graph.nodes[node] | {"label": names[node]}) for node, k in number.items())
    graph.add_edges_from((number[u], number[v], data) for u, v, data in links.graph.subgraph(number).edges(data=True))
    rounds = [
        [(number[u], number[v], weight) for u, v, weight in edges if u in number and v in number]
        for edges in links.rounds
    ]
    removed = [names[node] for node in sorted(nodes_to_remove)]
    display_names = node_names_of(links).display_names()
    listed = join_with_and([display_names[node] for node in sorted(nodes_to_remove)], MAX_LISTED_NODES)
    note = f"removed {count(len(removed), 'node')} before computing the weights: {listed}"
    provenance = {**links.provenance, "removed": [*node_names_of(links).removed, *removed]}
    notes = [*links.notes, note] if nodes_to_remove else links.notes
    if links.round_attributes:
        links = replace(links, round_attributes=links.round_attributes.renumbered(number))
    return replace(links, graph=graph, rounds=rounds, form=links.form or "graph", notes=notes, provenance=provenance)
