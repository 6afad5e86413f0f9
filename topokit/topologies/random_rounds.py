"""Families whose rounds are drawn at random, from a seed: matchings, groups, EquiDyn, epidemic learning.

Each family is a sampler from `topokit.kinds.samplers`, with parameters that fit the number of nodes.
"""

from __future__ import annotations

from collections.abc import Sequence
from math import gcd
from typing import Any

from topokit.errors import InputError
from topokit.kinds import Drawn
from topokit.registry import Promise, topology
from topokit.topologies.common import too_few_nodes_error


def _shifts_size_error(nodes: int, shifts: Sequence[int] | None = None, **_: Any) -> str | None:
    if shifts is not None and (not shifts or min(shifts) < 1):
        raise InputError(f"shifts must be one or more positive integers, got {list(shifts)}")
    if nodes < 2:
        return "needs at least 2 nodes"
    if shifts is None:
        return None
    if max(shifts) >= nodes:
        return f"with the shift {max(shifts)} needs more than {max(shifts)} nodes"
    divisor = gcd(nodes, *shifts)
    if divisor != 1:
        return f"with these shifts connects only nodes that are a multiple of {divisor} apart"
    return None


# Registry arguments that several families share. Checks that do not depend on the number of nodes are in the samplers.
PEER_FAMILY_KWARGS: dict[str, Any] = {
    "obstacle": too_few_nodes_error,
    "sizes": "n > peers",
    "degree": "peers",
    "period": "drawn",
    "promise": lambda nodes, peers=1, **_: Promise(degree=peers, period=None),
    "least": {"peers": 1},
}
SHIFT_FAMILY_KWARGS: dict[str, Any] = {
    "obstacle": _shifts_size_error,
    "degree": "1",
    "period": "drawn",
    "promise": lambda nodes, **_: Promise(degree=1, period=None),
}


@topology(
    "random-matching",
    "random",
    summary="new random pairs in every round; with k peers, a node averages with its partners in k random matchings",
    source="Boyd, Ghosh, Prabhakar, Shah 2006 (IEEE Trans. IT 52(6)): randomized gossip, here a matching a round",
    **PEER_FAMILY_KWARGS,
)
def random_matching(nodes: int, peers: int = 1, seed: int = 0) -> Drawn:
    """Draw `peers` random perfect matchings in every round: W = (I + sum_m P_m) / (peers + 1).

    With one peer, a round multiplies the expected squared consensus error by 1/2 - 1/(2 (n - 1)) for even n, and by
    1/2 for odd n, where one node is idle.

    Parameters
    ----------
    peers : int, default 1
        Number of matchings; pairs that are drawn twice count twice, so a node may have fewer peers.

    Examples
    --------
    >>> random_matching(4).round(0).to_dense()
    array([[0.5, 0. , 0. , 0.5],
           [0. , 0.5, 0.5, 0. ],
           [0. , 0.5, 0.5, 0. ],
           [0.5, 0. , 0. , 0.5]])
    """
    return Drawn(nodes, "matching", {"peers": peers}, seed)


@topology(
    "random-groups",
    "random",
    summary="new random groups of k + 1 nodes in every round; each group averages exactly",
    source='Niwa, Zhang, Takezawa, Kleijn 2025 (NeurIPS), as "(k+1)-partite random match"',
    **PEER_FAMILY_KWARGS,
)
def random_groups(nodes: int, peers: int = 1, seed: int = 0) -> Drawn:
    """Split the nodes into random groups of ``peers + 1`` in every round. Each group averages exactly.

    If n is not a multiple of peers + 1, the last group is smaller. A round multiplies the expected squared consensus
    error by (g - 1)/(n - 1), where g is the number of groups.

    Parameters
    ----------
    peers : int, default 1
        Maximum number k of peers per node.

    Examples
    --------
    >>> random_groups(7, peers=2).round(0).in_degree.tolist()
    [2, 2, 2, 2, 2, 0, 2]
    """
    return Drawn(nodes, "groups", {"size": peers + 1}, seed)


