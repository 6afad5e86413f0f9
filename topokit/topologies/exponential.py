"""Exponential sequences and the one-peer hypercube: few peers per round, at growing distances."""

from __future__ import annotations

import numpy as np

from topokit.constructions.kronecker import hyper_cuboid_rounds
from topokit.matrix import MixingMatrix
from topokit.matrix.factors import floor_log
from topokit.registry import Promise, topology
from topokit.topologies.common import circulant_matrix, power_of_two_size_error, too_few_nodes_error


def _one_peer_promise(nodes: int) -> Promise:
    return Promise(degree=1, period=(nodes - 1).bit_length(), exact=power_of_two_size_error(nodes) is None)


@topology(
    "one-peer-exponential",
    "sequence",
    summary="in round t node i averages with i + 2^t (mod n): one message per node, exact if n is a power of two",
    source="Ying, Yuan, Chen, Hu, Pan, Yin 2021 (arXiv 2110.13363)",
    directed=True,
    degree="1",
    period="ceil(log2 n)",
    exact="n = 2^m",
    promise=_one_peer_promise,
)
def one_peer_exponential(nodes: int) -> tuple[MixingMatrix, ...]:
    """Build one period of the one-peer exponential sequence, for any number of nodes.

    Round t is W = I/2 + P/2 with P[i, i + 2^t mod n] = 1, t = 0 ... ceil(log2 n) - 1: node i receives from i + 2^t and
    sends to i - 2^t. The product of the rounds is J if and only if n is a power of two.

    Examples
    --------
    >>> rounds = one_peer_exponential(4)
    >>> rounds[1].to_dense()[0]
    array([0.5, 0. , 0.5, 0. ])
    >>> (rounds[1].to_dense() @ rounds[0].to_dense())[0]
    array([0.25, 0.25, 0.25, 0.25])
    """
    return tuple(circulant_matrix(nodes, [0, 1 << t]) for t in range((nodes - 1).bit_length()))


@topology(
    "one-peer-hypercube",
    "sequence",
    summary="in round t node i exchanges with i XOR 2^t: pairs, exact after log2 n rounds (n a power of two)",
    source="folklore (recursive doubling); Nguyen, Jiang, Ying, Uribe 2023 (arXiv 2311.01317)",
    obstacle=power_of_two_size_error,
    sizes="2^m",
    degree="1",
    period="log2 n",
    exact="always",
    promise=_one_peer_promise,
    instead=("one-peer-exponential", "base-2"),
)
def one_peer_hypercube(nodes: int) -> tuple[MixingMatrix, ...]:
    """Build one period of the one-peer hypercube: round t pairs i with i XOR 2^t, and both take their mean.

    Examples
    --------
    >>> one_peer_hypercube(4)[1].to_dense()[0]
    array([0.5, 0. , 0.5, 0. ])
    """
    return hyper_cuboid_rounds([2] * (nodes.bit_length() - 1))


def _k_peer_promise(nodes: int, peers: int = 1) -> Promise:
    period = floor_log(nodes, peers + 1)
    return Promise(degree=peers, period=period, exact=(peers + 1) ** period == nodes)


@topology(
    "k-peer-exponential",
    "sequence",
    summary="in round t node i averages i, i + m, ..., i + peers m (mod n), with m = (peers + 1)^t",
    source="Niwa, Zhang, Takezawa, Kleijn 2025 (OpenReview 8UMlKkCrNj)",
    obstacle=too_few_nodes_error,
    directed=True,
    sizes="n > peers",
    degree="peers",
    period="floor(log_(peers+1) n)",
    exact="n = (peers+1)^m",
    promise=_k_peer_promise,
    least={"peers": 1},
)
def k_peer_exponential(nodes: int, peers: int = 1) -> tuple[MixingMatrix, ...]:
    """Build one period of the k-peer exponential sequence, where k is the number of peers.

    The period is tau = floor(log_{k+1} n), and its product is a moving average over q = (k+1)^tau of the n nodes. Its
    contraction is the maximum of ``|sin(pi i q / n) / (q sin(pi i / n))|`` over i = 1 ... n - 1.

    With one peer, this is the one-peer exponential sequence if n is a power of two. For other n it has one round fewer,
    because its authors round the logarithm down, while `one_peer_exponential` rounds it up.

    Parameters
    ----------
    peers : int
        Number k of peers that every node receives from per round, at least 1.

    Examples
    --------
    >>> rounds = k_peer_exponential(9, peers=2)
    >>> [W.source[W.target == 0].tolist() for W in rounds]
    [[0, 1, 2], [0, 3, 6]]
    """
    base = peers + 1
    digits = np.arange(base)
    period = floor_log(nodes, base)
    return tuple(circulant_matrix(nodes, base**t * digits) for t in range(period))
