"""Cheap lower bounds on the cost of consensus, for schedules that are expensive to measure."""

from __future__ import annotations

from itertools import cycle, islice

import numpy as np

from topokit.spectral import centred
from topokit.spectral.periods import Rounds

POWER_ITERATIONS = 4
ROUNDING_MARGIN = 1 + 1e-6  # keeps rounding errors from deciding


def error_stays_above(rounds: Rounds, steps: int, limit: float) -> bool:
    """Return whether some initial values keep more than `limit` of their consensus error after `steps` rounds.

    A few steps of the power method look for such values. True is therefore certain, whereas False proves nothing.

    Examples
    --------
    >>> from topokit.topologies import one_peer_exponential
    >>> [error_stays_above(one_peer_exponential(16), steps, 0.001) for steps in (3, 4)]
    [True, False]
    """
    if steps == 0:
        return limit < 1
    apply, transposed = centred(list(islice(cycle(rounds), steps)))
    values = np.random.default_rng(0).standard_normal(rounds[0].nodes)
    for _ in range(POWER_ITERATIONS):
        error = apply(values / (np.linalg.norm(values) or 1))
        if np.linalg.norm(error) > ROUNDING_MARGIN * limit:
            return True
        values = transposed(error)
    return False


def min_mean_degree(nodes: int, expected_contraction: float) -> float:
    """Return a lower bound on the expected peers per node of doubly stochastic random rounds.

    A row with d peers sums to 1, so its squares sum to at least 1/(d + 1). By convexity, the trace of E[W^T W] is at
    least n/(mean d + 1). That trace is also at most 1 + (n - 1) times the expected contraction.

    Examples
    --------
    >>> min_mean_degree(8, 0.0), min_mean_degree(8, 1.0)
    (7.0, 0.0)
    """
    return nodes / (1 + (nodes - 1) * expected_contraction) - 1
