"""Recognize the schedules of runs and states from older releases, which did not record what the user asked for.

Such a run resumes if its stored schedule looks like the one that the same request gave in that release. This is a
`Guess`, so the caller warns. A guess applies to that run and its further seeds and rates, never to another row of a
sweep or between ranks. New runs need no guess; see `topokit_trainer.common.same_design`.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import replace
from enum import Enum
from typing import Any

import numpy as np

from topokit.convergence.messages import max_messages_per_round
from topokit.designer import design
from topokit.errors import InputError
from topokit.kinds import Cyclic, Teleport
from topokit.kinds.failing import Failing
from topokit.node_names import name_as_integer
from topokit.schedule import Schedule
from topokit.schedule.claims import compute_claims
from topokit.schedule.origin import RECIPE_KEY
from topokit.schedule.recipe import (
    Recipe,
    is_hashed_by_request,
    links_of_graph,
    recipe_of,
    with_partial_hashes,
    without_failures,
    without_recipe,
)
from topokit.schedule.shortened import replaced_hash, replaces
from topokit_trainer.common.released_schedules import as_designed_by_old_release
from topokit_trainer.common.same_design import (
    in_place_of,
    is_renumbered,
    is_same_design,
    match_by_rule,
    nodes_and_draws,
)

COMPARED_RANDOM_ROUNDS = 20
HYPERCUBE = "one-peer-hypercube"
MEANS_SHORTENED_BY_0_13 = ("factor-means", "merged-groups", "euclid", "tree-mean")  # a tree on the two-way links
OPTIMUM_TOLERANCE = 1e-5  # of the contraction that two solvers reach on one graph
# Paths in a provenance that hold what the user asked for. They must be equal in both schedules.
ASKED = ("weights", "seed", "rounds_per_step", "removed", "without", "rounds")
# These are compared only if both schedules have them. For example, a schedule with failures lacks them.
ASKED_IF_RECORDED = (
    "search.objective",
    "search.peers",
    "search.seed",
    "packing.message_bytes",
    "packing.certificate.links",
)


class Guess(Enum):
    """A reason why a run's stored schedule may differ from today's, although the user's request is the same."""

    UNRECORDED_REQUEST = (
        "began in an older release, which did not record all inputs of its design, and resumes with its stored schedule"
    )
    LONGER_MEAN = "began in an older release with a longer exact mean on these links, and resumes with it"
    UNNAMED_PAIRS = "began before pairs had the names of their nodes, and resumes with its data assigned by position"
    UNSORTED_NODES = "began before the nodes '0', '1', ... of a graph were sorted, and resumes with their stored order"
    IGNORED_LOSS_RATES = "began without the graph's loss rates, and resumes without them"
    BARE_GRAPH = (
        "began before weight functions got the graph's attributes and the seed, and resumes with its stored weights"
    )
    DRAW_OF_SEED_0 = "began in an older release with the schedule that seed 0 draws, and resumes with it"
    IGNORED_WEIGHTS = "began in an older release without --weights for TELEPORTATION, and resumes without them"

    def describe(self, subject: str) -> str:
        """Return the sentence for a warning, with a subject such as "the run in runs/a"."""
        return f"{subject} {self.value}"


def match_stored_schedule(stored: Schedule, schedule: Schedule) -> Schedule | None:
    """Return the schedule with which a run of an older release resumes, or None if it is a different design."""
    guess = find_guess(stored, schedule)
    if guess is None:
        return match_by_rule(stored, schedule)
    if guess in (Guess.UNRECORDED_REQUEST, Guess.LONGER_MEAN):
        return in_place_of(schedule, stored)
    return stored


def find_guess(stored: Schedule, schedule: Schedule) -> Guess | None:
    """Return the guess by which `stored` may replace `schedule`, or None if none is needed or none applies."""
    if RECIPE_KEY in stored.provenance:
        return Guess.UNRECORDED_REQUEST if _fits_partial_recipe(stored, schedule) else None
    if stored == schedule and stored.kind == "pairwise" and schedule.labels and not stored.labels:
        return Guess.UNNAMED_PAIRS  # up to topokit 0.10
    if is_same_design(stored, schedule):
        return None
    conditions = {
        Guess.LONGER_MEAN: _is_longer_mean,
        Guess.UNRECORDED_REQUEST: _may_answer_same_request,
        Guess.UNSORTED_NODES: _is_same_with_unsorted_nodes,
        Guess.IGNORED_LOSS_RATES: _ignores_loss_rates,
        Guess.BARE_GRAPH: _has_weights_from_bare_graph,
    }
    return next((guess for guess, applies in conditions.items() if applies(stored, schedule)), None)


