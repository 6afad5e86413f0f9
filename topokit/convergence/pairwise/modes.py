"""Upper bounds on the rounds and steps of large pairwise schedules, from one number per eigenvector of the Laplacian L.

Only the term E[d d^T Q d d^T] / 4 of `moments` couples these modes. It is at most L times the largest d^T Q d / 4 of an
edge, which is called the level here. With that replacement, the form stays diagonal, and above the true one.
"""

from __future__ import annotations

from functools import cache

import numpy as np
from scipy.linalg import expm

from topokit.convergence.consensus import smallest_integer_where
from topokit.convergence.pairwise.clocks import AcidPairs
from topokit.convergence.pairwise.moments import AcidMoment, factors_after, with_poisson_rounds
from topokit.errors import ConvergenceError
from topokit.graphs.adjacency import weighted_laplacian
from topokit.kinds import Pairwise
from topokit.matrix import FloatArray

MAX_NODES_TIMES_EDGES = 10_000_000
# The level is constant in an interval. More intervals would make the bounds slightly tighter.
NUM_PLAIN_INTERVALS = 100
NUM_ACID_INTERVALS = 500


def can_bound_by_modes(rule: Pairwise) -> bool:
    """Return whether the graph is small enough."""
    return rule.nodes * len(rule.edges) <= MAX_NODES_TIMES_EDGES


def _laplacian_modes(rule: Pairwise) -> tuple[FloatArray, FloatArray]:
    """Return the positive eigenvalues of L, and the squared difference of each eigenvector along each edge."""
    values, vectors = np.linalg.eigh(weighted_laplacian(rule.nodes, rule.edges, rule.chances).toarray())
    u, v = rule.edges.T
    return values[1:], (vectors[u, 1:] - vectors[v, 1:]) ** 2


def bound_plain_pairs(rule: Pairwise, target: float, fewest: int) -> tuple[int, float]:
    """Bound the rounds and the steps until the squared error reaches the target, given a lower bound on the rounds."""
    values, edge_squares = _laplacian_modes(rule)
    changes = -values.clip(max=1)
    rounds = _bound_plain_rounds(changes, edge_squares, target, fewest)
    mean_rounds = _bound_plain_rounds(with_poisson_rounds(changes), edge_squares, target, fewest)
    return rounds, mean_rounds / rule.averagings_per_step


def _bound_plain_rounds(changes: FloatArray, edge_squares: FloatArray, target: float, fewest: int) -> int:
    """Bound the rounds, each of which changes a mode's distance from the level by its entry of `changes`.

    Each mode approaches the level from above. The level therefore only falls, and an earlier one also gives a bound.
    The bound is tightest on slow graphs, for which the exact moment costs the most.
    """
    squares = np.ones(len(changes))
    rounds = 0
    while True:
        level = (edge_squares @ squares).max() / 4
        # The level falls fastest at the start.
        interval = 1 + min(rounds // 4, fewest // NUM_PLAIN_INTERVALS)
        later = level + (squares - level) * factors_after(changes, interval)
        if later.max() <= target:
            break
        squares = later
        rounds += interval
    rest = smallest_integer_where(
        lambda k: level + ((squares - level) * factors_after(changes, k)).max() <= target, interval
    )
    return rounds + (rest or interval)


def bound_acid_pairs(rule: AcidPairs, target: float, likely_rounds: int) -> tuple[int, float]:
    """Like `bound_plain_pairs`, with A²CiD²."""
    if not can_bound_by_modes(rule):
        raise ConvergenceError(f"with A2CiD2, the nodes times the edges may be at most {MAX_NODES_TIMES_EDGES:,}")
    values, edge_squares = _laplacian_modes(rule)
    moment = AcidMoment(rule)
    # The state of a mode consists of the four entries of its form, and the level.
    one_side = -np.outer([1, 1], moment.gains) / 2
    change = np.zeros((5, 5))
    change[:4, :4] = np.kron(one_side, np.eye(2)) + np.kron(np.eye(2), one_side)
    change[:4, 4] = 1
    changes = values[:, None, None] * change
    one_round = np.append(moment.decay_between_rounds, 1)[:, None] * (np.eye(5) + changes)
    mean_round = expm(changes - np.diag(np.append(moment.block_decay_rates, 0)) / moment.rate)
    rounds = _bound_acid_rounds(one_round, moment.gains, edge_squares, target, likely_rounds)
    mean_rounds = _bound_acid_rounds(mean_round, moment.gains, edge_squares, target, likely_rounds)
    return rounds, mean_rounds / moment.rate


def _bound_acid_rounds(
    one_round: FloatArray, gains: FloatArray, edge_squares: FloatArray, target: float, likely_rounds: int
) -> int:
    """Like `_bound_plain_rounds`, with a matrix per mode. The level can rise, so an interval uses its higher end."""

    def edge_levels(forms: FloatArray) -> FloatArray:
        return np.asarray(edge_squares @ (forms @ np.kron(gains, gains)) / 4)

    @cache
    def effects_of(interval: int) -> tuple[FloatArray, FloatArray, FloatArray]:
        """Return the map of the forms, and what a level of 1 adds to the forms and to the edges' levels."""
        power = np.linalg.matrix_power(one_round, interval)
        return power[:, :4, :4], power[:, :4, 4], edge_levels(power[:, :4, 4])

    forms = np.ones((len(one_round), 4))
    levels = edge_levels(forms)
    rounds = 0
    while rounds < 10 * likely_rounds:  # the theorem of A²CiD² allows about twice the likely rounds
        interval = 1 + min(rounds // 8, likely_rounds // NUM_ACID_INTERVALS)
        transition, added_forms, added_levels = effects_of(interval)
        forms = np.einsum("kij,kj->ki", transition, forms)
        remaining_levels = edge_levels(forms)
        level = max(levels.max(), (remaining_levels / (1 - added_levels)).max())
        forms += level * added_forms
        levels = remaining_levels + level * added_levels
        rounds += interval
        if forms[:, 0].max() <= target:
            return rounds
    raise ConvergenceError("with A2CiD2, the bound on the error does not fall")
