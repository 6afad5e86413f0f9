"""The inputs of families that build on others: a user's graph, or the graph or rounds of another family."""

from __future__ import annotations

from typing import Any

import networkx as nx

import topokit.weights  # noqa: F401  # fills the registry that graphs without weights take theirs from
from topokit.errors import GraphError, InputError
from topokit.graphs.links import is_zero
from topokit.graphs.messages import messages_of
from topokit.kinds import Cyclic
from topokit.matrix import Graph, MixingMatrix
from topokit.registry import TOPOLOGIES, WEIGHTS, Topology


def graph_obstacle(nodes: int, graph: str | Graph) -> str | None:
    """Return an error text if the graph does not exist for this number of nodes, otherwise None."""
    if isinstance(graph, nx.Graph):
        size = graph.number_of_nodes()
        return None if nodes == size else f"on a graph of {size} nodes needs {size} nodes"
    entry, parameters = _graph_family(graph)
    reason = entry.obstacle(nodes, **entry.arguments(parameters))
    return None if reason is None else f"on {graph} {reason}"


def underlying_graph(nodes: int, graph: str | Graph, seed: int, what: str) -> Graph:
    """Return a validated undirected graph: the given one, or the named topology on `nodes` nodes.

    `what` names the caller in error messages.
    """
    if isinstance(graph, str):
        entry, parameters = _graph_family(graph)
        built = entry.build(nodes, **entry.arguments(parameters, seed))
        assert isinstance(built, nx.Graph)
        return built
    if graph.is_directed():
        raise GraphError(
            f"{what} needs an undirected graph, but this one is directed; graph.to_undirected() converts it"
        )
    messages_of(graph, what)
    plain = graph.copy()
    plain.remove_edges_from(list(nx.selfloop_edges(graph)))  # an exported round stores its self weights as self-loops
    plain.remove_edges_from([(u, v) for u, v, data in graph.edges(data=True) if is_zero(data.get("weight"))])
    return plain


def rounds_obstacle(nodes: int, name: str) -> str | None:
    """Return an error text if the named topology has no rounds for this number of nodes, otherwise None."""
    entry, parameters = TOPOLOGIES.resolve(name)
    if entry.kind == "random":
        raise InputError(f"a static topology or a sequence is needed, but the rounds of {name} are drawn at random")
    return entry.obstacle(nodes, **entry.arguments(parameters))


def underlying_rounds(nodes: int, name: str, seed: int) -> tuple[MixingMatrix, ...]:
    """Build one period of the named topology. A graph gets its default weights."""
    entry, parameters = TOPOLOGIES.resolve(name)
    built = entry.build(nodes, **entry.arguments(parameters, seed))
    if isinstance(built, nx.Graph):
        return (WEIGHTS[entry.weights or "metropolis-hastings"].build(built),)
    if isinstance(built, Cyclic) and built.copies == 1 and built.mixing == "doubly-stochastic":
        return tuple(built.rounds)
    if isinstance(built, MixingMatrix):
        return (built,)
    if isinstance(built, tuple):
        return built
    raise InputError(
        f"expected doubly stochastic rounds with one value per node, but {name} has rounds of a different kind; "
        "choose another topology"
    )


def _graph_family(name: Any) -> tuple[Topology, dict[str, Any]]:
    if not isinstance(name, str):
        raise InputError(f"the graph must be a networkx graph or the name of a topology, got {type(name).__name__}")
    entry, parameters = TOPOLOGIES.resolve(name)
    if not entry.leaves_weights or entry.directed:
        raise InputError(f"the graph must be an undirected static topology such as 'ring' or 'erdos-renyi', got {name}")
    return entry, parameters