def follows_earlier_reading(stored: Schedule, earlier: Callable[[], Schedule], current: Callable[[], Schedule]) -> bool:
    """Return whether `stored` is what a command meant in an older release, and not what it means now.

    Up to topokit 0.8, all seeds had the draw of seed 0. Up to 0.11, sweeps dropped the weights of TELEPORTATION. A
    stored recipe does not rule out either case, because 0.13 added one when it resumed such a run.
    """
    try:
        if match_stored_schedule(stored, earlier()) is None:
            return False
    except InputError:
        return False
    with suppress(InputError):  # today's draw may be disconnected
        return not is_same_design(earlier(), current()) and not is_same_design(stored, current())
    return True


def guess_schedule_of_state(
    state: Mapping[str, Any], saved: Schedule | None, own: Schedule, *, predates_0_13: bool
) -> Schedule | None:
    """Return the schedule with which a mixer on `own` continues a state of an older release, or None.

    `saved` is the state's schedule. Up to topokit 0.12, a state had only its hash and its name.
    """
    if saved is not None and RECIPE_KEY in saved.provenance:
        return in_place_of(own, saved) if _fits_partial_recipe(saved, own) else None
    if _state_has_longer_mean(state, own, predates_0_13):
        return _schedule_after_longer_mean(state, own)
    if saved is not None and _may_answer_same_request(saved, own):
        return in_place_of(own, saved)
    released = as_designed_by_old_release(own)
    if released.has_hash(state.get("schedule")):
        return without_recipe(released)  # so that the next state is recognized in the same way
    if predates_0_13 and state.get("name") == own.name and _may_have_changed(own):
        return own
    return None


def _fits_partial_recipe(stored: Schedule, schedule: Schedule) -> bool:
    """Return whether `stored` matches only by the hash that topokit 0.13 gave the request of `schedule`.

    That hash left out whether a symmetric graph is directed, which links have zero weight, and registered topologies.
    """
    stored_recipe = recipe_of(stored)
    recipe = recipe_of(schedule)
    if stored_recipe is None or recipe is None:
        return False
    if set(stored_recipe.inputs).isdisjoint(map(with_partial_hashes, recipe.inputs)):
        return False
    return nodes_and_draws(stored) == nodes_and_draws(schedule) and not is_same_design(stored, schedule)


def _state_has_longer_mean(state: Mapping[str, Any], own: Schedule, predates_0_13: bool) -> bool:
    longer_hash = replaced_hash(own)
    if longer_hash is None or own.period is None:
        return False
    if longer_hash == state.get("schedule"):
        return True
    if predates_0_13:  # on the same links, its mean would have had that hash
        return False
    return state.get("name") in [f"{name}-{own.nodes}" for name in MEANS_SHORTENED_BY_0_13]


def _schedule_after_longer_mean(state: Mapping[str, Any], own: Schedule) -> Schedule:
    """Return `own`, whose period has the same product. Only a hypercube could also run with shorter steps."""
    saved_per_step = state["settings"].get("rounds_per_step", 1)
    if state["name"] != f"{HYPERCUBE}-{own.nodes}" or 2**saved_per_step >= own.nodes:
        return own
    hypercube = design(HYPERCUBE, own.nodes)
    kept = replace(without_recipe(own), rule=hypercube.rule, claims=hypercube.claims)
    return kept.recording(topology=HYPERCUBE, parameters={})


def _may_have_changed(schedule: Schedule) -> bool:
    """Return whether the same request may have given a released version, or another processor, other rounds."""
    needs_eigenvalues = schedule.origin.weights == "laplacian"
    return is_hashed_by_request(schedule) or needs_eigenvalues or _has_new_inputs_for_weights(schedule)


