"""Build exact averaging among hosts from exact averaging within groups of hosts.

A group can average in one all-to-all round, in several rounds with fewer peers, or by averaging its two halves and then
exchanging between them.

Hosts are split into tiers by speed. The slow and the fast hosts first average among themselves, and then each slow host
exchanges with a fast one. The slow hosts now hold the mean, and the fast hosts hold the correct sum, so they average
once more. Slow network cards are thus used in only a few rounds, regardless of the number of hosts. The fast hosts may
be split into tiers again.

Alternatively, the fastest host acts as a hub. After one round with the other fast hosts it holds their mean. It then
exchanges with the slow hosts while the other fast hosts average without it, and passes the update on to them in one
more round. All of these constructions are exact.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from fractions import Fraction
from functools import cache, lru_cache
from itertools import combinations, zip_longest

from topokit.constructions.base_k import base_rounds
from topokit.constructions.euclid import euclid_rounds
from topokit.learned.sequences.period_fit import Exchange
from topokit.matrix import MixingMatrix

MAX_PEERS = 4  # maximum number of peers per round inside a group, except in an all-to-all round
MAX_ALL_TO_ALL_HOSTS = 8  # maximum number of hosts in an all-to-all round

# Rounds of exchanges between hosts. A weight w changes a host's sum by w times the difference of the two means.
ExchangeRounds = tuple[tuple[Exchange, ...], ...]


@lru_cache(maxsize=256)
def exact_averaging_rounds(nodes: int, peers: int) -> tuple[MixingMatrix, ...]:
    """Return a short sequence that averages exactly, with at most `peers` peers per node."""
    if nodes == 1:
        return ()
    if peers == 1:
        return euclid_rounds(nodes)
    return base_rounds(nodes, peers=min(peers, nodes - 1))


def fastest_tiered_rounds(
    order: Sequence[int],
    host_sizes: Sequence[int],
    kinds: Sequence[object],
    seconds: Callable[[tuple[Exchange, ...]], float],
) -> ExchangeRounds:
    """Return the fastest tiered rounds. The hosts that come first in `order` send the most.

    `host_sizes` are the numbers of nodes of the hosts. A tier ends only where `kinds` changes, because splitting
    identical hosts gains nothing.
    """
    tier_ends = [k for k in range(1, len(order)) if kinds[order[k - 1]] != kinds[order[k]]]

    def total_seconds(rounds: ExchangeRounds) -> float:
        return float(f"{sum(map(seconds, rounds)):.9g}")  # round, so that floating-point noise cannot break ties

    @cache
    def single_tier_rounds(hosts: tuple[int, ...]) -> ExchangeRounds:
        """Return the fastest rounds that average these hosts as a single tier."""
        if len(hosts) < 2:
            return ()
        candidates: list[ExchangeRounds] = []
        if len(hosts) <= MAX_ALL_TO_ALL_HOSTS:
            candidates.append((_all_to_all_round(hosts, host_sizes),))
        sizes = {host_sizes[host] for host in hosts}
        if len(sizes) == 1:
            sequences = (exact_averaging_rounds(len(hosts), peers) for peers in range(1, min(MAX_PEERS, len(hosts))))
            candidates += [to_host_exchanges(rounds, hosts, host_sizes) for rounds in sequences]
        if sizes != {1}:
            one = hosts[: len(hosts) // 2]
            other = hosts[len(hosts) // 2 :]
            candidates.append(
                (
                    *merge_parallel_rounds(single_tier_rounds(one), single_tier_rounds(other)),
                    _merge_groups_round(one, other, host_sizes),
                )
            )
        return min(candidates, key=total_seconds)

    def two_tier_candidates(fast: tuple[int, ...], slow: tuple[int, ...]) -> list[ExchangeRounds]:
        """Return the candidate sequences that average a fast tier of hosts together with a slow tier."""
        within_tiers = merge_parallel_rounds(fastest_rounds(len(fast)), single_tier_rounds(slow))
        candidates = [(*within_tiers, _merge_groups_round(fast, slow, host_sizes))]
        fast_nodes = _num_nodes(fast, host_sizes)
        share = Fraction(fast_nodes, fast_nodes + _num_nodes(slow, host_sizes))
        if len(slow) <= len(fast):
            across_tiers = tuple((a, b, host_sizes[a] * share) for a, b in zip(slow, fast, strict=False))
            candidates.append((*within_tiers, across_tiers, *fastest_rounds(len(fast))))
        hub = fast[0]
        others = fast[1:]
        star = tuple((hub, a, Fraction(host_sizes[hub] * host_sizes[a], fast_nodes)) for a in others)
        across_tiers = tuple((a, hub, host_sizes[a] * share) for a in slow)
        candidates.append(
            (
                *merge_parallel_rounds((star,), single_tier_rounds(slow)),
                *merge_parallel_rounds((across_tiers,), single_tier_rounds(others)),
                star,
            )
        )
        return candidates

    @cache
    def fastest_rounds(count: int) -> ExchangeRounds:
        """Return the fastest rounds that average the first `count` hosts."""
        candidates = [single_tier_rounds(tuple(order[:count]))]
        for end in tier_ends:
            if end < count:
                candidates += two_tier_candidates(tuple(order[:end]), tuple(order[end:count]))
        return min(candidates, key=total_seconds)

    return tuple(filter(None, fastest_rounds(len(order))))


def _num_nodes(hosts: Sequence[int], host_sizes: Sequence[int]) -> int:
    return sum(host_sizes[host] for host in hosts)


def _all_to_all_round(hosts: Sequence[int], host_sizes: Sequence[int]) -> tuple[Exchange, ...]:
    """Return one all-to-all round, after which all the hosts hold their mean."""
    total_nodes = _num_nodes(hosts, host_sizes)
    return tuple((a, b, Fraction(host_sizes[a] * host_sizes[b], total_nodes)) for a, b in combinations(hosts, 2))


def _merge_groups_round(one: Sequence[int], other: Sequence[int], host_sizes: Sequence[int]) -> tuple[Exchange, ...]:
    """Return one round that averages two groups of hosts, each of which has already reached consensus.

    The weights of each host must add up to a given total. This is a transportation problem, which is solved by the
    northwest corner rule.
    """
    share = Fraction(_num_nodes(one, host_sizes), _num_nodes((*one, *other), host_sizes))
    left = [(a, host_sizes[a] * (1 - share)) for a in reversed(one)]
    right = [(b, host_sizes[b] * share) for b in reversed(other)]
    exchanges = []
    while left:
        a, x = left.pop()
        b, y = right.pop()
        exchanges.append((a, b, min(x, y)))
        if x > y:
            left.append((a, x - y))
        elif y > x:
            right.append((b, y - x))
    return tuple(exchanges)


def merge_parallel_rounds(*groups: ExchangeRounds) -> ExchangeRounds:
    """Merge the rounds of several groups so that they run in parallel. Groups with fewer rounds idle at the end."""
    return tuple(sum(parts, ()) for parts in zip_longest(*groups, fillvalue=()))


def to_host_exchanges(
    rounds: Sequence[MixingMatrix], hosts: Sequence[int], host_sizes: Sequence[int]
) -> ExchangeRounds:
    """Convert the rounds of a sequence to exchanges between hosts."""
    host_rounds = []
    for W in rounds:
        entries = zip(W.target.tolist(), W.source.tolist(), W.fractions() or W.weight.tolist(), strict=True)
        exchanges = []
        for i, j, weight in entries:
            if i < j:
                a, b = hosts[i], hosts[j]
                harmonic_mean = Fraction(2 * host_sizes[a] * host_sizes[b], host_sizes[a] + host_sizes[b])
                exchanges.append((a, b, weight * harmonic_mean))
        host_rounds.append(tuple(exchanges))
    return tuple(host_rounds)
