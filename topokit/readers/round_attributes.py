"""Read the rounds from an attribute of a graph's edges, which has the same names as a table's column of rounds."""

from __future__ import annotations

from collections.abc import Callable, Collection, Hashable, Iterator, Mapping, Sequence
from functools import partial
from itertools import chain
from typing import Any, NamedTuple

import networkx as nx

from topokit.errors import GraphError, join_with_and
from topokit.graphs.attributes import all_attributes
from topokit.graphs.links import WeightedEdges
from topokit.matrix import Graph
from topokit.readers.graph_builder import GraphBuilder
from topokit.readers.rates import find_rate_attribute
from topokit.readers.traces import split_by_round_numbers
from topokit.text.columns import EDGE_ROLES, assign_roles_by_heading, possible_role
from topokit.text.files import read_number
from topokit.text.pairs import is_marked_absent
from topokit.text.words import heading_words


class ListedEdge(NamedTuple):
    """An edge as the user has listed it, with its place in the input for messages."""

    source: Hashable
    target: Hashable
    place: str
    attributes: Mapping[Any, Any]


def find_round_attributes(edges: Collection[Mapping[Any, Any]]) -> list[str]:
    """Return the names of the attributes that may divide the edges into several rounds.

    Examples
    --------
    >>> find_round_attributes([{"comm_round": 0, "step": 0.1, "time": 7}, {"comm_round": 1, "step": 0.2, "time": 9}])
    ['comm_round']
    """
    names = dict.fromkeys(chain.from_iterable(edges))
    return [name for name in names if isinstance(name, str) and _holds_rounds(name, edges)]


def _holds_rounds(name: str, edges: Collection[Mapping[Any, Any]]) -> bool:
    is_clear = _names_rounds(name)
    if not is_clear and possible_role(name) != "round":
        return False
    if len({str(attributes.get(name)) for attributes in edges}) == 1:  # a single round is an ordinary graph
        return False
    if not is_clear:  # as for a column, the name is only in doubt if the values could be rounds
        return all(_as_whole_number(attributes.get(name)) is not None for attributes in edges)
    if "round" in heading_words(name):
        return True
    # A "step" may be a step size, and a "slot" a name.
    return all(_as_whole_number(attributes[name]) is not None for attributes in edges if name in attributes)


def _names_rounds(name: str) -> bool:
    """Return whether a column with this heading would hold the rounds."""
    (column,) = assign_roles_by_heading([name], EDGE_ROLES)
    return column.role == "round"


def _choose_round_attribute(names: Sequence[str]) -> str:
    """Return the attribute that holds the rounds. A name with an unknown word, such as "build_step", does not say."""
    if "round" in names:
        return "round"
    clear = list(filter(_names_rounds, names))
    if not clear:
        raise GraphError(
            f"the edge attribute {names[0]!r} may number the rounds; if so, rename it to 'round', and otherwise "
            f"remove it, or rename it to '{names[0]}_value'"
        )
    if len(clear) > 1:
        listed = join_with_and(map(repr, clear))
        raise GraphError(f"the attributes {listed} may each hold the rounds; rename the right one to 'round'")
    return clear[0]


def _as_whole_number(value: object) -> int | None:
    number = read_number(str(value))
    if number is None or number % 1:
        return None
    return int(number)


def add_edges_by_round(builder: GraphBuilder, edges: Sequence[ListedEdge], names: Sequence[str]) -> None:
    """Add edges that have rounds. `names` comes from `find_round_attributes`."""
    name = _choose_round_attribute(names)
    round_numbers = [_read_round(edge, name) for edge in edges]
    links: dict[int, tuple[Hashable, Hashable, Any]] = {}  # by position in `edges`
    for position, (u, v, place, attributes) in enumerate(edges):
        if is_marked_absent(attributes):
            continue
        if rates := find_rate_attribute(attributes):
            raise GraphError(
                f"a graph may have either rounds ({name!r}) or rates ({rates[0].heading!r}); remove one of these "
                "attributes"
            )
        num_added = len(builder.edges)
        builder.add_edge(u, v, place, attributes)
        if len(builder.edges) > num_added:  # otherwise, its weight is 0
            added = builder.edges.pop()
            links[position] = (u, v, added.weight)
            builder.edges.append(added._replace(weight=None))  # the weights belong to the rounds
    builder.unread_attributes.discard(name.lower())
    split = split_by_round_numbers(round_numbers, links.keys(), len(builder.nodes), builder.notes)
    builder.rounds = split([links.get(position, (u, v, None)) for position, (u, v, *_) in enumerate(edges)])
    builder.round_graphs = partial(_graphs_of_rounds, edges, split, builder.graph_attributes)
    builder.notes.append(f"the attribute {name!r} gives the round of each edge")


def _read_round(edge: ListedEdge, name: str) -> int:
    number = _as_whole_number(edge.attributes.get(name))
    if number is not None:
        return number
    found = f"has no attribute {name!r}, unlike other edges"
    if name in edge.attributes:
        found = f"has the {name} {edge.attributes[name]!r:.40}"
    raise GraphError(
        f"{edge.place} {found}; give every edge one whole number as its round (a networkx.MultiGraph can repeat an "
        "edge), or rename the attribute if it holds no rounds"
    )


def _graphs_of_rounds(
    edges: Sequence[ListedEdge], split: Callable[[WeightedEdges], list[WeightedEdges]], graph_attributes: dict[Any, Any]
) -> Iterator[Graph]:
    """Yield the graph of each round with the attributes that a user's weighting may read."""
    for round_edges in split([(u, v, all_attributes(attributes)) for u, v, _, attributes in edges]):
        graph: Graph = nx.MultiDiGraph()
        graph.graph.update(graph_attributes)
        graph.add_edges_from(round_edges)
        yield graph