def _is_longer_mean(stored: Schedule, schedule: Schedule) -> bool:
    return replaces(schedule, stored) and nodes_and_draws(stored) == nodes_and_draws(schedule)


def _version(schedule: Schedule) -> list[int]:
    return [int(part) for part in re.findall(r"\d+", schedule.origin.version or "")]


def _is_same_with_unsorted_nodes(stored: Schedule, schedule: Schedule) -> bool:
    """Return whether `stored` is `schedule` with nodes such as "2", "0", "1" in the graph's order, as up to 0.7."""
    numbers = []
    for label in stored.labels or ():
        number = name_as_integer(label)
        if number is not None:
            numbers.append(number)
    if numbers == sorted(numbers):
        return False
    if sorted(numbers) != list(schedule.labels or range(schedule.nodes)):
        return False
    old = stored.rule
    new = schedule.rule
    if not (isinstance(old, Cyclic) and isinstance(new, Cyclic)) or old.copies * new.copies > 1:
        return False
    order = np.argsort(numbers)
    differences = (A.to_csr()[order][:, order] - B.to_csr() for A, B in zip(old.rounds, new.rounds, strict=True))
    return stored.period == schedule.period and all(np.allclose(each.data, 0) for each in differences)


def _has_new_inputs_for_weights(schedule: Schedule) -> bool:
    """Return whether the user's weight function may have got a seed or attributes, which it did not up to 0.12."""
    provenance = schedule.provenance
    if "weights_seed" not in provenance:
        return False
    return provenance["weights_seed"] is not None or bool(provenance.get("weights_got_attributes", True))


def _has_weights_from_bare_graph(stored: Schedule, schedule: Schedule) -> bool:
    """Return whether the two differ only in what a user's function returned, and `stored` is of topokit 0.12."""
    if "weights_seed" in stored.provenance or not _has_new_inputs_for_weights(schedule):
        return False
    return _all_but_the_weights(stored) == _all_but_the_weights(schedule)


def _all_but_the_weights(schedule: Schedule) -> tuple[object, ...]:
    rounds = map(schedule.round, range(schedule.period or COMPARED_RANDOM_ROUNDS))
    links = [{(u, v) for u, v in zip(W.source, W.target, strict=True) if u != v} for W in rounds]
    return schedule.name, schedule.labels, schedule.origin.weights, schedule.origin.parameters, links


def _ignores_loss_rates(stored: Schedule, schedule: Schedule) -> bool:
    """Return whether `stored` is `schedule` with no link failing.

    Topokit ignored the rates of files up to 0.9, and kept their dead links. It ignored those of functions up to 0.11.
    """
    rule = schedule.rule
    if schedule.origin.loss_rates != "applied" or not isinstance(rule, Failing) or rule.node_failures:
        return False
    reliable = without_failures(schedule)
    has_same_rounds = is_same_design(stored, reliable) or _may_answer_same_request(stored, reliable)
    is_from_function = stored.origin.parameters is not None
    if is_from_function and _version(stored) < [0, 12] and has_same_rounds:
        return True
    if stored.origin.loss_rates is not None or stored.period != 1:
        return False
    has_same_names = (stored.origin.topology, stored.labels) == (schedule.origin.topology, schedule.labels)
    stored_links, links = ({*zip(W.source, W.target, strict=True)} for W in (stored.round(0), rule.base.round(0)))
    if not has_same_names or stored.nodes != rule.nodes:
        return False
    return has_same_rounds or links < stored_links


# Up to topokit 0.12, schedules had no recipes. The rest of their provenance shows most of the request.


def _may_answer_same_request(stored: Schedule, schedule: Schedule) -> bool:
    recipe = recipe_of(schedule)
    if recipe is None or _version(stored) >= [0, 13]:  # that version would have recorded such a request
        return False
    if recipe.hashed_by_content and not recipe.chosen:  # these results have not changed since
        return False
    return nodes_and_draws(stored) == nodes_and_draws(schedule) and _fits_request(stored, schedule, recipe)


