"""The schedule that the user chose: a named topology, or weights on given links."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from topokit.building.apply_weights import design_links
from topokit.building.designer import warn_if_weights_poor_under_loss
from topokit.building.given_graphs import removed_and_listing_provenance
from topokit.errors import InputError
from topokit.request.judge import Judge
from topokit.request.model import Request
from topokit.request.ranking import Candidate, max_peers_per_round
from topokit.schedule import Schedule
from topokit.schedule.notes import raise_if_interrupted
from topokit.text.commands import command_line
from topokit.topologies.teleportation.active_nodes import optimal_active_nodes


def design_chosen_schedule(request: Request) -> Schedule:
    """Design the schedule of the named topology, or apply weights to the user's links."""
    schedule = request.plain or _design_with_chosen_options(request)
    for note in schedule.notes:
        origin = request.topology if request.links is None else request.caller.origin("graph")
        request.caller.note(f"{origin}: {note}")
    return schedule


def candidate_of_chosen_schedule(judge: Judge) -> Iterator[Candidate]:
    """Yield the user's choice, so that it is measured by the goal."""
    request = judge.request
    schedule = raise_if_interrupted(design_chosen_schedule(request))
    parameters = {"weights": request.weights} if request.weights else {}
    yield judge.measure(str(schedule.origin.topology), parameters, schedule)


def _design_with_chosen_options(request: Request) -> Schedule:
    links = request.links
    weight_options = request.weight_options
    network_options: dict[str, Any] = {}
    if request.network is not None:
        network_options = {"network": request.network, "message_bytes": request.message_bytes}
    if request.optimises and not request.place:
        weight_options |= network_options
    if request.topology is None:
        assert links is not None
        return warn_if_weights_poor_under_loss(
            design_links(links, request.weighting, weight_options), links, request.link_failures
        )
    arguments: dict[str, Any] = {"weights": request.weighting, "weight_options": weight_options}
    if links is not None:
        arguments |= {"graph": links.graph, "link_failures": 0}  # the request has the graph's rates
    if request.packs_trees:
        arguments |= network_options
    if request.active == "auto":
        assert request.entry is not None
        arguments |= request.entry.read_parameters([f"active={_guess_active_nodes(request)}"])
    schedule = request.named(**arguments)
    provenance = {} if links is None else removed_and_listing_provenance(request.node_names)
    return schedule.recording(**provenance)


def _guess_active_nodes(request: Request) -> int:
    """Return the recommended number of active nodes, and say how to measure it."""
    assert request.entry is not None
    assert request.iterations is not None
    request.entry.read_parameters(["active=1"])  # raises an error if the topology has no active nodes
    nodes = request.nodes
    steps = request.iterations
    caller = request.caller
    inner = {**request.entry.parameters, **request.given_parameters}["inner"]
    result = optimal_active_nodes(nodes, inner, iterations=steps, weights=request.weights, seed=request.seed)
    active = result.active
    caller.note(
        f"{caller.name('active', 'auto')} chose the recommended {active} of {nodes} nodes, without knowing your task"
    )
    if result.less_noisy is not None:
        caller.note(f"{result.less_noisy.active} active nodes would at least halve the remaining noise")
    command = command_line(
        "active-nodes", n=nodes, T=steps, inner=inner, weights=request.weights, search=True, seed=request.seed or None
    )
    caller.advise("Measure it", command)
    return active


def check_degree_and_symmetry(schedule: Schedule, request: Request) -> None:
    """Raise an error if the schedule that the user chose breaks the limits."""
    limit = request.max_degree
    caller = request.caller
    choice = caller.name("topology" if request.weights is None else "weights")
    if limit is not None:
        peers = max_peers_per_round(schedule)
        if peers > limit:
            links_change_by_round = request.topology is None and request.weights is None
            remedy = "pass one graph" if links_change_by_round else f"omit {choice}"
            raise InputError(
                f"{schedule.name} has {peers} peers in a round, more than {caller.name('max_degree', str(limit))}: "
                f"raise it to {peers}, or {remedy} to see what fits"
            )
    if request.undirected and not schedule.claims.symmetric:
        raise InputError(
            f"{schedule.name} is not symmetric, but {caller.name('undirected')} requires that: omit {choice} to see "
            "what fits"
        )
