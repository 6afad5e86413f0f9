"""The recipes of the schedules that answer a request."""

from __future__ import annotations

from dataclasses import fields, replace
from functools import partial

from topokit.building.find_topology import nested_topology_families
from topokit.network.quantities import parse_seconds, parse_size
from topokit.request.model import Request
from topokit.request.ranking import Recommendation
from topokit.schedule import Schedule
from topokit.schedule.recipe import hash_of_inputs, is_part_of_topokit, with_recipe, without_defaults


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
        candidates.append(candidate.edited(partial(_with_recipe_if_computed, hashes, is_fitted)))
    return replace(ranking, candidates=tuple(candidates))


def with_recipe_of_answer(schedule: Schedule, request: Request) -> Schedule:
    """Record a request for a search, a placement or a guess. Rankings and optimal weights have their own recipes."""
    if request.active == "auto":
        return with_recipe(schedule, _hash_of_request(request), is_named=True, chosen=["active"])
    if request.learn or request.renumbers:
        return with_recipe(schedule, _hash_of_request(request))
    return schedule


def _with_recipe_if_computed(hashes: list[str | None], is_fitted: bool, schedule: Schedule) -> Schedule:
    if is_fitted or schedule.origin.is_changed:
        return with_recipe(schedule, *hashes)
    return schedule  # a formula gives the same rounds everywhere


def _hash_of_request(request: Request) -> str | None:
    """Return the hash of a request, or None if it names the user's code or a file that it has not read."""
    if any(":" in parameter for parameter in request.parameters):  # such as graph=module:function
        return None
    if request.topology is not None and request.links is None:
        families = nested_topology_families(":".join([request.topology, *request.parameters]))
        if not all(family is not None and is_part_of_topokit(family) for family in families):
            return None
    # The command and Python write the same request in different ways.
    defaults = {field.name: field.default for field in fields(request)}
    options = {name: getattr(request, name) for name in defaults}
    if request.message_bytes is not None:
        options["message_bytes"] = parse_size(request.message_bytes)
    if request.step_seconds is not None:
        options["step_seconds"] = parse_seconds(request.step_seconds)
    if request.label_counts is not None:
        options["label_counts"] = request.label_counts.counts
    if not request.omits_hosts:
        options["all_hosts"] = None
    return hash_of_inputs(without_defaults(options, defaults))
