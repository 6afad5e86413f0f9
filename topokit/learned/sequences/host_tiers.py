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

from topokit.learned.sequences.period_fit import Exchange
from topokit.matrix import MixingMatrix
from topokit.topologies import base_graph
from topokit.topologies.euclid import euclid_sequence

MOST_PEERS = 4  # maximum number of peers per round inside a group, except in an all-to-all round
ALL_AT_ONCE = 8  # maximum number of hosts in an all-to-all round

# Rounds of exchanges between hosts. A weight w changes a host's sum by w times the difference of the two means.
Rounds = tuple[tuple[Exchange, ...], ...]


@lru_cache(maxsize=256)
def exact_rounds(nodes: int, peers: int) -> tuple[MixingMatrix, ...]:
    """Return a short sequence that averages exactly, with at most `peers` peers per node."""
    if nodes == 1:
        return ()
    if peers == 1:
        return euclid_sequence(nodes)
    return base_graph(nodes, peers=min(peers, nodes - 1))


def tiers(
    order: Sequence[int],
    masses: Sequence[int],
    kinds: Sequence[object],
    seconds: Callable[[tuple[Exchange, ...]], float],
) -> Rounds:
    """Return the fastest tiered rounds. The hosts that come first in `order` send the most.

    `masses` are the numbers of nodes of the hosts. A tier ends only where `kinds` changes, because splitting identical
    hosts gains nothing.
    """
    ends = [k for k in range(1, len(order)) if kinds[order[k - 1]] != kinds[order[k]]]

    def total(rounds: Rounds) -> float:
        return float(f"{sum(map(seconds, rounds)):.9g}")  # round, so that floating-point noise cannot break ties

    @cache
    def among(hosts: tuple[int, ...]) -> Rounds:
        """Return the fastest rounds that average these hosts as a single tier."""
        if len(hosts) < 2:
            return ()
        found: list[Rounds] = []
        if len(hosts) <= ALL_AT_ONCE:
            found.append((_at_once(hosts, masses),))
        sizes = {masses[host] for host in hosts}
        if len(sizes) == 1:
            sequences = (exact_rounds(len(hosts), peers) for peers in range(1, min(MOST_PEERS, len(hosts))))
            found += [exchanges_of(rounds, hosts, masses) for rounds in sequences]
        if sizes != {1}:
            one = hosts[: len(hosts) // 2]
            other = hosts[len(hosts) // 2 :]
            found.append((*in_parallel(among(one), among(other)), _merged(one, other, masses)))
        return min(found, key=total)

    def in_two_tiers(fast: tuple[int, ...], slow: tuple[int, ...]) -> list[Rounds]:
        """Return the candidate sequences that average a fast tier of hosts together with a slow tier."""
        apart = in_parallel(fastest(len(fast)), among(slow))
        found = [(*apart, _merged(fast, slow, masses))]
        mass = _mass(fast, masses)
        share = Fraction(mass, mass + _mass(slow, masses))
        if len(slow) <= len(fast):
            meet = tuple((a, b, masses[a] * share) for a, b in zip(slow, fast, strict=False))
            found.append((*apart, meet, *fastest(len(fast))))
        hub = fast[0]
        others = fast[1:]
        star = tuple((hub, a, Fraction(masses[hub] * masses[a], mass)) for a in others)
        meet = tuple((a, hub, masses[a] * share) for a in slow)
        found.append((*in_parallel((star,), among(slow)), *in_parallel((meet,), among(others)), star))
        return found

    @cache
    def fastest(count: int) -> Rounds:
        """Return the fastest rounds that average the first `count` hosts."""
        found = [among(tuple(order[:count]))]
        for end in ends:
            if end < count:
                found += in_two_tiers(tuple(order[:end]), tuple(order[end:count]))
        return min(found, key=total)

    return tuple(filter(None, fastest(len(order))))


def _mass(hosts: Sequence[int], masses: Sequence[int]) -> int:
    return sum(masses[host] for host in hosts)


def _at_once(hosts: Sequence[int], masses: Sequence[int]) -> tuple[Exchange, ...]:
    """Return one all-to-all round, after which all the hosts hold their mean."""
    mass = _mass(hosts, masses)
    return tuple((a, b, Fraction(masses[a] * masses[b], mass)) for a, b in combinations(hosts, 2))


def _merged(one: Sequence[int], other: Sequence[int], masses: Sequence[int]) -> tuple[Exchange, ...]:
    """Return one round that averages two groups of hosts, each of which has already reached consensus.

    The weights of each host must add up to a given total. This is a transportation problem, which is solved by the
    northwest corner rule.
    """
    share = Fraction(_mass(one, masses), _mass((*one, *other), masses))
    left = [(a, masses[a] * (1 - share)) for a in reversed(one)]
    right = [(b, masses[b] * share) for b in reversed(other)]
    found = []
    while left:
        a, x = left.pop()
        b, y = right.pop()
        found.append((a, b, min(x, y)))
        if x > y:
            left.append((a, x - y))
        elif y > x:
            right.append((b, y - x))
    return tuple(found)


def in_parallel(*groups: Rounds) -> Rounds:
    """Merge the rounds of several groups so that they run in parallel. Groups with fewer rounds idle at the end."""
    return tuple(sum(parts, ()) for parts in zip_longest(*groups, fillvalue=()))


def exchanges_of(rounds: Sequence[MixingMatrix], hosts: Sequence[int], masses: Sequence[int]) -> Rounds:
    """Convert the rounds of a sequence to exchanges between hosts."""
    found = []
    for W in rounds:
        entries = zip(W.target.tolist(), W.source.tolist(), W.fractions() or W.weight.tolist(), strict=True)
        exchanges = []
        for i, j, weight in entries:
            if i < j:
                a, b = hosts[i], hosts[j]
                harmonic_mean = Fraction(2 * masses[a] * masses[b], masses[a] + masses[b])
                exchanges.append((a, b, weight * harmonic_mean))
        found.append(tuple(exchanges))
    return tuple(found)
