"""Registered rules that turn a connected graph into a mixing matrix.

Degree-based rules produce exact fractions. The Metropolis rule ("local-degree" in [1]_) and the max-degree rule each
have two conventions, which have separate names here: [1]_ and [2]_ divide by a degree, while [3]_ and the decentralized
learning literature divide by the degree plus one.

``fdla`` has the smallest SLEM of all symmetric weights, and ``fmmc`` the smallest of all nonnegative symmetric weights.
``sdp`` solves the problem of ``fdla`` with cvxpy. The schedule contains the proof
(`topokit.weights.optimal`).

.. [1] L. Xiao, S. Boyd, "Fast linear iterations for distributed averaging", Systems & Control Letters 53, 2004.
.. [2] S. Boyd, P. Diaconis, L. Xiao, "Fastest mixing Markov chain on a graph", SIAM Review 46(4), 2004.
.. [3] L. Xiao, S. Boyd, S.-J. Kim, "Distributed average consensus with least-mean-square deviation", Journal of
   Parallel and Distributed Computing 67(1), 2007.

For directed graphs, use ``balanced`` (rows and columns sum to 1) or ``push-sum`` (only the columns sum to 1).
"""

from topokit.weights.by_degree import (
    laplacian_weights,
    max_degree_plus_one_weights,
    max_degree_weights,
    metropolis_boyd_weights,
    metropolis_hastings_weights,
    neighbour_mean_weights,
    uniform_weights,
)
from topokit.weights.directed import balanced_weights, push_sum_weights
from topokit.weights.given import given_weights
from topokit.weights.smallest_slem import auto_weights, fdla_weights, fmmc_weights, sdp_weights

__all__ = [
    "auto_weights",
    "balanced_weights",
    "fdla_weights",
    "fmmc_weights",
    "given_weights",
    "laplacian_weights",
    "max_degree_plus_one_weights",
    "max_degree_weights",
    "metropolis_boyd_weights",
    "metropolis_hastings_weights",
    "neighbour_mean_weights",
    "push_sum_weights",
    "sdp_weights",
    "uniform_weights",
]
