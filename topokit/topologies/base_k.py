"""Base-(k+1) and Simple Base-(k+1): exact averaging with at most k peers per round, for any number of nodes.

Simple Base writes n in base k + 1 and splits the nodes into one set per digit. A digit a with place value b gives a set
of a blocks of b nodes. First each set averages internally. Then each set in turn, the largest first, acts as a hub for
all smaller sets, after which each of the hub's blocks averages internally. Base saves rounds by handling the
(k+1)-smooth part of n (the product of its prime factors up to k + 1) last, with a hyper-hypercube.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from fractions import Fraction
from math import prod

import numpy as np

from topokit.kinds.kind import Part, means_within, round_of_parts
from topokit.matrix import MixingMatrix
from topokit.matrix.factors import fewest_factors, floor_log, smooth_part
from topokit.registry import Numbered, Promise, topology
from topokit.topologies.common import kronecker
from topokit.topologies.hypercuboid import cliques, hyper_cuboid_rounds


@dataclass(frozen=True)
class _NodeSet:
    """The consecutive nodes of one digit of n. The digit is the number of blocks, and its place value is their size."""

    start: int
    blocks: int
    block: int

    @property
    def size(self) -> int:
        return self.blocks * self.block


def _node_sets(nodes: int, base: int) -> list[_NodeSet]:
    """Return a set of nodes for each nonzero digit of n, starting with the most significant digit."""
    sets: list[_NodeSet] = []
    for exponent in range(floor_log(nodes, base), -1, -1):
        block = base**exponent
        digit = nodes // block % base
        if digit:
            start = nodes - nodes % (block * base)
            sets.append(_NodeSet(start, digit, block))
    return sets


def _step(node_set: _NodeSet, factors: Sequence[int], t: int) -> list[Part]:
    """Return the entries of round t of a hyper-hypercube with these factors on one set. The period repeats."""
    if not factors:
        return []
    t %= len(factors)
    return means_within(node_set.start + cliques(node_set.size, factors[t], prod(factors[:t])))


def _serve(nodes: int, hub: _NodeSet, base: int) -> list[Part]:
    """Link each node of the smaller sets with one node in each block of the hub. Unlinked hub nodes average in groups.

    The weight is chosen so that the mean of each hub block, and the mean of all smaller sets together, become the
    overall mean. This assumes that every set has already averaged internally.
    """
    later = np.arange(hub.start + hub.size, nodes)
    link = Fraction(hub.block, nodes - hub.start)
    blocks = hub.start + np.arange(hub.size).reshape(hub.blocks, hub.block)
    linked = blocks[:, : later.size]
    unlinked = blocks[:, later.size :].ravel()
    exchanges = [(later, linked, link), (linked, later, link)]
    self_weights = [(later, later, 1 - hub.blocks * link), (linked, linked, 1 - link)]
    # The remaining nodes already agree. They still average, in case training changes their values between rounds.
    num_in_full_groups = unlinked.size // base * base
    full_groups = unlinked[:num_in_full_groups].reshape(-1, base)
    last_group = unlinked[None, num_in_full_groups:]
    return [*exchanges, *self_weights, *means_within(full_groups), *means_within(last_group)]


def _simple_base(nodes: int, peers: int) -> list[MixingMatrix]:
    """Build Simple Base for a number of nodes that is not (k+1)-smooth."""
    base = peers + 1
    sets = _node_sets(nodes, base)
    set_factors = [fewest_factors(node_set.size, base) for node_set in sets]
    block_factors = []
    for node_set in sets:
        if node_set.block > 1:
            block_factors.append(fewest_factors(node_set.block, base))
        else:  # there is nothing to average within a single node, so the whole set averages instead
            block_factors.append(fewest_factors(node_set.size, base))
    rounds = []
    # First, each set averages internally.
    for t in range(len(set_factors[0])):
        parts: list[Part] = []
        for node_set, factors in zip(sets, set_factors, strict=True):
            parts += _step(node_set, factors, t)
        rounds.append(parts)
    # Then set number t is the hub in round t, and afterwards averages within its blocks.
    for t in range(1 + len(block_factors[0])):
        parts = []
        for number, (node_set, factors) in enumerate(zip(sets, block_factors, strict=True)):
            first_free_round = min(number + 1, len(sets) - 1)  # the last set is never a hub
            if t >= first_free_round:
                parts += _step(node_set, factors, t - first_free_round)
            elif t == number:
                parts += _serve(nodes, node_set, base)
        rounds.append(parts)
    return [round_of_parts(nodes, parts) for parts in rounds]


def _length(nodes: int, peers: int, smooth: int) -> int:
    """Count the rounds of Simple Base of n / smooth nodes, and of a hyper-hypercube of `smooth` nodes.

    If its number of nodes is not (k+1)-smooth, Simple Base has 2 p + 1 + [a >= 2] rounds, where a (k+1)^p is the
    leading term of that number in base k + 1.
    """
    rest = nodes // smooth
    base = peers + 1
    if smooth_part(rest, base) == rest:
        return len(fewest_factors(nodes, base))
    leading_digit = _node_sets(rest, base)[0].blocks
    simple_base_rounds = 2 * floor_log(rest, base) + 1
    if leading_digit >= 2:
        simple_base_rounds += 1
    return simple_base_rounds + len(fewest_factors(smooth, base))


def _smooth_part_used(nodes: int, peers: int) -> int:
    """Return the divisor of n that Base averages by a hyper-hypercube: the smooth part, or 1 if 1 saves rounds."""
    return min(smooth_part(nodes, peers + 1), 1, key=lambda smooth: _length(nodes, peers, smooth))


def _promise(nodes: int, peers: int, smooth: int) -> Promise:
    """Return the guarantees of Simple Base of n / smooth nodes, followed by a hyper-hypercube of `smooth` nodes."""
    if smooth_part(nodes, peers + 1) < nodes:
        degree = peers  # the largest blocks end by averaging in cliques of k + 1
    else:
        largest_clique = fewest_factors(nodes, peers + 1)[-1]
        degree = largest_clique - 1
    return Promise(degree=degree, period=_length(nodes, peers, smooth), exact=True)


@topology(
    "base",
    "sequence",
    summary="exact averaging for every n; each node exchanges with at most `peers` others per round (base-2: one)",
    source="Takezawa, Sato, Bao, Niwa, Yamada 2023 (arXiv 2305.11420)",
    degree="<= peers",
    period="<= 2 log_(peers+1) n + 2",
    exact="always",
    promise=lambda nodes, peers=1: _promise(nodes, peers, _smooth_part_used(nodes, peers)),
    numbered=Numbered("peers", 1),
    least={"peers": 1},
)
def base_graph(nodes: int, peers: int = 1) -> tuple[MixingMatrix, ...]:
    """Build one period of the Base-(k+1) sequence, where k is the number of peers.

    Write n = p q, where p is the part of n whose prime factors are at most k + 1. Each of p groups of q nodes runs
    Simple Base-(k+1). Then the nodes with the same index in their groups run a k-peer hyper-hypercube. If Simple Base
    on all n nodes is shorter, it is used instead.

    The product of the rounds is J. The rounds are symmetric but do not commute, so the period must start at round 0.
    Nodes may have fewer peers than others in a round, or none.

    Parameters
    ----------
    peers : int
        Maximum number k of peers per node per round, at least 1.

    Examples
    --------
    >>> [len(base_graph(n)) for n in (6, 25, 100)]
    [4, 9, 11]
    >>> len(base_graph(100, peers=4))
    3
    """
    smooth = _smooth_part_used(nodes, peers)
    rest = nodes // smooth
    within_groups = []
    if rest > 1:
        within_groups = [kronecker(smooth, W, 1) for W in _simple_base(rest, peers)]
    across_groups = hyper_cuboid_rounds(fewest_factors(smooth, peers + 1), stride=rest)
    return (*within_groups, *across_groups)


@topology(
    "simple-base",
    "sequence",
    summary="the building block of base: also exact for every n, but its period can be longer",
    source="Takezawa, Sato, Bao, Niwa, Yamada 2023 (arXiv 2305.11420)",
    degree="<= peers",
    period="<= 2 log_(peers+1) n + 2",
    exact="always",
    promise=lambda nodes, peers=1: _promise(nodes, peers, 1),
    numbered=Numbered("peers", 1),
    least={"peers": 1},
    ranked=False,  # the period of "base" is never longer
)
def simple_base_graph(nodes: int, peers: int = 1) -> tuple[MixingMatrix, ...]:
    """Build one period of the Simple Base-(k+1) sequence, where k is the number of peers.

    The rounds are symmetric, and their product is J. If the k-peer hyper-hypercube exists for n, it is returned.
    Otherwise there are 2 floor(log_{k+1} n) + 1 rounds, plus one if the leading digit of n in base k + 1 is 2 or more.

    Parameters
    ----------
    peers : int
        Maximum number k of peers per node per round, at least 1.

    Examples
    --------
    >>> len(simple_base_graph(6)), len(simple_base_graph(8))
    (5, 3)
    """
    if smooth_part(nodes, peers + 1) == nodes:
        return hyper_cuboid_rounds(fewest_factors(nodes, peers + 1))
    return tuple(_simple_base(nodes, peers))
