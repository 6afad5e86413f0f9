"""The steady-state consensus error in training, where gradients move the nodes apart and mixing reunites them.

A node's gradient is modelled as the sum of two terms of unit size: noise, which is drawn independently for each node
and step, and a pull, the constant difference between the node's data and the global data. Training is then a linear
recursion, which is simulated for several directions at once. Exact averaging after every step removes both terms.
"""

from __future__ import annotations

from functools import lru_cache
from math import ceil
from typing import Any, NamedTuple

import numpy as np

from topokit.errors import InputError
from topokit.kinds import Cyclic, Kind

MAX_DIRECTIONS = 16
# Limit on nodes times directions: with thousands of nodes, fewer directions are equally accurate.
MAX_STATE_ENTRIES = 2**16
# A schedule that is far from its steady state after this many rounds is too slow to be chosen anyway.
SIMULATED_ROUNDS = 200


class Disagreement(NamedTuple):
    """The squared steady-state consensus error in training, right after a round, with one local step per round.

    Attributes
    ----------
    noise
        Mean squared distance of a node from the mean that is caused by gradient noise of unit variance.
    pull
        The same distance, caused by constant gradient biases (pulls) with unit mean square and zero sum.
    along
        Mean over the nodes of the product of a node's pull and the deviation that the pulls cause at that node.
    """

    nodes: int
    noise: float
    pull: float
    along: float

    def at_gradients(self, local_steps: int = 1, *, late: bool = False) -> tuple[float, float]:
        """Return the mean squared consensus error at the points where gradients are computed.

        The result has two parts: the error caused by gradient noise, and that caused by heterogeneous data (pulls).

        Parameters
        ----------
        local_steps : int
            Number of steps between two rounds.
        late : bool
            Whether a round mixes the values from before the step, so that communication overlaps with it (AWC).
        """
        H = local_steps
        # With H local steps, the noise variance and the pull per round are H times as large. Gradients are computed 0
        # to H - 1 steps after a round, or one step later if `late` is set.
        steps = np.arange(H)
        if late:
            steps += 1
        noise = H * self.noise + steps.mean() * (1 - 1 / self.nodes)
        pull = H**2 * self.pull + 2 * steps.mean() * H * self.along + (steps**2).mean()
        return float(noise), float(pull)


@lru_cache(maxsize=64)  # the result does not depend on the network
def simulate_disagreement(rule: Kind | None, nodes: int) -> Disagreement:
    """Simulate the squared consensus error that remains in training with the rounds of a schedule.

    Parameters
    ----------
    rule : Kind or None
        The ``rule`` of a schedule with one state per node, or None for exact averaging.
    """
    if rule is None or nodes == 1:
        return Disagreement(nodes, 0.0, 0.0, 0.0)
    if rule.copies > 1:
        raise InputError("cannot simulate a schedule with two states (model copies) per node, such as ceca-2p")
    period: list[Any] = []
    if isinstance(rule, Cyclic):
        period = [W.to_csr() for W in rule.rounds]
    rng = np.random.default_rng(0)
    directions = min(MAX_DIRECTIONS, ceil(MAX_STATE_ENTRIES / nodes))
    pull = rng.standard_normal((nodes, directions))
    pull -= pull.mean(axis=0)
    pull /= np.sqrt((pull**2).mean())
    x = np.zeros((nodes, 2 * directions))  # noise in the first half of the directions, pulls in the second
    total = np.zeros(3)
    for t in range(SIMULATED_ROUNDS):
        W = period[t % len(period)] if period else rule.round(t).to_csr()
        x = W @ (x + np.hstack((rng.standard_normal((nodes, directions)), pull)))
        noise_deviation, pull_deviation = np.hsplit(x - x.mean(axis=0), 2)
        total += (noise_deviation**2).mean(), (pull_deviation**2).mean(), (pull_deviation * pull).mean()
    noise, pulls, along = (total / SIMULATED_ROUNDS).tolist()
    return Disagreement(nodes, noise, pulls, along)
