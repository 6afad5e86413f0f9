"""Searches that find what a table says; here, because processes can only be given classes of importable modules."""

import time
from dataclasses import dataclass

from topokit.errors import GraphError
from topokit.learned.restarts import RestartResult, ResultCallback


@dataclass(frozen=True)
class Listed:
    """Search k finds graphs of these costs, one after the other, and takes so many seconds before each."""

    costs: tuple[tuple[float, ...], ...]
    seconds: tuple[float, ...]

    def __call__(self, number: int, deadline: float, report: ResultCallback) -> None:
        for k, cost in enumerate(self.costs[number]):
            time.sleep(self.seconds[number])
            if time.monotonic() > deadline:
                return
            report(RestartResult(number, cost, (number, k)))


def unmet(number: int, deadline: float, report: ResultCallback) -> None:
    """Let the first search raise the error of limits that cannot be met."""
    if number == 0:
        raise GraphError("there is none")
    report(RestartResult(number, 1.0, None))
