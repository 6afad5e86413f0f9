"""The gain of the drift correction, which follows from a schedule's spectrum.

Nodes with different data drift apart between rounds. Each node learns a correction d from what the rounds undo:

    y = x + d,    x+ = W y,    d+ = (1 - leak) d + gain (W y - y)

Exact diffusion has the gain 1 and no leak. That is unstable on most directed and changing schedules, so the gain here
is a fraction of the largest one for which this linear system is stable.

Along an eigenvector of a symmetric W with the eigenvalue l, the system has the determinant (1 - leak) l and the trace
l + 1 - leak - gain (1 - l). It is stable for gain < (2 - leak)(1 + l)/(1 - l). Other schedules are simulated.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from math import ceil

import numpy as np
from scipy import sparse

from topokit.convergence.stability import MOST_STEPS, TARGET, Scaling, scaling_for, smallest_eigenvalue
from topokit.errors import InputError
from topokit.kinds import Kind
from topokit.matrix import FloatArray
from topokit.spectral import is_symmetric

LEAK = 0.02
LEAST_LIMIT = 4 * LEAK  # a smaller gain corrects little, and its instability grows too slowly to be simulated
MOST_LIMIT = 2.0  # half of it is the gain of exact diffusion
TRIED_GAINS = np.geomspace(LEAST_LIMIT, MOST_LIMIT, 32).round(3)
DRAWN_ROUNDS = 100  # of a random schedule; the simulation repeats them
SIMULATED_STEPS = 300  # in each half of a simulation
GROWTH = 1.2  # of the disagreement in the second half, above which a gain counts as unstable
ROUNDING = 1e-9  # a smaller disagreement has vanished


class UncorrectableError(InputError):
    """The drift correction does not work on a schedule."""


@dataclass(frozen=True)
class DriftRule:
    """The scaling of a schedule's weights, and the largest gain that is stable with the scaled weights."""

    scaling: Scaling
    limit: float

    def gain(self, *, overlaps: bool = False, adaptive: bool = False) -> float:
        """Return the gain for rounds that block or overlap, with SGD or an adaptive optimizer such as Adam."""
        # An overlapped step shares the stability margin with the correction, and Adam's steps use most of it.
        return self.limit / (6 if overlaps and adaptive else 2)


def drift_rule(rule: Kind, name: str, *, scale_weights: bool = True) -> DriftRule:
    """Return how the trainer corrects drift on a schedule.

    Parameters
    ----------
    rule : Kind
        Doubly stochastic rounds, with one copy of the model per node.
    name : str
        The schedule's name, for the error message.
    scale_weights : bool
        Whether to raise the smallest eigenvalue to -1/3 first, which allows a larger gain.

    Raises
    ------
    UncorrectableError
        If no useful gain is stable.

    Examples
    --------
    >>> from topokit import design
    >>> drift_rule(design("ring", 8).rule, "ring").gain()
    0.495
    """
    scaling = scaling_for(rule, TARGET, TARGET) if scale_weights else Scaling()
    limit = largest_gain(rule, scaling.scale)
    if limit < LEAST_LIMIT:
        advice = (
            "train without it, or use a fixed undirected graph or 'one-peer-exponential'"
            if scale_weights
            else "turn on the scaling of the weights"
        )
        raise UncorrectableError(f"the drift correction is unstable on {name}, even with a small gain; {advice}")
    return DriftRule(scaling, limit)


def largest_gain(rule: Kind, scale: float = 1.0, leak: float = LEAK) -> float:
    """Return the largest gain, up to 2, for which the correction is stable with the weights I + scale (W - I).

    The result has few digits, so that ranks agree on it although their processors round differently. A simulation
    finds it to within about 10 %, and returns 0 if it is below `LEAST_LIMIT`.

    Examples
    --------
    >>> from topokit import design
    >>> largest_gain(design("hypercube", 16).rule, leak=0)
    0.5
    """
    if rule.period == 1 and is_symmetric(rule.round(0)):
        smallest = min(1 - scale * (1 - smallest_eigenvalue(rule.round(0))), 0.5)  # above that, all gains are stable
        return min(round((2 - leak) * (1 + smallest) / (1 - smallest), 3), MOST_LIMIT)
    identity = sparse.eye_array(rule.nodes, format="csr")
    count = min(rule.period or DRAWN_ROUNDS, MOST_STEPS)
    changes = [scale * (rule.round(t).to_csr() - identity) for t in range(count)]
    halfway, last = _disagreements(changes * ceil(SIMULATED_STEPS / count), leak)
    is_stable = np.isfinite(last) & (last <= GROWTH * halfway + ROUNDING)
    if rule.period is None:
        is_stable &= _limit_with_pauses(changes) >= TRIED_GAINS
    return float(TRIED_GAINS[np.logical_and.accumulate(is_stable)].max(initial=0))


def _limit_with_pauses(changes: Sequence[sparse.csr_array]) -> float:
    """Return the limit in mean square for two nodes that average as rarely as the least active node.

    A correction overshoots during a long random pause. Such pauses are too rare for the simulation to show them.
    """
    activity = np.mean([matrix.diagonal() != 0 for matrix in changes], axis=0).min()
    return float(2 * activity / (2 - activity))


def _disagreements(changes: Sequence[sparse.csr_array], leak: float) -> list[FloatArray]:
    """Simulate all `TRIED_GAINS`. Return the norms of their states after one and two passes over the matrices W - I."""
    noise = np.random.RandomState(0)  # unlike a Generator, it draws the same numbers in all versions of NumPy
    start = noise.standard_normal((changes[0].shape[0], 1))
    x = np.tile(start - start.mean(), len(TRIED_GAINS))
    d = np.zeros_like(x)
    norms = []
    with np.errstate(over="ignore", invalid="ignore"):
        for _ in range(2):
            for matrix in changes:
                x += d
                change = matrix @ x
                x += change
                d *= 1 - leak
                d += TRIED_GAINS * change
            norms.append(np.linalg.norm(np.vstack([x, d]), axis=0))
    return norms
