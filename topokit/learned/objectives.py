"""The objectives of learned graphs: costs that are minimised, and the levels of their barriers."""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import lru_cache

import numpy as np

from topokit.errors import InputError
from topokit.graphs.adjacency import adjacency_of_edges
from topokit.learned.moves import EdgeListGraph, GraphBatch
from topokit.weights.optimal.solve import optimal_weights

SLEM_TOLERANCE = 1e-5  # during the search, the SLEM of optimal weights is computed to this certified accuracy
# The objectives that are the SLEM with these weights.
SLEM_OBJECTIVES = ("laplacian", "metropolis-hastings", "fmmc", "fdla")


@dataclass(frozen=True)
class GraphObjective:
    """An objective of the graph search, expressed as a cost to minimise.

    `cost_from_eigenvalues` computes the cost from mu_2 and mu_n, the second smallest and the largest eigenvalue of the
    weighted Laplacian. `weights` is the weighting for schedules on graphs that were learned with this objective.
    """

    name: str
    summary: str
    cost_from_eigenvalues: Callable[[float, float], float] = field(repr=False)
    weights: str = "laplacian"

    @property
    def has_fixed_weights(self) -> bool:
        """Whether the weights of a graph are known without optimising them."""
        return self.weights not in ("fmmc", "fdla")

    def cost(self, state: EdgeListGraph) -> float:
        """Return the cost of a graph, which is infinite if the graph is disconnected."""
        return self.costs(GraphBatch.of(state))[0]

    def costs(self, batch: GraphBatch) -> list[float]:
        """Return the cost of each graph of a batch."""
        weighted_ends = batch.extreme_eigenvalues
        if self.weights == "metropolis-hastings":
            weighted_ends = batch.metropolis_extreme_eigenvalues()
        costs = []
        for index, (low, high) in enumerate(batch.extreme_eigenvalues):
            if low <= 1e-9 * high:
                costs.append(math.inf)
            elif self.has_fixed_weights:
                costs.append(self.cost_from_eigenvalues(*weighted_ends[index]))
            else:
                costs.append(_optimal_slem(batch.nodes, batch[index].edges.tobytes(), self.name))
        return costs

    def barrier_levels(self, low: float, high: float, slack: float) -> tuple[float, ...]:
        """Return the two barrier levels, just below `low` (mu_2) and just above `high` (mu_n).

        If an eigenvalue reached its level, the spectral gap would shrink by the fraction `slack`. There is no upper
        level if the objective does not depend on mu_n.
        """
        if self.name == "fiedler":
            return (low * (1 - slack),)
        slem = (high - low) / (high + low)
        slem += slack * (1 - slem)
        ratio = (1 - slem) / (1 + slem)
        return high * ratio, low / ratio

    def value_from_cost(self, cost: float) -> float:
        """Convert a cost to the value of the objective."""
        return -cost if self.name == "fiedler" else cost

    def displayed_value(self, cost: float) -> float:
        """Convert a cost to the number that texts show, which is the spectral gap in place of a SLEM."""
        if self.name in SLEM_OBJECTIVES:
            return 1 - cost
        return self.value_from_cost(cost)


@lru_cache(maxsize=20_000)  # the search often revisits small graphs
def _optimal_slem(nodes: int, edges: bytes, name: str) -> float:
    adjacency = adjacency_of_edges(nodes, np.frombuffer(edges, dtype=np.int64).reshape(-1, 2))
    optimal = optimal_weights(adjacency, "fmmc" if name == "fmmc" else "fdla", width=SLEM_TOLERANCE)
    if optimal.stopped == "interrupt":  # optimal_weights catches Ctrl-C, so raise it again
        raise KeyboardInterrupt
    return optimal.slem


def _slem_from_eigenvalues(low: float, high: float) -> float:
    return max(1 - low, high - 1)


SPECTRAL_OBJECTIVES = {
    objective.name: objective
    for objective in (
        # The best constant is 2/(mu_2 + mu_n) (Xiao, Boyd 2004).
        GraphObjective(
            "laplacian", "SLEM with Laplacian weights, the best constant", lambda low, high: (high - low) / (high + low)
        ),
        GraphObjective(
            "metropolis-hastings",
            "SLEM with Metropolis-Hastings weights",
            _slem_from_eigenvalues,
            "metropolis-hastings",
        ),
        GraphObjective("fiedler", "Fiedler value (maximised)", lambda low, high: -low),
        GraphObjective(
            "eigenratio",
            "largest eigenvalue of the Laplacian over the Fiedler value",
            lambda low, high: high / low if low > 0 else math.inf,
        ),
        # tau/p = 1/(1 - SLEM^2) of decentralized SGD (Koloskova et al. 2020).
        GraphObjective(
            "mixing-time",
            "effective mixing time tau/p with Laplacian weights",
            lambda low, high: (high + low) ** 2 / (4 * high * low) if low > 0 else math.inf,
        ),
    )
}
OBJECTIVES = (*SPECTRAL_OBJECTIVES, "fmmc", "fdla")


def objective_by_name(name: str) -> GraphObjective:
    """Return an objective by its name."""
    if name not in OBJECTIVES:
        raise InputError(f"unknown objective {name!r}; known: {', '.join(OBJECTIVES)}")
    return SPECTRAL_OBJECTIVES.get(name) or GraphObjective(
        name, f"SLEM with {name.upper()} weights", _slem_from_eigenvalues, name
    )
