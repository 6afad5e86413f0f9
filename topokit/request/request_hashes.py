"""The recipes of the schedules that answer a request."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import fields, replace
from functools import partial
from typing import Any

from topokit.building.find_topology import nested_topology_families, user_function_path
from topokit.network.quantities import parse_seconds, parse_size
from topokit.registry import TOPOLOGIES
from topokit.request.model import Request
from topokit.request.ranking import Recommendation
from topokit.schedule import Schedule
from topokit.schedule.recipe import (
    hash_of_inputs,
    is_part_of_topokit,
    with_further_requests,
    with_recipe,
    without_defaults,
)


def with_recipes_of_candidates(ranking: Recommendation, request: Request) -> Recommendation:
    """Record the request in each candidate. The winner also stands for the winner on another machine."""
    inputs = _hash_of_request(request)
    if inputs is None:
        return ranking
    is_fitted = any(fact is not None for fact in (request.links, request.network, request.label_counts))
    candidates = []
    for candidate in ranking.candidates:
        hashes = [hash_of_inputs(inputs, candidate.label)]
        if candidate is ranking.best:
            hashes.insert(0, inputs)
        is_users = candidate.name in TOPOLOGIES and not is_part_of_topokit(TOPOLOGIES[candidate.name])
        if is_users or _has_unread_code(request):  # the user may edit its code, which the request does not hold
            candidates.append(candidate)
            continue
        recorded = candidate
        if not _names_users_topology(request):  # otherwise, the candidate keeps its own recipe too
            recorded = candidate.edited(partial(_with_recipe_if_computed, hashes, is_fitted))
        # The ranking chose its winner, and searches chose the rounds on a named graph.
        if candidate is ranking.best or not request.form.is_free:
            recorded = recorded.edited(partial(_with_requests, hashes))
        candidates.append(recorded)
    reference = ranking.exact_mean
    if reference is not None and not _has_unread_code(request):
        reference = reference.edited(partial(_with_requests, [hash_of_inputs(inputs, "reference")]))
    return replace(ranking, candidates=tuple(candidates), exact_mean=reference)


def with_recipe_of_answer(schedule: Schedule, request: Request) -> Schedule:
    """Record a request for a search, a placement or a guess. Rankings and optimal weights have their own recipes."""
    is_chosen = request.active == "auto" or request.learn or request.add_edges or request.renumbers
    if is_chosen and _has_unread_code(request):
        return schedule  # the user may edit that code
    if is_chosen and _names_users_topology(request):  # it keeps the recipe that the search recorded too
        return with_further_requests(schedule, _hash_of_request(request))
    if is_chosen:
        return with_recipe(schedule, _hash_of_request(request))
    return schedule


def _with_recipe_if_computed(hashes: list[str | None], is_fitted: bool, schedule: Schedule) -> Schedule:
    if is_fitted or schedule.origin.is_changed:
        return with_recipe(schedule, *hashes)
    return schedule  # a formula gives the same rounds everywhere


def _with_requests(hashes: list[str | None], schedule: Schedule) -> Schedule:
    return with_further_requests(schedule, *hashes)


def with_recipe_of_prediction(schedule: Schedule, inner_names: Sequence[str], options: Mapping[str, Any]) -> Schedule:
    """Record the arguments of `topokit.optimal_active_nodes` in the schedule with the number that it chose."""
    if not all(map(_is_built_in, inner_names)):
        return schedule
    inputs = hash_of_inputs("active-nodes", schedule.nodes, inner_names, without_defaults(options, {}))
    return with_further_requests(schedule, inputs)


def _is_built_in(topology: str) -> bool:
    """Return whether a name and its parameters involve neither the user's code nor a file."""
    return all(family is not None and is_part_of_topokit(family) for family in nested_topology_families(topology))


def _names_users_topology(request: Request) -> bool:
    return request.topology is not None and not _is_built_in(":".join([request.topology, *request.parameters]))


def _graph_from_users_code(request: Request) -> Schedule | None:
    """Return the graph of the user's function or registered topology, if the request needs nothing else from it."""
    if request.links is not None or not _names_users_topology(request):
        return None
    is_function = request.topology is not None and user_function_path(request.topology)
    # The request names the rule for the weights, so the graph with its default weights says all the rest.
    if is_function and request.weights is not None and (request.renumbers or request.add_edges):
        return request.named()
    return request.plain


def _has_unread_code(request: Request) -> bool:
    """Return whether the user may edit a topology's code without changing the hash of the request."""
    return _names_users_topology(request) and _graph_from_users_code(request) is None


def _hash_of_request(request: Request) -> str | None:
    """Return the hash of a request, or None if it names the user's code or a file that it has not read."""
    if any(":" in parameter for parameter in request.parameters):  # such as graph=module:function
        return None
    if request.links is None and _has_unread_code(request):
        return None
    # The command and Python write the same request in different ways.
    defaults = {field.name: field.default for field in fields(request)}
    options = {name: getattr(request, name) for name in defaults}
    if request.links is None:
        options["links"] = _graph_from_users_code(request)
    if request.message_bytes is not None:
        options["message_bytes"] = parse_size(request.message_bytes)
    if request.step_seconds is not None:
        options["step_seconds"] = parse_seconds(request.step_seconds)
    if request.label_counts is not None:
        options["label_counts"] = request.label_counts.counts
    if not request.omits_hosts:
        options["all_hosts"] = None
    return hash_of_inputs(without_defaults(options, defaults))
