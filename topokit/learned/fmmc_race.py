"""Decide which graph has the largest gap with fmmc weights, from bounds that are tightened only as far as needed."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from topokit.learned.objectives import SLEM_TOLERANCE
from topokit.matrix import IntArray
from topokit.system.search import Search
from topokit.weights.optimal.certificate import SolverIterate
from topokit.weights.optimal.methods import solver_iterates
from topokit.weights.optimal.problem import WeightProblem
from topokit.weights.optimal.time_limit import NoTimeError

ROUNDING = 1e-12  # of bounds that are exact, as those of symmetric graphs are


class Contender:
    """A connected graph, with bounds on its SLEM with fmmc weights.

    Attributes
    ----------
    lower, upper : float
        The bounds. Some weights are known to reach `upper`.
    is_settled : bool
        Whether the bounds are final: they agree within the tolerance, or the solver or its time has ended.
    """

    def __init__(self, nodes: int, edges: IntArray, deadline: float, upper: float = 1.0) -> None:
        self.edges = edges
        self.lower = 0.0
        self.upper = upper
        self.is_settled = False
        self._iterates = _iterates(WeightProblem(nodes, edges, nonnegative=True, self_weights="nonnegative"), deadline)

    def tighten(self) -> None:
        """Take one step of the solver."""
        iterate = next(self._iterates, None)
        if iterate is not None:
            self.lower = max(self.lower, iterate.lower)
            self.upper = min(self.upper, iterate.upper)
        self.is_settled = iterate is None or self.upper - self.lower <= SLEM_TOLERANCE * (1 - self.upper)

    def slem(self) -> float:
        """Return the final upper bound."""
        while not self.is_settled:
            self.tighten()
        return self.upper


def _iterates(problem: WeightProblem, deadline: float) -> Iterator[SolverIterate]:
    search: Search[SolverIterate] = Search(deadline)
    if search.timed_out:
        return
    try:
        for _, iterate in solver_iterates(problem, "auto", search, SLEM_TOLERANCE):
            yield iterate
            if search.timed_out:
                return
    except NoTimeError:
        return


def unbeaten(contenders: Sequence[Contender]) -> list[Contender]:
    """Tighten bounds until one graph is proved best or none can be tightened, and return those that may be best.

    Examples
    --------
    >>> import math, numpy as np
    >>> star = Contender(4, np.array([[0, 1], [0, 2], [0, 3]]), math.inf)
    >>> path = Contender(4, np.array([[0, 1], [1, 2], [2, 3]]), math.inf)
    >>> unbeaten([path, star]) == [star]
    True
    """
    while True:
        best_upper = min(each.upper for each in contenders)
        contenders = [each for each in contenders if min(each.lower, each.upper) <= best_upper + ROUNDING]
        unsettled = [each for each in contenders if not each.is_settled]
        if len(contenders) == 1 or not unsettled:
            return contenders
        max(unsettled, key=lambda each: each.upper - each.lower).tighten()
