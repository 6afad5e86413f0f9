"""The attributes of a user's graph: mixing weights on its edges, and those that only the user's own weighting reads.

Readers keep the latter under `OWN_ATTRIBUTES`, so that topokit never takes them for weights, rates or names.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable, Iterable, Mapping, Sequence
from itertools import chain
from numbers import Real
from typing import Any, NamedTuple

import networkx as nx
import numpy as np
from scipy import sparse

from topokit.matrix import Graph

OWN_ATTRIBUTES = "topokit_own_attributes"
NODE_ID = "topokit_id"  # if labels repeat, each node keeps its first number, also after others were removed

MAX_SUM_ERROR = 0.02  # of rounded weights


class RoundAttributes(NamedTuple):
    """The attributes of links that change by round. A long trace builds its graphs only if they are needed."""

    graphs: Callable[[], Iterable[Graph]]  # one for each round, with the user's names of the nodes
    number: Mapping[Hashable, int]  # of each node that was not removed

    def renumbered(self, new_number: Mapping[int, int]) -> RoundAttributes:
        """Return the attributes of the nodes that have a new number."""
        return self._replace(number={name: new_number[k] for name, k in self.number.items() if k in new_number})


def all_attributes(data: Mapping[Any, Any]) -> dict[Any, Any]:
    """Return the attributes of a node or an edge, including the user's own.

    Examples
    --------
    >>> all_attributes({"loss": 0.1, OWN_ATTRIBUTES: {"loss": "10%", "trust": 3}})
    {'loss': 0.1, 'trust': 3}
    """
    attributes = {**data.get(OWN_ATTRIBUTES, {}), **data}
    attributes.pop(OWN_ATTRIBUTES, None)
    attributes.pop(NODE_ID, None)
    return attributes


def graph_attributes(graph: Graph) -> dict[Any, Any]:
    """Return the attributes that the user gave to the whole graph."""
    return dict(graph.graph.get(OWN_ATTRIBUTES, graph.graph))


def keep_edge_attributes(graph: Graph, listed: Iterable[tuple[Any, Any, Mapping[Any, Any]]]) -> None:
    """Store attributes on the edges that a graph has. An edge that is listed with different values gets their tuple."""
    repeated: dict[int, list[dict[Any, Any]]] = {}  # by the identity of an edge's data, which both directions share
    for u, v, attributes in listed:
        data = graph.get_edge_data(u, v)
        own = dict(attributes)
        own.pop("weight", None)  # networkx reads it by default, so only the validated weight may have this name
        if data is None or not own:
            continue
        first = data.setdefault(OWN_ATTRIBUTES, own)
        if first is not own:
            repeated.setdefault(id(data), [first]).append(own)
    for listings in repeated.values():
        for name in dict.fromkeys(chain.from_iterable(listings)):
            listings[0][name] = _one_or_all([each[name] for each in listings if name in each])


def _one_or_all(values: list[Any]) -> Any:
    first, *others = values
    if all(other is first or np.array_equal(other, first) for other in others):
        return first
    return tuple(values)


def is_weighted(graph: object) -> bool:
    """Return whether a networkx graph or a sparse adjacency matrix has an edge whose weight is not 1.

    Examples
    --------
    >>> is_weighted(nx.karate_club_graph()), is_weighted(nx.path_graph(3))
    (True, False)
    """
    if isinstance(graph, nx.Graph):
        return any(not np.all(data["weight"] == 1) for *_, data in graph.edges(data=True) if "weight" in data)
    if not isinstance(graph, sparse.sparray | sparse.spmatrix):
        return False
    entries: Any = graph
    values = sparse.csr_array(entries).data
    return bool(((values != 0) & (values != 1)).any())


def edge_values(graph: object) -> Iterable[Any]:
    """Return the weights on the edges of a networkx graph or a sparse adjacency matrix."""
    if isinstance(graph, nx.Graph):
        return (data.get("weight") for *_, data in graph.edges(data=True))
    entries: Any = graph
    return list(sparse.csr_array(entries).data.tolist())


def may_be_mixing_weights(values: Iterable[Any]) -> bool:
    """Return whether no value exceeds 1 in size. A larger weight, such as a count, would amplify the consensus error.

    Examples
    --------
    >>> may_be_mixing_weights([0.5, None, -0.1]), may_be_mixing_weights(edge_values(nx.karate_club_graph()))
    (True, False)
    """
    return not any(isinstance(value, Real) and abs(float(value)) > 1 for value in values)


def has_mixing_weights(graph: object) -> bool:
    """Return whether the edges of a networkx graph are a mixing matrix: they have self weights, and sum to 1.

    Examples
    --------
    >>> has_mixing_weights(nx.from_numpy_array(np.full((2, 2), 0.5))), has_mixing_weights(nx.karate_club_graph())
    (True, False)
    """
    if not isinstance(graph, nx.Graph) or not nx.number_of_selfloops(graph):
        return False
    if not all(isinstance(data.get("weight"), Real) for *_, data in graph.edges(data=True)):
        return False
    matrix = nx.to_scipy_sparse_array(graph, dtype=np.dtype(np.float64))
    return any(np.allclose(matrix.sum(axis=axis), 1, atol=MAX_SUM_ERROR) for axis in (0, 1))


def are_mixing_weights(rounds: Iterable[Sequence[tuple[Any, Any, Any]]], *, directed: bool) -> bool:
    """Like `has_mixing_weights`, for the weighted edges of several rounds.

    Weights that are all 1 only list the links: as matrices, such rounds would swap values and never average them.
    """
    linked_rounds = list(filter(None, rounds))  # in an empty round, all nodes keep their values
    if not all(_is_mixing_round(edges, directed=directed) for edges in linked_rounds):
        return False
    return any(weight != 1 for edges in linked_rounds for _, _, weight in edges)


def _is_mixing_round(edges: Sequence[tuple[Any, Any, Any]], *, directed: bool) -> bool:
    if not any(u == v for u, v, _ in edges):  # most rounds need no graph
        return False
    graph: Graph = nx.DiGraph() if directed else nx.Graph()
    graph.add_weighted_edges_from(edges)
    return has_mixing_weights(graph)
