"""Renumber the nodes of a schedule."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace
from typing import Any

import numpy as np
from numpy.typing import ArrayLike

from topokit.errors import InputError
from topokit.graphs.sketch import for_nodes
from topokit.kinds import Cyclic, Kind, Matchings, Pairwise, Sampled, Tree, Trees
from topokit.matrix import IntArray
from topokit.schedule import Place, Schedule
from topokit.weights.optimal.certificate import Certificate
from topokit.weights.optimal.recheck import KEY


def renumbered(schedule: Schedule, permutation: ArrayLike, *, placement: Iterable[Place] | None = None) -> Schedule:
    """Return the schedule with its nodes renumbered: node i becomes node ``permutation[i]``.

    Exact weights stay exact, except in rounds with a null filter. Their irrational weights are defined by distances
    between node numbers, so they become rounded floats; averaging is then exact only numerically, and exactness is not
    claimed. Certificates of optimal weights, node names and, by default, the `placement` are renumbered too. The
    provenance records the old numbers as ``order``: node r was node ``order[r]``.

    Examples
    --------
    >>> from topokit.designer import design
    >>> renumbered(design("path", 3), [1, 0, 2]).round(0).to_dense().round(3).tolist()
    [[0.333, 0.333, 0.333], [0.333, 0.667, 0.0], [0.333, 0.0, 0.667]]
    """
    if np.shape(permutation) != (schedule.nodes,) or not np.array_equal(np.sort(permutation), range(schedule.nodes)):
        raise InputError(f"the permutation must contain each of the nodes 0 to {schedule.nodes - 1} once")
    new = np.asarray(permutation, dtype=np.int64)
    require_renumberable(schedule)
    order = np.argsort(new)
    moved = (new != np.arange(new.size)).any()
    rule = schedule.rule
    if moved:
        rule = _rule(rule, new)
    provenance = for_nodes(schedule.provenance, schedule.nodes, order.tolist())
    provenance |= {"order": order.tolist(), "of": schedule.content_hash}
    if moved:
        provenance.pop("packing", None)  # this entry describes the trees' network with the old node numbers
    stored = provenance.get(KEY)
    if isinstance(stored, dict) and "certificate" in stored:
        provenance[KEY] = stored | {"certificate": _certificate(schedule.nodes, stored["certificate"], new)}
    if placement is None and schedule.placement is not None:
        placement = [replace(place, node=int(new[place.node])) for place in schedule.placement]
    filtered = isinstance(schedule.rule, Cyclic | Sampled) and any(W.filter for W in schedule.rule.rounds)
    claims = None if filtered and moved else schedule.claims
    return Schedule.of(rule, provenance=provenance, claims=claims, placement=placement)


def checked_pins(pinned: Iterable[int], nodes: int) -> IntArray:
    """Validate and return the pinned nodes, which keep their number."""
    fixed = np.unique(np.array(list(pinned), dtype=np.int64))
    if fixed.size and not 0 <= fixed[0] <= fixed[-1] < nodes:
        raise InputError(f"pinned nodes must be node numbers from 0 to {nodes - 1}")
    return fixed


def require_renumberable(schedule: Schedule) -> None:
    """Raise `InputError` if the schedule's random rounds depend on the node numbers."""
    if not isinstance(schedule.rule, Cyclic | Sampled | Matchings | Pairwise):
        raise InputError(
            f"{schedule.name} draws its rounds by node number ({schedule.kind}), so it cannot be renumbered; only "
            "cyclic schedules, pairwise schedules, and schedules that draw rounds or matchings from a list can be "
            "renumbered"
        )


def _rule(rule: Kind, new: IntArray) -> Kind:
    if isinstance(rule, Trees):
        order = np.argsort(new)
        number = np.append(new, -1)  # the root's parent, -1, indexes the last entry and stays -1
        return Trees(Tree(tree.share, tuple(number[np.array(tree.parents)[order]])) for tree in rule.trees)
    if isinstance(rule, Cyclic):
        rows = np.concatenate([new + copy * rule.nodes for copy in range(rule.copies)])
        rounds = [W.between(W.nodes, rows[W.target], rows[W.source]) for W in rule.rounds]
        return Cyclic(rounds, copies=rule.copies, mixing=rule.mixing)
    if isinstance(rule, Sampled):
        rounds = [W.between(W.nodes, new[W.target], new[W.source]) for W in rule.rounds]
        return Sampled(rounds, rule.probabilities, rule.seed, rule.mixing)
    if isinstance(rule, Matchings):
        # Keep the order of the edges, because the random draws depend on it.
        matchings = [new[edges].tolist() for edges in rule.matchings]
        return Matchings(rule.nodes, matchings, rule.probabilities, rule.weight, rule.seed)
    assert isinstance(rule, Pairwise)
    return Pairwise(rule.nodes, new[rule.edges].tolist(), rule.rates, rule.seed)


def _certificate(nodes: int, content: dict[str, Any], new: IntArray) -> dict[str, Any]:
    old = Certificate.from_dict(nodes, content)
    edges = new[old.problem.edges]
    if not old.problem.directed:
        edges = np.sort(edges, axis=1)
    order = np.argsort(new)
    problem = replace(old.problem, edges=edges)
    potentials = None if old.potentials is None else old.potentials[order]
    return Certificate(problem, old.left[order], old.right[order], old.prices[order], potentials).to_dict()
