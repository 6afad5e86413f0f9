"""Optimal mixing weights, with a certificate that bounds their distance from the optimum.

`weights` chooses the method for a `problem`. The solvers are `interior_point` (on `central_path` and `affine`),
`first_order` for larger graphs, `admm` for dense ones, and cvxpy's `sdp` (on `cliques`). Symmetry reduces a problem to
a linear program (`characters`) or to `one_weight`. Each solver returns a `certificate`, which `recheck` verifies from a
schedule file.
`connectivity`, `period` and `on_network` solve other problems by the same interior-point method.
"""

from typing import TYPE_CHECKING

from topokit.system.lazy import attach_lazily
from topokit.system.search import Progress

if TYPE_CHECKING:
    from topokit.weights.optimal import connectivity as connectivity
    from topokit.weights.optimal import weights as weights
    from topokit.weights.optimal.certificate import Certificate
    from topokit.weights.optimal.connectivity import Connectivity, fastest_mixing_process, optimal_rates
    from topokit.weights.optimal.on_network import NetworkWeights, network_weights
    from topokit.weights.optimal.period import PeriodWeights, period_weights
    from topokit.weights.optimal.problem import WeightProblem, weight_problem
    from topokit.weights.optimal.weights import OptimalWeights, optimal_weights
else:
    __getattr__, __dir__ = attach_lazily(
        __name__,
        {
            "certificate": ["Certificate"],
            "connectivity": ["Connectivity", "fastest_mixing_process", "optimal_rates"],
            "on_network": ["NetworkWeights", "network_weights"],
            "period": ["PeriodWeights", "period_weights"],
            "problem": ["WeightProblem", "weight_problem"],
            "weights": ["OptimalWeights", "optimal_weights"],
        },
    )

__all__ = [
    "Certificate",
    "Connectivity",
    "NetworkWeights",
    "OptimalWeights",
    "PeriodWeights",
    "Progress",
    "WeightProblem",
    "fastest_mixing_process",
    "network_weights",
    "optimal_rates",
    "optimal_weights",
    "period_weights",
    "weight_problem",
]