def _fits_request(stored: Schedule, schedule: Schedule, recipe: Recipe) -> bool:
    """Return whether all that `stored` records of its request is as in `schedule`."""
    if stored.kind != schedule.kind or is_renumbered(stored) != is_renumbered(schedule):
        return False
    if any(_entry(stored, path) != _entry(schedule, path) for path in ASKED):
        return False
    for path in ASKED_IF_RECORDED:
        values = _entry(stored, path), _entry(schedule, path)
        if None not in values and values[0] != values[1]:
            return False
    if stored.origin.is_packed or schedule.origin.is_packed:  # their networks were compared above
        return stored.origin.is_packed and schedule.origin.is_packed
    problems = _weight_problem(stored), _weight_problem(schedule)
    if problems[0] and problems[1]:
        if recipe.is_named:  # a search may have found other edges
            del problems[0]["edges"], problems[1]["edges"]
        if problems[0] != problems[1]:
            return False
        if not recipe.is_named:
            return True
    return _has_same_topology(stored, schedule, recipe)


def _has_same_topology(stored: Schedule, schedule: Schedule, recipe: Recipe) -> bool:
    has_same_name = stored.origin.topology == schedule.origin.topology
    if stored.origin.parameters is not None:
        ignored = dict.fromkeys(recipe.chosen)
        if {**stored.origin.parameters, **ignored} != {**(schedule.origin.parameters or {}), **ignored}:
            return False
        if recipe.is_named:
            return has_same_name
    stored, schedule = without_failures(stored), without_failures(schedule)
    if len(stored.graph_links) and len(schedule.graph_links):
        # Any construction of the exact mean may win a ranking.
        are_exact = bool(stored.claims.exact_averaging and schedule.claims.exact_averaging)
        if not (has_same_name or are_exact) or not np.array_equal(stored.graph_links, schedule.graph_links):
            return False
        return stored.origin.parameters is not None or _limits(stored) == _limits(schedule)
    if not has_same_name:
        return False
    if recipe.is_named:  # up to topokit 0.11, a learned graph recorded no parameters, but it reaches its limits
        has_same_degree = "degree" not in (schedule.origin.parameters or {}) or _limits(stored) == _limits(schedule)
        return has_same_degree and stored.round(0).messages == schedule.round(0).messages
    if "search" in stored.provenance and "search" in schedule.provenance and not is_renumbered(stored):
        return _limits(stored) == _limits(schedule)
    return _uses_same_links(stored, schedule, recipe)


def _limits(schedule: Schedule) -> tuple[Any, ...]:
    return max_messages_per_round(schedule.rule), schedule.mixing, schedule.origin.memory


def _uses_same_links(stored: Schedule, schedule: Schedule, recipe: Recipe) -> bool:
    """Return whether `stored` has the links of `schedule`, or is another optimum on the same graph."""
    if isinstance(stored.rule, Teleport) and isinstance(schedule.rule, Teleport):
        teams = [[Schedule(Cyclic(team.rounds)) for team in rule.teams] for rule in (stored.rule, schedule.rule)]
        return all(_uses_same_links(old, new, recipe) for old, new in zip(*teams, strict=False))
    if not isinstance(stored.rule, Cyclic) or stored.period != schedule.period:
        return False
    stored_links, links = ([links_of_graph(W.to_csr().T) for W in each.rounds] for each in (stored, schedule))
    if stored_links == links:
        return True
    if stored.period != 1 or not stored_links[0] <= links[0] | {(u, v) for u, v in recipe.unused}:
        return False
    then, now = (compute_claims(each.rule).period_contraction for each in (stored, schedule))
    return then is not None and now is not None and abs(then - now) <= OPTIMUM_TOLERANCE


def _weight_problem(schedule: Schedule) -> dict[str, Any]:
    """Return the edges and the limits in the certificate of optimal weights, or an empty dict if there is none."""
    certificate = _entry(schedule, "optimality.certificate")
    if not isinstance(certificate, Mapping):
        return {}
    problem = {name: certificate.get(name) for name in ("edges", "directed", "upper")}
    if schedule.origin.weights != "auto":  # that rule chooses the signs
        problem["self_weights"] = certificate.get("self_weights")
    return problem


def _entry(schedule: Schedule, path: str) -> Any:
    value: Any = schedule.provenance
    for key in path.split("."):
        value = value.get(key) if isinstance(value, Mapping) else None
    return value
