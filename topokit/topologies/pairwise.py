"""Asynchronous gossip on any graph: its edges average at random times (AD-PSGD, A²CiD²)."""

from __future__ import annotations

from fractions import Fraction

from topokit.errors import InputError
from topokit.kinds import Pairwise
from topokit.kinds.samplers import decimal_to_fraction
from topokit.matrix import Graph
from topokit.registry import Promise, topology
from topokit.topologies.common import round_to_six_digits, sorted_edges_of
from topokit.topologies.underlying import graph_size_error, underlying_graph
from topokit.weights import optimal

# The solver's relative tolerance on the connectivity. A tighter tolerance adds rounding errors to the rates if the
# optimum is not unique.
SOLVER_TOLERANCE = 1e-8


def _parse_rate(rate: float | str) -> Fraction:
    try:
        value = decimal_to_fraction(rate)
    except ValueError:
        value = Fraction(0)
    if value <= 0:
        raise InputError(
            f"rate (the averaging events of a node per gradient step) must be a positive number, got {rate!r}"
        )
    return value


def _pairwise_size_error(
    nodes: int, graph: str | Graph = "ring", rate: float = 1.0, rates: str | None = None, seed: int = 0
) -> str | None:
    _parse_rate(rate)
    if rates not in (None, "degrees", "optimal", "optimal-mean"):
        raise InputError(f"rates must be 'degrees', 'optimal' or 'optimal-mean', got {rates!r}")
    return graph_size_error(nodes, graph)


@topology(
    "pairwise",
    "random",
    summary="asynchronous: the edges of a graph fire at random times, and their two nodes average",
    source="Boyd, Ghosh, Prabhakar, Shah 2006; Lian, Zhang, Zhang, Liu 2018 (arXiv 1710.06952)",
    obstacle=_pairwise_size_error,
    sizes="as its graph",
    degree="1",
    period="random",
    promise=lambda nodes, **_: Promise(degree=1, period=None),
    ranked=False,
    takes_graph=True,
)
def pairwise_topology(
    nodes: int, graph: str | Graph = "ring", rate: float = 1.0, rates: str | None = None, seed: int = 0
) -> Pairwise:
    """Let every edge {i, j} of a graph average as a Poisson process, by default of rate (rate/2) (1/d_i + 1/d_j).

    These rates are exact fractions that sum to n rate / 2. Not all graphs give every node the same rate: the centre of
    a star takes part in every averaging event. `topokit.convergence.acid.acid_constants` computes the parameters of
    A²CiD² from these rates.

    Parameters
    ----------
    graph : str or networkx.Graph, default "ring"
        Connected, undirected, nodes numbered 0 to n - 1; or the name of an undirected static topology.
    rate : float, default 1.0
        Expected number of averaging events of a node per gradient step (the unit of time). This holds for every node if
        all degrees are equal, otherwise on average over the nodes. 0.1 is read as exactly 1/10.
    rates : {"degrees", "optimal", "optimal-mean"}, optional
        "optimal" minimises chi_1 such that no node averages more often than `rate`. "optimal-mean" applies that limit
        only to the mean over the nodes. The rates are rounded to six digits relative to the largest one, so the limit
        may be exceeded by that rounding. Edges that do not help never fire.
    seed : int, default 0
        Seed for the edge that fires in each event, and for the graph if it is random.

    Examples
    --------
    >>> kind = pairwise_topology(4, graph="path", rate=0.5)
    >>> kind.edges.tolist(), [str(rate) for rate in kind.rates]
    ([[0, 1], [1, 2], [2, 3]], ['3/8', '1/4', '3/8'])

    Optimal rates if each node, or the mean over the nodes, is limited to one averaging event per gradient step:

    >>> pairwise_topology(4, graph="path", rates="optimal").rates
    (0.5, 0.5, 0.5)
    >>> pairwise_topology(4, graph="path", rates="optimal-mean").rates
    (0.6, 0.8, 0.6)
    """
    underlying = underlying_graph(nodes, graph, seed, "pairwise")
    node_rate = _parse_rate(rate)
    if rates in (None, "degrees"):
        edges = sorted_edges_of(underlying).tolist()
        degree = dict(underlying.degree)
        edge_rates = [(node_rate / degree[u] + node_rate / degree[v]) / 2 for u, v in edges]
        return Pairwise(nodes, edges, edge_rates, seed)
    if rates == "optimal":
        solution = optimal.optimal_rates(underlying, limit=float(node_rate), tolerance=SOLVER_TOLERANCE)
    else:
        total_rate = float(node_rate * nodes / 2)
        solution = optimal.fastest_mixing_process(underlying, budget=total_rate, tolerance=SOLVER_TOLERANCE)
    rounded_rates = round_to_six_digits(solution.weights)
    used = rounded_rates > 0
    kind = Pairwise(nodes, solution.edges[used].tolist(), rounded_rates[used].tolist(), seed)
    kind.remarks = optimal.connectivity.connectivity_provenance(solution.mu2, solution.bound)
    return kind
