"""Read the pairs of nodes that `topokit.add_edges` may link."""

from __future__ import annotations

import os
from collections.abc import Collection, Iterator, Mapping, Sequence, Sized
from contextlib import contextmanager, nullcontext
from dataclasses import replace
from typing import Any

import networkx as nx
import numpy as np

from topokit.building.inputs import Inputs
from topokit.errors import InputError, prefixing_errors
from topokit.graphs.links import Links
from topokit.graphs.own_nodes import is_pair_of_nodes
from topokit.graphs.provenance import node_names_of
from topokit.matrix import Graph, IntArray
from topokit.network import Network
from topokit.network.columns import NO_MEASUREMENT_MESSAGE
from topokit.network.files import parse_network
from topokit.network.names import (
    has_user_host_names,
    node_names,
    reorder_network_by_names,
    without_removed_hosts,
)
from topokit.network.tables import NO_MATRIX_UNIT_MESSAGE
from topokit.node_names import Name, NodeNames, canonical_name
from topokit.readers.files import READERS
from topokit.readers.matrix_files import TEXT_SUFFIXES, format_suffix
from topokit.request.given_links import as_links
from topokit.schedule.given import is_graph_file
from topokit.text.files import read_bytes

ALLOWED_PAIRS = "the allowed pairs"
GRAPH_ONLY_SUFFIXES = READERS.keys() - {*TEXT_SUFFIXES, ".edgelist", ".edges", ".json"}


def read_allowed_pairs(allowed: Any, names: NodeNames, header: str | None = None) -> IntArray:
    """Return the pairs of a network, a links file or a graph by the nodes' numbers, sorted, shape (m, 2).

    Examples
    --------
    >>> read_allowed_pairs([("c", "a")], NodeNames(3, "abc")).tolist()
    [[0, 2]]
    """
    allowed = _open(allowed, header)
    if isinstance(allowed, Network):
        pairs = _pairs_of_network(allowed, names)
    elif isinstance(allowed, Sized) and len(allowed) == 0:
        pairs = np.zeros((0, 2), dtype=np.int64)
    else:
        links = _with_first_pair(_read_links(allowed), names.name_lists[0])
        edges = np.array(list(links.as_one_graph().edges()), dtype=np.int64).reshape(-1, 2)
        pairs = _renumber(edges, node_names_of(links).ids, names)
    return np.unique(np.sort(pairs[pairs[:, 0] != pairs[:, 1]], axis=1), axis=0)


def as_graph_or_pairs(allowed: Any, graph: Graph) -> Any:
    """Read a table, a dictionary or an iterator as a list of pairs, which are nodes of `graph` if it has them all.

    Graphs and networks, also in files, have their own names for their nodes, and so are not converted.

    Examples
    --------
    >>> as_graph_or_pairs({0: [2]}, nx.path_graph(3))
    [(0, 2)]
    """
    allowed = _open(allowed, None)
    if isinstance(allowed, nx.Graph | Network):
        return allowed
    if isinstance(allowed, Collection) and all(is_pair_of_nodes(pair, graph) for pair in allowed):
        return allowed
    node_of = {canonical_name(node): node for node in graph}
    links = _with_first_pair(_read_links(allowed), node_of)
    names = list(map(canonical_name, node_names_of(links).ids))
    pairs = [(names[u], names[v]) for u, v in links.as_one_graph().edges()]
    is_table = links.form in ("edge list", "adjacency list") or not isinstance(allowed, str | os.PathLike)
    if is_table and all(u in node_of and v in node_of for u, v in pairs):
        return [(node_of[u], node_of[v]) for u, v in pairs]
    return links


def _with_first_pair(links: Links, nodes: Collection[str]) -> Links:
    """Add the header of a table as a pair if it names two of the `nodes`. No other pair needs to mention them."""
    pair = links.node_headings
    if not pair or not all(name in nodes for name in pair):
        return links
    graph = links.as_one_graph().copy()
    graph.add_nodes_from((node, {"label": name}) for node, name in enumerate(pair, links.nodes))
    graph.add_edge(links.nodes, links.nodes + 1)
    return replace(links, graph=graph)


