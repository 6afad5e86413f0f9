"""MATCHA: matchings of a graph that are active with chosen probabilities, so that a round costs a part of the graph.

A graph is decomposed into matchings, whose exchanges can all happen at the same time. Given how many of them may be
active on average (the budget), their probabilities are chosen such that the expected graph is connected best, and then
the mixing weight such that a round contracts best in expectation.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import numpy as np
from scipy import optimize, sparse

from topokit.errors import ConvergenceError, InputError
from topokit.graphs.adjacency import adjacency_of_edges, weighted_laplacian
from topokit.graphs.edge_colouring import decompose
from topokit.graphs.messages import require_connected
from topokit.kinds import Matchings
from topokit.matrix import FloatArray, Graph
from topokit.registry import Promise, topology
from topokit.sizes import MATCHA
from topokit.topologies.common import six_decimals
from topokit.topologies.underlying import graph_obstacle, underlying_graph
from topokit.weights.optimal.connectivity import ConnectivityProblem, connectivity_remark, maximal_connectivity

TOLERANCE = 1e-8  # on the optimum, relative to it; nearer to it, rounding errors grow in what is the centre
ACCEPTED = 1e-4  # the same, where rounding errors allow no better
ROUNDING = 1e-13  # on eigenvalues, relative to the largest degree


def _connected(matchings: Sequence[Any], nodes: int, probabilities: Sequence[float]) -> Matchings:
    """Refuse what are no matchings, or do not connect the nodes."""
    kind = Matchings(nodes, matchings, probabilities, 1, seed=0)
    require_connected(adjacency_of_edges(nodes, kind.edges[kind.chances > 0]))
    return kind


def _require_budget(budget: float) -> None:
    if not 0 < budget <= 1:
        raise InputError(f"budget must be more than 0 and at most 1 (all matchings active), got {budget}")


def activation_probabilities(matchings: Sequence[Any], nodes: int, budget: float) -> tuple[FloatArray, float, float]:
    """Choose the probabilities p of M matchings that maximise mu_2(sum_j p_j L_j) subject to sum_j p_j <= budget * M.

    Returned are p, mu_2, and a bound that no other choice exceeds. Of several optimal choices it is the one in their
    centre: matchings that a symmetry of the problem interchanges get the same probability.
    """
    _require_budget(budget)
    everything = np.ones(len(matchings))
    edges = _connected(matchings, nodes, everything.tolist()).edges
    of_edge = np.arange(len(matchings)).repeat([len(pairs) for pairs in matchings])
    if budget == 1:
        # No eigenvalue falls when a probability rises.
        mu2 = float(np.linalg.eigvalsh(weighted_laplacian(nodes, edges, everything[of_edge]).toarray())[1])
        return everything, mu2, mu2
    limits = sparse.csr_array(np.vstack((np.eye(everything.size), everything)))
    most = np.append(everything, budget * everything.size)
    best = maximal_connectivity(ConnectivityProblem(nodes, edges, limits, most, of_edge), tolerance=TOLERANCE)
    if best.bound - best.mu2 > ACCEPTED * best.mu2 + ROUNDING * float(np.bincount(edges.ravel()).max()):
        raise ConvergenceError(
            f"the activation probabilities reach mu_2 = {best.mu2:.6g}, but because of rounding errors it is "
            f"unknown whether others reach {best.bound:.6g}; try another budget"
        )
    return best.values, best.mu2, best.bound


def mixing_weight(matchings: Sequence[Any], nodes: int, probabilities: Sequence[float]) -> tuple[float, float]:
    """Return the weight alpha of W = I - alpha sum_j B_j L_j that minimises rho = ||E[W^T W] - J||_2, and rho.

    With Lbar = sum_j p_j L_j and Ltilde = sum_j p_j (1 - p_j) L_j, independence and L_j^2 = 2 L_j give
    E[W^T W] = I - 2 alpha Lbar + alpha^2 (Lbar^2 + 2 Ltilde), whose largest eigenvalue is convex in alpha: the sign of
    its derivative along the eigenvector tells on which side the minimum is.
    """
    kind = _connected(matchings, nodes, probabilities)
    edges, p = kind.edges, kind.chances
    mean = weighted_laplacian(nodes, edges, p).toarray()
    square = mean @ mean + 2 * weighted_laplacian(nodes, edges, p * (1 - p)).toarray()
    eye = np.eye(nodes) - 1 / nodes

    def slowest(alpha: float) -> tuple[float, FloatArray]:
        expected = eye - 2 * alpha * mean + alpha**2 * square
        values, vectors = np.linalg.eigh(expected)
        return float(values[-1]), vectors[:, -1]

    def slope(alpha: float) -> float:
        x = slowest(alpha)[1]
        return float(alpha * (x @ square @ x) - x @ mean @ x)

    # Up to 1/(mu_n + 2) every direction still gains; at 2/mu_n W would not even contract if it always were its mean.
    largest = float(np.linalg.eigvalsh(mean)[-1])
    weight = float(optimize.brentq(slope, 0.5 / (largest + 2), 2 / largest, xtol=1e-15))
    return weight, max(slowest(weight)[0], 0.0)


def matcha_rounds(matchings: Sequence[Any], nodes: int, budget: float, seed: int = 0) -> Matchings:
    """Make the rounds of MATCHA from matchings: probabilities within the budget, then the mixing weight for them.

    Both are rounded to six digits: the same schedule then comes out on machines whose last digits differ.
    """
    probabilities, mu2, bound = activation_probabilities(matchings, nodes, budget)
    p = six_decimals(probabilities).tolist()
    weight, _ = mixing_weight(matchings, nodes, p)
    kind = Matchings(nodes, matchings, p, float(f"{weight:.6g}"), seed)
    kind.remarks = connectivity_remark(mu2, bound)
    return kind


def _no_matcha(nodes: int, graph: str | Graph = "erdos-renyi", budget: float = 0.5, seed: int = 0) -> str | None:
    _require_budget(budget)
    MATCHA.check(nodes)
    return graph_obstacle(nodes, graph)


def _promise(nodes: int, graph: str | Graph = "erdos-renyi", budget: float = 0.5, seed: int = 0) -> Promise:
    degrees = dict(underlying_graph(nodes, graph, seed, "matcha").degree)
    return Promise(degree=max(degrees.values()), period=None)


@topology(
    "matcha",
    "random",
    summary="activates random matchings of a graph within a message budget, favouring those that improve connectivity",
    source="Wang, Sahu, Yang, Joshi, Kar 2019 (arXiv 1905.09435)",
    obstacle=_no_matcha,
    sizes="as its graph",
    degree="<= degree of its graph",
    period="random",
    promise=_promise,
    ranked=False,
    takes_graph=True,
)
def matcha_topology(nodes: int, graph: str | Graph = "erdos-renyi", budget: float = 0.5, seed: int = 0) -> Matchings:
    """Decompose a graph into matchings and choose their activation probabilities and the mixing weight.

    In a round every matching is active with its probability, independently, and W = I - alpha (sum of the Laplacians
    of the active ones). The probabilities maximise the algebraic connectivity of the expected graph within the budget,
    alpha minimises ||E[W^T W] - J||_2. `matcha_rounds` does the same with matchings of your own.

    Activating everything is not always the best use of a round: with independent matchings the weight has to suit all
    that can be active together, and leaving out matchings that connect little lets it grow.

    Parameters
    ----------
    graph : str or networkx.Graph, default "erdos-renyi"
        Connected, undirected, nodes numbered 0 to n - 1; or the name of an undirected static topology.
    budget : float, default 0.5
        Part of the matchings that are active on average, more than 0 and at most 1. Matchings run one after the other
        in the model of the paper, so that this is the communication time as a part of that of the whole graph.
    seed : int, default 0
        Decides the matchings of each round, and the graph itself where it is drawn at random.

    Examples
    --------
    >>> kind = matcha_topology(8, graph="ring", budget=0.5)
    >>> len(kind.matchings), kind.probabilities, kind.weight
    (2, (0.5, 0.5), 0.607369)
    """
    return matcha_rounds(decompose(underlying_graph(nodes, graph, seed, "matcha")), nodes, budget, seed)