@topology(
    "od-equidyn",
    "random",
    summary="node i averages with i + u (mod n) for a new random u in every round: halves the squared error",
    source="Song, Li, Jin, Shi, Yan, Yin, Yuan 2022 (arXiv 2210.07881)",
    directed=True,
    **SHIFT_FAMILY_KWARGS,
)
def od_equidyn(nodes: int, eta: str = "1/2", shifts: Sequence[int] | None = None, seed: int = 0) -> Drawn:
    """Draw a shift u in every round: W = (1 - eta) I + eta A_u, where A_u weighs i by 1/n and i + u by (n - 1)/n.

    With all shifts, a round multiplies the expected squared consensus error by (1 - eta)^2 + eta^2 (1 - 2/n), which
    is about 1/2 for any n. The best eta is n / (2 (n - 1)), for instance 17/32 for 17 nodes; the default 1/2 is close
    to it.

    Parameters
    ----------
    eta : str, default "1/2"
        A number or a fraction, above 0 and at most 1; "0.53" is exactly 53/100.
    shifts : sequence of int, optional
        The values that u is drawn from, each from 1 to n - 1. A repeated value is drawn more often. Default: all
        shifts.

    Examples
    --------
    >>> [od_equidyn(5, "5/8").round(t).to_dense()[0].tolist() for t in range(2)]
    [[0.5, 0.0, 0.0, 0.0, 0.5], [0.5, 0.0, 0.0, 0.5, 0.0]]
    """
    return Drawn(nodes, "shift", {"eta": eta, "shifts": shifts}, seed)


@topology(
    "ou-equidyn",
    "random",
    summary="the symmetric form of od-equidyn: nodes a random shift apart are matched greedily, and exchange",
    source="Song, Li, Jin, Shi, Yan, Yin, Yuan 2022 (arXiv 2210.07881)",
    **SHIFT_FAMILY_KWARGS,
)
def ou_equidyn(nodes: int, eta: str = "1/2", shifts: Sequence[int] | None = None, seed: int = 0) -> Drawn:
    """Draw a shift u and a start, and match i with i + u if both are unmatched; pairs mix with weight eta (n - 1)/n.

    With 5 or more nodes, 7 to 20 % of the nodes (11 % in the limit) have no partner in a round and keep their values.
    With eta = 1/2 and all shifts, a round multiplies the expected squared consensus error by 0.51 to 0.58.

    Parameters
    ----------
    eta : str, default "1/2"
        A number or a fraction, above 0 and at most 1; "0.53" is exactly 53/100.
    shifts : sequence of int, optional
        The values that u is drawn from, each from 1 to n - 1. A repeated value is drawn more often. Default: all
        shifts.

    Examples
    --------
    >>> ou_equidyn(5, "5/8").round(0).to_dense().diagonal().tolist()
    [0.5, 1.0, 0.5, 0.5, 0.5]
    """
    return Drawn(nodes, "shift-matching", {"eta": eta, "shifts": shifts}, seed)


@topology(
    "epidemic",
    "random",
    summary="a random directed graph in every round: every node sends to k others and receives from k (EL-Oracle)",
    source="de Vos, Farhadkhani, Guerraoui, Kermarrec, Pires, Sharma 2023 (arXiv 2310.01972)",
    directed=True,
    **PEER_FAMILY_KWARGS,
)
def epidemic(nodes: int, peers: int = 1, seed: int = 0) -> Drawn:
    """Draw a graph with `peers` senders and receivers at every node in every round; all weights are 1/(peers + 1).

    A round is a circulant graph with random shifts on randomly renumbered nodes. It multiplies the expected squared
    consensus error by (n/(k + 1) - 1)/(n - 1), which is less than 1/(k + 1).

    Parameters
    ----------
    peers : int, default 1
        Number k of nodes that each node sends to. The paper suggests log2 n.

    Examples
    --------
    >>> W = epidemic(6, peers=2).round(0)
    >>> W.in_degree.tolist(), W.out_degree.tolist()
    ([2, 2, 2, 2, 2, 2], [2, 2, 2, 2, 2, 2])
    """
    return Drawn(nodes, "epidemic", {"peers": peers}, seed)


@topology(
    "epidemic-local",
    "random",
    summary="every node sends to k random others and averages what it receives (EL-Local); does not preserve the mean",
    source="de Vos, Farhadkhani, Guerraoui, Kermarrec, Pires, Sharma 2023 (arXiv 2310.01972)",
    directed=True,
    ranked=False,
    **PEER_FAMILY_KWARGS
    | {
        "degree": "out: peers, in: <= n - 1",
        # All nodes may choose the same peer, so the in-degree can reach n - 1.
        "promise": lambda nodes, peers=1, **_: Promise(degree=nodes - 1, period=None, mean_degree=peers),
    },
)
def epidemic_local(nodes: int, peers: int = 1, seed: int = 0) -> Drawn:
    """Let every node send to `peers` others in every round; a node averages its own and all received values.

    Only the rows of a round sum to one, so the nodes converge to a value near their initial mean, not to the mean
    itself.

    Parameters
    ----------
    peers : int, default 1
        Number k of nodes that each node sends to.

    Examples
    --------
    >>> W = epidemic_local(6, peers=2).round(0)
    >>> W.in_degree.tolist(), W.out_degree.tolist()
    ([1, 1, 3, 3, 2, 2], [2, 2, 2, 2, 2, 2])
    """
    return Drawn(nodes, "epidemic-local", {"peers": peers}, seed)
