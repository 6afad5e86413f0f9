"""The attributes of a user's graph that only the user's own weighting reads.

Readers keep them under `OWN_ATTRIBUTES`, so that topokit never takes them for weights, rates or names.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable, Iterable, Mapping
from itertools import chain
from typing import Any, NamedTuple

import numpy as np

from topokit.matrix import Graph

OWN_ATTRIBUTES = "topokit_own_attributes"
NODE_ID = "topokit_id"  # if labels repeat, each node keeps its first number, also after others were removed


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
