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

from topokit.constructions.kronecker import cliques_along_digit, hyper_cuboid_rounds, kronecker_with_identities
from topokit.errors import GraphError, prefixing_errors
from topokit.kinds.kind import EntryBlock, means_within, round_of_parts
from topokit.matrix import MixingMatrix
from topokit.matrix.factors import floor_log, largest_smooth_divisor, shortest_factorisation
from topokit.registry import Promise
from topokit.system.sizes import PERIOD_NONZEROS_LIMIT


@dataclass(frozen=True)
class _DigitNodeSet:
    """The consecutive nodes of one digit of n. The digit is the number of blocks, and its place value is their size."""

    start: int
    num_blocks: int
    block_size: int

    @property
    def size(self) -> int:
        return self.num_blocks * self.block_size


def _split_nodes_by_digit(nodes: int, base: int) -> list[_DigitNodeSet]:
    """Return a set of nodes for each nonzero digit of n, starting with the most significant digit."""
    sets: list[_DigitNodeSet] = []
    for exponent in range(floor_log(nodes, base), -1, -1):
        block_size = base**exponent
        digit = nodes // block_size % base
        if digit:
            start = nodes - nodes % (block_size * base)
            sets.append(_DigitNodeSet(start, digit, block_size))
    return sets


def _hypercube_round_parts(node_set: _DigitNodeSet, factors: Sequence[int], t: int) -> list[EntryBlock]:
    """Return the entries of round t of a hyper-hypercube with these factors on one set. The period repeats."""
    if not factors:
        return []
    t %= len(factors)
    return means_within(node_set.start + cliques_along_digit(node_set.size, factors[t], prod(factors[:t])))


def _hub_exchange_parts(nodes: int, hub: _DigitNodeSet, base: int) -> list[EntryBlock]:
    """Link each node of the smaller sets with one node in each block of the hub. Unlinked hub nodes average in groups.

    The weight is chosen so that the mean of each hub block, and the mean of all smaller sets together, become the
    overall mean. This assumes that every set has already averaged internally.
    """
    later_nodes = np.arange(hub.start + hub.size, nodes)
    link_weight = Fraction(hub.block_size, nodes - hub.start)
    blocks = hub.start + np.arange(hub.size).reshape(hub.num_blocks, hub.block_size)
    linked = blocks[:, : later_nodes.size]
    unlinked = blocks[:, later_nodes.size :].ravel()
    exchanges = [(later_nodes, linked, link_weight), (linked, later_nodes, link_weight)]
    self_weights = [(later_nodes, later_nodes, 1 - hub.num_blocks * link_weight), (linked, linked, 1 - link_weight)]
    # The remaining nodes already agree. They still average, in case training changes their values between rounds.
    num_in_full_groups = unlinked.size // base * base
    full_groups = unlinked[:num_in_full_groups].reshape(-1, base)
    last_group = unlinked[None, num_in_full_groups:]
    return [*exchanges, *self_weights, *means_within(full_groups), *means_within(last_group)]


def _rounds_with_hubs(nodes: int, peers: int) -> list[MixingMatrix]:
    """Build Simple Base for a number of nodes that is not (k+1)-smooth."""
    base = peers + 1
    sets = _split_nodes_by_digit(nodes, base)
    set_factors = [shortest_factorisation(node_set.size, base) for node_set in sets]
    block_factors = []
    for node_set in sets:
        if node_set.block_size > 1:
            block_factors.append(shortest_factorisation(node_set.block_size, base))
        else:  # there is nothing to average within a single node, so the whole set averages instead
            block_factors.append(shortest_factorisation(node_set.size, base))
    rounds = []
    # First, each set averages internally.
    for t in range(len(set_factors[0])):
        parts: list[EntryBlock] = []
        for node_set, factors in zip(sets, set_factors, strict=True):
            parts += _hypercube_round_parts(node_set, factors, t)
        rounds.append(parts)
    # Then set number t is the hub in round t, and afterwards averages within its blocks.
    for t in range(1 + len(block_factors[0])):
        parts = []
        for number, (node_set, factors) in enumerate(zip(sets, block_factors, strict=True)):
            first_free_round = min(number + 1, len(sets) - 1)  # the last set is never a hub
            if t >= first_free_round:
                parts += _hypercube_round_parts(node_set, factors, t - first_free_round)
            elif t == number:
                parts += _hub_exchange_parts(nodes, node_set, base)
        rounds.append(parts)
    return [round_of_parts(nodes, parts) for parts in rounds]


def _period_length(nodes: int, peers: int, hypercube_size: int) -> int:
    """Count the rounds of Simple Base within `hypercube_size` groups, and of a hyper-hypercube across them.

    If its number of nodes is not (k+1)-smooth, Simple Base has 2 p + 1 + [a >= 2] rounds, where a (k+1)^p is the
    leading term of that number in base k + 1.
    """
    group_size = nodes // hypercube_size
    base = peers + 1
    if largest_smooth_divisor(group_size, base) == group_size:
        return len(shortest_factorisation(nodes, base))
    leading_digit = _split_nodes_by_digit(group_size, base)[0].num_blocks
    rounds_within_groups = 2 * floor_log(group_size, base) + 1
    if leading_digit >= 2:
        rounds_within_groups += 1
    return rounds_within_groups + len(shortest_factorisation(hypercube_size, base))


def best_hypercube_size(nodes: int, peers: int) -> int:
    """Return the divisor of n that Base averages by a hyper-hypercube: the smooth part, or 1 if 1 saves rounds."""
    return min(largest_smooth_divisor(nodes, peers + 1), 1, key=lambda smooth: _period_length(nodes, peers, smooth))


def base_promise(nodes: int, peers: int, hypercube_size: int) -> Promise:
    """Return the guarantees of Simple Base within `hypercube_size` groups, and a hyper-hypercube across them."""
    if largest_smooth_divisor(nodes, peers + 1) < nodes:
        degree = peers  # the largest blocks end by averaging in cliques of k + 1
    else:
        largest_clique = shortest_factorisation(nodes, peers + 1)[-1]
        degree = largest_clique - 1
    return Promise(degree=degree, period=_period_length(nodes, peers, hypercube_size), exact=True)


def base_rounds(nodes: int, peers: int) -> tuple[MixingMatrix, ...]:
    """Build one period of Base-(k+1), for at least 2 nodes and k = `peers`."""
    hypercube_size = best_hypercube_size(nodes, peers)
    with prefixing_errors(f"base with {nodes:,} nodes", GraphError):  # searches do not pass the registry's checks
        PERIOD_NONZEROS_LIMIT.check(base_promise(nodes, peers, hypercube_size).nonzeros(nodes))
    group_size = nodes // hypercube_size
    within_groups = []
    if group_size > 1:
        within_groups = [kronecker_with_identities(hypercube_size, W, 1) for W in _rounds_with_hubs(group_size, peers)]
    across_groups = hyper_cuboid_rounds(shortest_factorisation(hypercube_size, peers + 1), stride=group_size)
    return (*within_groups, *across_groups)


def simple_base_rounds(nodes: int, peers: int) -> tuple[MixingMatrix, ...]:
    """Build one period of Simple Base-(k+1), for at least 2 nodes and k = `peers`."""
    if largest_smooth_divisor(nodes, peers + 1) == nodes:
        return hyper_cuboid_rounds(shortest_factorisation(nodes, peers + 1))
    return tuple(_rounds_with_hubs(nodes, peers))
