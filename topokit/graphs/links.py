"""A user's links before they get mixing weights: one graph, or one graph for each round."""

from __future__ import annotations

from collections.abc import Hashable, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import chain
from typing import Any, TypeAlias

import networkx as nx
import numpy as np

from topokit.errors import count
from topokit.graphs.adjacency import GraphLike, asymmetric_pair, pattern_of
from topokit.matrix import Graph

Edges: TypeAlias = list[tuple[Any, Any, Any]]  # source, target, and the user's weight or None

ROWS_SEND = "in an adjacency matrix, A[u, v] is the edge from u to v"
ONE_WAY_HEADER = "the header makes the links one-way; for two-way links, pass --undirected"


@dataclass(frozen=True)
class Links:
    """Links between the nodes 0 to n - 1, and how they were read.

    Attributes
    ----------
    graph
        All links of all rounds. It holds the nodes' names, and says whether the links are directed.
    rounds
        The edges of each round, or nothing if the graph does not change.
    form
        What the input was read as, such as "edge list". It is empty if there was nothing to decide.
    provenance
        Entries for the schedule's provenance. ``columns`` has the ``used`` and ``ignored`` columns of a table. If the
        rounds have a length, ``trace`` has their ``round_seconds``, and the ``start`` of the first one in seconds,
        which count from 1970 if the file is ``dated``.
    """

    graph: GraphLike
    rounds: Sequence[Edges] = ()
    form: str = ""
    notes: Sequence[str] = ()
    name: str = "graph"
    provenance: Mapping[str, Any] = field(default_factory=dict)

    @property
    def nodes(self) -> int:
        """Number of nodes."""
        return len(self.graph) if isinstance(self.graph, nx.Graph) else int(pattern_of(self.graph).shape[0])

    @property
    def directed(self) -> bool:
        """Whether the links are one-way."""
        if isinstance(self.graph, nx.Graph):
            return self.graph.is_directed()
        return asymmetric_pair(pattern_of(self.graph)) is not None

    def merged(self) -> Graph:
        """Return the links of a file as one graph, with the notes in ``graph["notes"]``."""
        assert isinstance(self.graph, nx.Graph)
        merging = [f"the links of {count(len(self.rounds), 'round')} were merged into one graph"] if self.rounds else []
        self.graph.graph["notes"] = [*self.notes, *merging]
        graph = self.graph.copy() if self.rounds else self.graph
        weights: dict[tuple[int, int], set[Any]] = {}
        for u, v, weight in chain.from_iterable(self.rounds):
            weights.setdefault((u, v) if graph.is_directed() or u < v else (v, u), set()).add(weight)
        if all(len(values) == 1 for values in weights.values()):  # weights that change by round cannot be merged
            graph.add_weighted_edges_from((u, v, weight) for (u, v), (weight,) in weights.items() if weight is not None)
        return graph


def node_order(graph: Graph) -> list[Any]:
    """Return the nodes in the order in which `relabel` numbers them."""
    are_integers = all(isinstance(name, int | np.integer) for name in graph)
    return sorted(graph) if are_integers else list(graph)


def relabel(graph: Graph) -> Graph:
    """Renumber the nodes 0 to n - 1, keeping the old names as node attribute ``label`` if they change.

    Integers keep their order, and other names keep the order in which the graph lists them.
    """
    names = node_order(graph)
    same = names == list(range(len(names)))
    result: Graph = graph.__class__()
    result.add_nodes_from((i, graph.nodes[name] | ({} if same else {"label": name})) for i, name in enumerate(names))
    number = {name: i for i, name in enumerate(names)}
    result.add_edges_from((number[u], number[v], data) for u, v, data in graph.edges(data=True))
    return result


def renumbered(rounds: Sequence[Edges], number: Mapping[Hashable, int]) -> list[Edges]:
    """Replace the names of the nodes by their numbers."""
    return [[(number[u], number[v], weight) for u, v, weight in edges] for edges in rounds]
