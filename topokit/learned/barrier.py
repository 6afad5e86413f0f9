"""Local search with a barrier function, which pushes all eigenvalues away from two levels that gradually tighten.

Both ends of the spectrum of a good graph are crowded: a move that pushes one eigenvalue inwards pushes the next one
out. A potential therefore weights all eigenvalues of the Laplacian L, except that of the constant vector, by their
distance from two levels that enclose the spectrum [1]_:

    -log det(L - low I) - log det(high I - L).

Exchanging, adding or removing an edge changes L by a matrix U K U^T of rank at most two. So does swapping the ends of
two edges, which changes L by (e_a - e_y)(e_b - e_x)^T plus its transpose. The resolvents R = (L - level I)^-1 are
computed once, and a few of their entries give the potential after each of thousands of candidate moves:

    det(L + U K U^T - level I) = det(L - level I) det(K) det(K^-1 + U^T R U),

If det(K) det(K^-1 + U^T R U) is positive at both levels, the spectrum stays between the levels. Applying a move changes
each resolvent by a matrix of rank two.

Each step picks one move, usually the best (heat bath: the largest gain after adding Gumbel noise). Every few steps, the
ends of the spectrum are recomputed and the levels follow them, at a distance that shrinks and grows again in cycles.
All edges have weight 1 during the moves, because graphs that mix fast with unit weights also mix fast with other
weights. The actual cost is computed after the moves.

.. [1] J. Batson, D. A. Spielman, N. Srivastava, "Twice-Ramanujan sparsifiers", SIAM Journal on Computing 41(6), 2012
   (barrier functions of resolvents, for edges with weights).
"""

from __future__ import annotations

import math
import time
from collections.abc import Iterator

import numpy as np

from topokit.learned.limits import Limits
from topokit.learned.moves import Moves, State, candidate_moves
from topokit.learned.objectives import Objective
from topokit.matrix import FloatArray, IntArray

WIDE, NARROW = 0.15, 0.01  # slack of the levels at the beginning of a cycle and at its end
HOT, COLD = 0.5, 0.005  # temperature in units of the potential, at the beginning of a cycle and at its end
COOLER = 16  # above this number of nodes, a cycle starts at a lower temperature
CYCLE = 60  # evaluations of the spectrum per cycle
MOST_MOVES = 6000  # candidate moves of each kind per step
SELDOM = 4  # optimal weights are computed at every fourth evaluation of the spectrum
BETTER = 1e-9  # smallest relative decrease of the cost that counts as an improvement
FAR = 1e-12  # determinant ratios below this count as 0


def barrier_search(
    objective: Objective,
    start: State,
    limits: Limits,
    rng: np.random.Generator,
    *,
    cycles: int,
    wide: float = WIDE,
    bound: float = -math.inf,
    deadline: float = math.inf,
) -> Iterator[tuple[State, float]]:
    """Run a local search from a connected graph, and yield the initial graph and every improvement with its cost.

    The search ends after `cycles` annealing cycles in a row without improvement, when the cost reaches `bound`, or at
    the deadline. At the start of each cycle, the barrier levels leave a slack of `wide` times the spectral gap.
    """
    state, least = start, math.inf
    # Moves between two evaluations of the spectrum. Optimal weights take milliseconds, so they get more moves.
    steps = max(1, start.nodes // 48) if objective.fixed else 4
    at_most = bound + BETTER * max(abs(bound), 1) if math.isfinite(bound) else bound
    idle = 0
    hot = max(COLD, HOT * min(1.0, (COOLER / start.nodes) ** 2))
    while idle < cycles:
        idle += 1
        for k in range(CYCLE):
            low, high = state.ends()
            looked = objective.fixed or k % SELDOM == SELDOM - 1 or least == math.inf
            cost = objective.cost(state, low, high) if looked else math.inf
            if cost < least - BETTER * max(abs(cost), BETTER):
                least, idle = cost, 0
                yield state, cost
            if cost <= at_most or time.monotonic() > deadline:
                return
            done = k / (CYCLE - 1)
            slack = wide * (NARROW / wide) ** done
            temperature = hot * (COLD / hot) ** done
            barrier = Barrier(state.laplacian(), *objective.levels(low, high, slack))
            for _ in range(steps):
                moves = candidate_moves(state, limits, rng, MOST_MOVES)
                gains = barrier.gains(moves) + temperature * rng.gumbel(size=len(moves))
                if gains.max(initial=-math.inf) == -math.inf:  # every move would push an eigenvalue across a level
                    break
                move = moves[gains.argmax()]
                barrier.apply(move)
                state = state.after(move)


class Barrier:
    """A log-determinant barrier on a Laplacian's spectrum, which scores candidate changes of unit-weight edges.

    The barrier stores the resolvents (L - level I)^-1 at two levels: `low`, below mu_2, and `high`, above mu_n. Pass
    None for a level if the objective does not depend on that end of the spectrum.
    """

    def __init__(self, laplacian: FloatArray, low: float | None, high: float | None) -> None:
        identity = np.eye(len(laplacian))
        levels = [level for level in (low, high) if level is not None]
        # The constant vector drops out of every difference between nodes.
        self.resolvents = [np.asarray(np.linalg.inv(laplacian - x * identity), dtype=np.float64) for x in levels]

    def gains(self, moves: Moves) -> FloatArray:
        """Return the decrease of the barrier function for each move; -inf if an eigenvalue would cross a level."""
        a, b, x, y, swap = _change(moves)
        total = np.zeros(len(moves))
        for R in self.resolvents:
            own = R.diagonal()
            one, other = own[a] + own[b] - 2 * R[a, b], own[x] + own[y] - 2 * R[x, y]
            both = R[a, x] - R[a, y] - R[b, x] + R[b, y]
            # det(L + U K U^T - level I) / det(L - level I)
            ratio = np.where(swap, (1 + both) ** 2 - one * other, (1 - one) * (1 + other) + both**2)
            with np.errstate(divide="ignore"):
                total += np.log(np.where(ratio > FAR, ratio, 0.0))
        return total

    def apply(self, move: IntArray) -> None:
        """Apply a move to the stored resolvents, by a rank-two update."""
        a, b, x, y, swap = (part[0] for part in _change(move[None]))
        for R in self.resolvents:
            columns = np.stack((R[a] - R[b], R[x] - R[y]), axis=1)
            middle = np.stack((columns[a] - columns[b], columns[x] - columns[y]))
            middle += np.array([[0.0, 1.0], [1.0, 0.0]]) if swap else np.diag([-1.0, 1.0])
            R -= columns @ np.linalg.solve(middle, columns.T)


def _change(moves: Moves) -> tuple[np.ndarray, ...]:
    """Return the nodes a, b, x, y of U's columns e_a - e_b and e_x - e_y, and whether each move is a swap."""
    swap = moves[:, 1, 0] >= 0
    nodes = np.maximum(moves, 0).reshape(-1, 8).T  # a missing edge becomes (0, 0), whose column e_0 - e_0 is zero
    return (*np.where(swap, nodes[[0, 3, 1, 2]], nodes[[0, 1, 4, 5]]), swap)
