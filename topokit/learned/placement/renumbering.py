"""Renumber the nodes of a schedule."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace
from typing import Any

import numpy as np
from numpy.typing import ArrayLike

from topokit.errors import InputError
from topokit.graphs.provenance import provenance_for_node_subset
from topokit.kinds import Cyclic, Kind, Matchings, Pairwise, Sampled, Tree, Trees
from topokit.matrix import IntArray
from topokit.schedule import Place, Schedule
from topokit.weights.optimal.certificate import Certificate
from topokit.weights.optimal.recheck import OPTIMALITY_KEY


def renumbered(schedule: Schedule, permutation: ArrayLike, *, placement: Iterable[Place] | None = None) -> Schedule:
    """Return the schedule with its nodes renumbered: node i becomes node ``permutation[i]``.

    Exact weights stay exact, except in rounds with a null filter. Their irrational weights are defined by distances
    between node numbers, so they become rounded floats; averaging is then exact only numerically, and exactness is not
    claimed. Certificates of optimal weights, node names and, by default, the `placement` are renumbered too. The
    provenance records the old numbers as ``order``: node r was node ``order[r]``.

    Examples
    --------
    >>> from topokit import design
    >>> renumbered(design("path", 3), [1, 0, 2]).round(0).to_dense().round(3).tolist()
    [[0.333, 0.333, 0.333], [0.333, 0.667, 0.0], [0.333, 0.0, 0.667]]
    """
    if np.shape(permutation) != (schedule.nodes,) or not np.array_equal(np.sort(permutation), range(schedule.nodes)):
        raise InputError(f"the permutation must contain each of the nodes 0 to {schedule.nodes - 1} once")
    new_numbers = np.asarray(permutation, dtype=np.int64)
    require_renumberable(schedule)
    order = np.argsort(new_numbers)
    is_changed = (new_numbers != np.arange(new_numbers.size)).any()
    rule = schedule.rule
    if is_changed:
        rule = _renumber_rule(rule, new_numbers)
    provenance = provenance_for_node_subset(schedule.provenance, schedule.nodes, order.tolist())
    provenance |= {"order": order.tolist(), "of": schedule.content_hash}
    if is_changed:
        provenance.pop("packing", None)  # this entry describes the trees' network with the old node numbers
    stored = provenance.get(OPTIMALITY_KEY)
    if isinstance(stored, dict) and "certificate" in stored:
        provenance[OPTIMALITY_KEY] = stored | {
            "certificate": _renumber_certificate(schedule.nodes, stored["certificate"], new_numbers)
        }
    if placement is None and schedule.placement is not None:
        placement = [replace(place, node=int(new_numbers[place.node])) for place in schedule.placement]
    has_filter = isinstance(schedule.rule, Cyclic | Sampled) and any(W.filter for W in schedule.rule.rounds)
    claims = None if has_filter and is_changed else schedule.claims
    return Schedule.of(rule, provenance=provenance, claims=claims, placement=placement)


def validate_pinned_nodes(pinned: Iterable[int], nodes: int) -> IntArray:
    """Validate and return the pinned nodes, which keep their number."""
    pinned_nodes = np.unique(np.array(list(pinned), dtype=np.int64))
    if pinned_nodes.size and not 0 <= pinned_nodes[0] <= pinned_nodes[-1] < nodes:
        raise InputError(f"pinned nodes must be node numbers from 0 to {nodes - 1}")
    return pinned_nodes


def require_renumberable(schedule: Schedule) -> None:
    """Raise `InputError` if the schedule's random rounds depend on the node numbers."""
    if not isinstance(schedule.rule, Cyclic | Sampled | Matchings | Pairwise):
        raise InputError(
            f"{schedule.name} draws its rounds by node number ({schedule.kind}), so it cannot be renumbered; only "
            "cyclic schedules, pairwise schedules, and schedules that draw rounds or matchings from a list can be "
            "renumbered"
        )


def _renumber_rule(rule: Kind, new_numbers: IntArray) -> Kind:
    if isinstance(rule, Trees):
        order = np.argsort(new_numbers)
        number = np.append(new_numbers, -1)  # the root's parent, -1, indexes the last entry and stays -1
        return Trees(Tree(tree.share, tuple(number[np.array(tree.parents)[order]])) for tree in rule.trees)
    if isinstance(rule, Cyclic):
        rows = np.concatenate([new_numbers + copy * rule.nodes for copy in range(rule.copies)])
        rounds = [W.between(W.nodes, rows[W.target], rows[W.source]) for W in rule.rounds]
        return Cyclic(rounds, copies=rule.copies, mixing=rule.mixing)
    if isinstance(rule, Sampled):
        rounds = [W.between(W.nodes, new_numbers[W.target], new_numbers[W.source]) for W in rule.rounds]
        return Sampled(rounds, rule.probabilities, rule.seed, rule.mixing)
    if isinstance(rule, Matchings):
        # Keep the order of the edges, because the random draws depend on it.
        matchings = [new_numbers[edges].tolist() for edges in rule.matchings]
        return Matchings(rule.nodes, matchings, rule.probabilities, rule.weight, rule.seed)
    assert isinstance(rule, Pairwise)
    return Pairwise(rule.nodes, new_numbers[rule.edges].tolist(), rule.rates, rule.seed)


def _renumber_certificate(nodes: int, content: dict[str, Any], new_numbers: IntArray) -> dict[str, Any]:
    old = Certificate.from_dict(nodes, content)
    edges = new_numbers[old.problem.edges]
    if not old.problem.directed:
        edges = np.sort(edges, axis=1)
    order = np.argsort(new_numbers)
    problem = replace(old.problem, edges=edges)
    potentials = None if old.potentials is None else old.potentials[order]
    return Certificate(problem, old.left[order], old.right[order], old.prices[order], potentials).to_dict()