def _open(allowed: Any, header: str | None) -> Any:
    """Return the network of a links file, or the pairs of an iterator or ``{node: [candidates]}``, or the input."""
    if isinstance(allowed, str | os.PathLike):
        with nullcontext() if header else _asking_for_headings():
            return _try_links_file(os.fspath(allowed), header) or allowed
    if isinstance(allowed, Iterator):
        return list(allowed)
    if isinstance(allowed, dict) and all(isinstance(each, list | tuple | set) for each in allowed.values()):
        return [(node, candidate) for node, candidates in allowed.items() for candidate in candidates]
    return allowed


def _read_links(allowed: Any) -> Links:
    # A mapping of two-way links must list both directions, but one is enough to allow a pair.
    directed = True if isinstance(allowed, Mapping) else None
    with _asking_for_headings():
        return as_links(allowed, None, Inputs(directed=directed))


@contextmanager
def _asking_for_headings() -> Iterator[None]:
    """Say how to follow a reader's advice to pass ``--header``, which does not reach the allowed pairs."""
    try:
        yield
    except InputError as error:
        if "--header" not in str(error):
            raise
        raise InputError(
            f"{error}. For {ALLOWED_PAIRS}, write the roles as headings in the first line instead, because the roles "
            "of an edge list in --header describe the graph"
        ) from None


def _try_links_file(path: str, header: str | None) -> Network | None:
    """Read a file of measurements, in which failed ones mean that there is no link. Return None for a plain graph."""
    data = read_bytes(path)
    suffix = format_suffix(path)
    if suffix in GRAPH_ONLY_SUFFIXES or (suffix == ".json" and is_graph_file(path, data)):
        return None
    try:
        with prefixing_errors(path):
            return Network(**parse_network(data, None, header=header, only_pairs=True))
    except InputError as error:
        if NO_MEASUREMENT_MESSAGE in str(error) or NO_MATRIX_UNIT_MESSAGE in str(error):
            return None
        raise


def _pairs_of_network(network: Network, names: NodeNames) -> IntArray:
    network = without_removed_hosts(network, names.removed)
    if network.nodes == names.nodes:
        return np.argwhere(reorder_network_by_names(network, names).linked)
    lists_its_nodes = all(None not in (link.source, link.target) for link in network.links)
    if not (has_user_host_names(network) or lists_its_nodes):
        raise InputError(
            f"{ALLOWED_PAIRS}: the network has {network.nodes} nodes, but the graph has {names.nodes}; to name only "
            "some nodes, pass an edge list without measurements"
        )
    hosts = node_names(network) if has_user_host_names(network) else range(network.nodes)
    return _renumber(np.argwhere(network.linked), hosts, names)


def _renumber(pairs: IntArray, own_names: Sequence[Name], names: NodeNames) -> IntArray:
    """Give pairs the numbers that their nodes have among `names`, and drop those of removed nodes."""
    used = np.unique(pairs)
    number = np.full(len(own_names), -1)
    number[used] = _find_nodes([own_names[node] for node in used], names)
    renumbered = number[pairs]
    return renumbered[(renumbered >= 0).all(axis=1)]


def _find_nodes(given: Sequence[Name], names: NodeNames) -> list[int]:
    """Like `NodeNames.find`, but if the graph's labels repeat, use its ids, and refuse a label of several nodes."""
    if not names.labels or names.ids == names.labels:
        return names.find(given, ALLOWED_PAIRS)
    node_of = {canonical_name(node_id): node for node, node_id in enumerate(names.ids)}
    node_of = dict.fromkeys(map(str, range(names.nodes + len(names.removed))), -1) | node_of
    if all(canonical_name(name) in node_of for name in given):
        return [node_of[canonical_name(name)] for name in given]
    labels = list(map(canonical_name, names.labels))
    for name in map(canonical_name, given):
        if labels.count(name) > 1:
            raise InputError(
                f"{ALLOWED_PAIRS}: {labels.count(name)} nodes are called {name}; name all nodes by their ids"
            )
    return names.find(given, ALLOWED_PAIRS)
