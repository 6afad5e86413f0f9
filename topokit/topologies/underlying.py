"""The inputs of families that build on others: a user's graph, or the graph or rounds of another family."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import networkx as nx

from topokit.building.apply_weights import design_links
from topokit.building.facts import Facts, read_facts
from topokit.building.find_topology import InnerTopology, find_topology, is_name
from topokit.building.find_weighting import choose_weighting
from topokit.building.inputs import Inputs
from topokit.building.named import Name, design_named_topology
from topokit.errors import GraphError, InputError, ScheduleError
from topokit.graphs.links import Links, is_zero_weight
from topokit.graphs.message_lists import messages_of
from topokit.matrix import Graph, MixingMatrix
from topokit.registry import Topology, Weighting
from topokit.schedule import Schedule


def graph_size_error(nodes: int, graph: str | Graph) -> str | None:
    """Return an error text if the graph does not exist for this number of nodes, otherwise None."""
    if isinstance(graph, nx.Graph):
        size = graph.number_of_nodes()
        if nodes != size:
            return f"on a graph of {size} nodes needs {size} nodes"
        return None
    entry, parameters = _find_undirected_topology(graph)
    reason = entry.obstacle(nodes, **entry.arguments(parameters))
    if reason is not None:
        return f"on {graph} {reason}"
    return None


def underlying_graph(nodes: int, graph: str | Graph, seed: int, caller: str) -> Graph:
    """Return a validated undirected graph: the given one, or the named topology on `nodes` nodes.

    `caller` is the name to use in error messages.
    """
    if isinstance(graph, str):
        entry, parameters = _find_undirected_topology(graph)
        built = entry.build(nodes, **entry.arguments(parameters, seed))
        assert isinstance(built, nx.Graph)
        return built
    if graph.is_directed():
        raise GraphError(
            f"{caller} needs an undirected graph, but this one is directed; graph.to_undirected() converts it"
        )
    messages_of(graph, caller)
    cleaned_graph = graph.copy()
    # An exported round stores its self weights as self-loops.
    cleaned_graph.remove_edges_from(list(nx.selfloop_edges(graph)))
    cleaned_graph.remove_edges_from(
        [(u, v) for u, v, data in graph.edges(data=True) if is_zero_weight(data.get("weight"))]
    )
    return cleaned_graph


def inner_topology_size_error(nodes: int, topology: Any) -> str | None:
    """Return an error text if a topology has no rounds for this number of nodes, otherwise None.

    A user's function shows that only when `underlying_schedule` calls it.
    """
    inner = InnerTopology.of(topology)
    if not is_name(inner.topology):
        size = Inputs().read(inner.topology, inner.weights).nodes
        if nodes != size:
            return f"has {size} nodes"
        return None
    entry, parameters = find_topology(inner.topology)
    if entry.kind == "random":
        raise _random_rounds_error(inner)
    return entry.obstacle(nodes, **entry.arguments(parameters))


def underlying_schedule(nodes: int, topology: Any, seed: int) -> Schedule:
    """Design a topology whose rounds another family repeats. It is anything that `InnerTopology.of` accepts."""
    inner = InnerTopology.of(topology)
    weighting = choose_weighting(inner.weights, seed)
    inputs = Inputs()
    if is_name(inner.topology):
        name = replace(Name.read(inner.topology), keeps_own_seed=False)  # the outer family's seed draws all its parts
        built = design_named_topology(name, nodes, weighting, inner.weight_options, seed)
        schedule = built.schedule
        if built.measured is not None:  # the rounds run on other links than those that were measured
            _refuse_loss_rates(built.facts(inputs))
    else:
        schedule = _read_inner_schedule(inner, weighting, inputs)
    if schedule.origin.was_stopped_by("interrupt"):
        raise KeyboardInterrupt
    if schedule.period is None:
        raise _random_rounds_error(inner)
    if schedule.copies != 1 or schedule.mixing != "doubly-stochastic":
        raise InputError(
            f"expected doubly stochastic rounds with one value per node, but {inner.name} has rounds of a different "
            "kind; choose another topology or other weights"
        )
    return schedule


def underlying_rounds(nodes: int, topology: Any, seed: int) -> tuple[MixingMatrix, ...]:
    """Return one period of `underlying_schedule`."""
    return tuple(underlying_schedule(nodes, topology, seed).rounds)


def is_size_dependent_error(error: Exception) -> bool:
    """Return whether `underlying_schedule` may work for other sizes. A user's function can raise any exception."""
    return isinstance(error, GraphError | ScheduleError) or not isinstance(error, InputError)


def _read_inner_schedule(inner: InnerTopology, weighting: Weighting | None, inputs: Inputs) -> Schedule:
    """Read a graph, a file or matrices."""
    content = inputs.read(inner.topology, weighting)
    if isinstance(content, Links):
        _refuse_loss_rates(read_facts(content, inputs))
        return design_links(content, weighting, inner.weight_options)
    if weighting is not None and weighting.name != "given":
        raise InputError(f"weights apply only to graphs, and {inner.name} already has its own")
    return content


def _refuse_loss_rates(facts: Facts) -> None:
    advice = "to assume reliable links, pass the schedule that topokit design creates for this graph"
    facts.refuse_loss_rates("a topology that builds on it", advice)


def _random_rounds_error(inner: InnerTopology) -> InputError:
    return InputError(f"a static topology or a sequence is needed, but the rounds of {inner.name} are drawn at random")


def _find_undirected_topology(name: Any) -> tuple[Topology, dict[str, Any]]:
    if not isinstance(name, str):
        raise InputError(f"the graph must be a networkx graph or the name of a topology, got {type(name).__name__}")
    entry, parameters = find_topology(name)
    if not entry.leaves_weights or entry.directed:
        raise InputError(f"the graph must be an undirected static topology such as 'ring' or 'erdos-renyi', got {name}")
    return entry, parameters
