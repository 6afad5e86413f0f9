"""The worst-case contraction over several periods, which determines the spectral gap if a period is not normal.

One period of such a schedule says little: a round of de Bruijn can leave the error as it is, yet log2(n) rounds remove
it. Norms of powers show this, and unlike the eigenvalues, they can be computed accurately.
"""

from __future__ import annotations

from functools import cache

from topokit.convergence.averaging import prove_exact_averaging
from topokit.convergence.consensus import ROUNDING_SLACK, smallest_integer_where
from topokit.convergence.lower_bounds import DIVERGENCE_FACTOR, steps_of_slow_start
from topokit.convergence.proofs.numerical import contraction_norm
from topokit.errors import ConvergenceError
from topokit.spectral.periods import Rounds, centred
from topokit.spectral.products import MIN_UNSCALED_ERROR

MAX_WORK_PER_PASS = 3e7  # limit on the multiplications of one pass through the periods
MAX_PASSES_PER_NORM = 200  # limit on the passes for one norm, which usually takes half as many
WORK_PER_ROUND = 5000  # fixed cost of a round, in multiplications


def sustained_contraction(rounds: Rounds, factor: float) -> tuple[float, bool]:
    """Return ||P^k - J||_2^(1/(k tau)) without forming the product P, and whether that norm is at most 1/factor.

    k is the smallest number of periods for which it is, or else the largest within the limit on the work. Raises
    `ConvergenceError` if a norm takes too long.

    Examples
    --------
    >>> from topokit import design
    >>> sustained_contraction(design("de-bruijn", 64).rounds, 1000)
    (0.0, True)
    """
    nodes = rounds[0].nodes
    limit = ROUNDING_SLACK / factor
    affordable_periods = int(MAX_WORK_PER_PASS / sum(W.nonzeros + WORK_PER_ROUND for W in rounds))
    # With one peer, a value spreads in log2(n) rounds.
    max_periods = max(affordable_periods, nodes.bit_length() // len(rounds) + 1)

    @cache
    def norm(periods: int) -> float:
        contraction = contraction_norm(
            list(rounds) * periods, max_work=MAX_PASSES_PER_NORM * max_periods * sum(W.nonzeros for W in rounds)
        )
        if contraction is None:
            raise ConvergenceError(f"the norm of {periods} periods takes too long to compute")
        return contraction

    period = centred(rounds)
    too_few = steps_of_slow_start(lambda _: period, nodes, limit, max_periods) - 1

    def is_decided(extra_periods: int) -> bool:
        """Return whether the search can stop: the work is used up, or the norm is small enough or has diverged."""
        periods = too_few + extra_periods
        return periods >= max_periods or not limit < norm(periods) < DIVERGENCE_FACTOR

    extra_periods_needed = smallest_integer_where(is_decided, 2 * max_periods)
    periods = max_periods if extra_periods_needed is None else too_few + extra_periods_needed
    final_norm = norm(periods)
    return contraction_per_round_over_periods(rounds, periods, final_norm), final_norm <= limit


def contraction_per_round_over_periods(rounds: Rounds, periods: int, norm: float) -> float:
    """Return the contraction per round over several periods, given their norm as a plain product computes it."""
    if norm > MIN_UNSCALED_ERROR:
        return float(norm ** (1 / periods / len(rounds)))
    # The last period has either removed the error, or made it so small that `norm` may be a rounding error.
    proof = prove_exact_averaging(list(rounds) * periods, max_work=MAX_PASSES_PER_NORM * MAX_WORK_PER_PASS)
    if proof:
        return 0.0
    if proof.norm is None or not proof.norm.accurate:
        raise ConvergenceError(f"the norm of {periods} periods is lost in rounding errors")
    return proof.norm.per_round
