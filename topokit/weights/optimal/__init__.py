"""Optimal mixing weights, with proof of how near to the optimum they are.

=================  ======================================================================================
`weights`          from a graph to optimal weights: which method suits, when it stops, and what is kept
`problem`          what is asked for: edges, signs, bounds, self-loops
`certificate`      a bound from below that anyone can compute again, and `recheck` it from a schedule file
`one_weight`       closed forms: the best common weight of all edges, and others that have to be beaten
`characters`       circulant graphs, tori, hypercubes: a linear program
`interior_point`   any graph up to some thousand edges, to ten digits
`first_order`      larger graphs
`sdp`              the same problems through cvxpy
`connectivity`     the largest algebraic connectivity within linear limits; rates of asynchronous gossip
`period`           weights for all rounds of a period
`on_network`       weights that agree soonest on a network
`central_path`     the interior-point method itself, for any matrices that are affine in weights
`affine`           these matrices: Laplacians of edges, and what the norm of a matrix takes
=================  ======================================================================================
"""

from topokit.search import Progress
from topokit.weights.optimal.certificate import Certificate
from topokit.weights.optimal.connectivity import Connectivity, fastest_mixing_process, optimal_rates
from topokit.weights.optimal.on_network import NetworkWeights, network_weights
from topokit.weights.optimal.period import PeriodWeights, period_weights
from topokit.weights.optimal.problem import WeightProblem, weight_problem
from topokit.weights.optimal.weights import OptimalWeights, optimal_weights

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
