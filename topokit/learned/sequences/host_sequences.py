"""Sequences for multi-node hosts: all nodes average inside their host, then a few exchange with other hosts.

After averaging inside a host, all its G nodes hold the host's mean. An exchange of weight w between one node of host A
and one of host B, followed by another average inside the hosts, moves the means by (w/G_A)(x_B - x_A) and (w/G_B)(x_A -
x_B). This is consensus among the hosts, each weighted by its number of nodes. With w = G_A G_B/(G_A + G_B), both hosts
reach their common mean with one message each way, whereas pairing equal local ranks would send G messages. Such a
weight can exceed 1. The sender's self weight is then negative, and the error may grow during that round. Nonnegative
weights need at least w messages.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import dataclass
from fractions import Fraction
from functools import cache
from itertools import combinations
from typing import NamedTuple

import numpy as np
from scipy.sparse.csgraph import connected_components

from topokit.convergence.consensus import worst_case_rounds
from topokit.errors import InputError
from topokit.learned.placement.assignment import climb_by_random_swaps
from topokit.learned.sequences.host_tiers import (
    ExchangeRounds,
    exact_averaging_rounds,
    fastest_tiered_rounds,
    merge_parallel_rounds,
    to_host_exchanges,
)
from topokit.learned.sequences.learned_sequence import (
    BestSequenceTracker,
    LearnedSequence,
    least_rounds,
    sequence_seconds,
)
from topokit.learned.sequences.period_fit import Exchange, matrix_from_exchanges
from topokit.learned.sequences.sequence_search import SequenceSearch, edge_colouring_rounds
from topokit.matrix import BoolArray, IntArray, MixingMatrix
from topokit.network.cost import duplex_card_rates, exchange_seconds, message_seconds, round_seconds
from topokit.network.model import Network, require_network
from topokit.network.quantities import parse_size
from topokit.schedule.recipe import records_further_request
from topokit.system.arguments import checks_keywords
from topokit.system.search import Tell
from topokit.weights.optimal.period import period_norm

DEFAULT_HOST_STEPS = 400  # default effort of the search over orderings of the hosts
RATE_CLASS_RATIO = 1.1  # network card rates are grouped into classes that differ by this factor
MAX_SEARCHED_HOSTS = 16  # if links are missing, a sequence search runs on networks of up to this many hosts
MIN_ERROR_REDUCTION = 1e-6  # a period that reduces the error by less than this fraction counts as not converging


@checks_keywords
@records_further_request
def host_sequence(
    network: Network,
    message_bytes: str | float,
    *,
    degree: int | None = None,
    allowed: BoolArray | None = None,
    nonnegative: bool = False,
    seed: int = 0,
    steps: int = DEFAULT_HOST_STEPS,
    deadline: float = math.inf,
    tell: Tell | None = None,
    on_better: Callable[[LearnedSequence], None] | None = None,
) -> LearnedSequence:
    """Search for the sequence that reduces the error 1000-fold in the least time on a network of hosts.

    Parameters
    ----------
    message_bytes : str or float
        Size of one vector.
    degree : int, optional
        Maximum number of peers per node per round. Default: no limit.
    allowed : ndarray of bool, shape (n, n), optional
        Symmetric mask of the pairs that may exchange, provided that they have links in both directions. All pairs
        inside a host must be allowed.
    nonnegative : bool, default False
        Whether all weights, including self weights, must be at least 0. This needs more messages between hosts.
    steps : int, default 400
        Search effort. The number of host orderings that are tried is about `steps` divided by the number of hosts.
    seed, deadline, tell, on_better
        As in `learn_sequence`.

    Returns
    -------
    LearnedSequence
        The sequence with its `seconds`, and with the exchanges between hosts in `details`. After Ctrl-C, the best
        sequence so far.

    Raises
    ------
    InputError
        If some pair inside a host is not allowed or lacks a link in either direction, or if the usable pairs do not
        connect the hosts.

    Notes
    -----
    The period starts and ends with averaging inside the hosts. If weights may be negative, `amplification` is the
    factor by which a single round can amplify the error. This happens if the nodes of a host differ when the round is
    applied.

    Examples
    --------
    Two hosts of four nodes need one message each way between them, whereas pairing equal local ranks sends four:

    >>> network = Network.uniform(8, "1Gbit/s", nodes_per_host=4, inside_bandwidth="10Gbit/s")
    >>> found = host_sequence(network, "100MB", steps=20)
    >>> found.exact, [W.messages for W in found.rounds], round(found.seconds, 2)
    (True, [24, 2, 24], 0.96)
    """
    require_network(network)
    best = BestSequenceTracker(deadline, tell, on_better)
    size = parse_size(message_bytes, "the size of a message")
    max_peers = network.nodes - 1 if degree is None else degree
    search = _HostSequenceSearch(network, size, max_peers, allowed, nonnegative, best)
    with best.running(network.nodes):
        search.run(seed, steps)
    if best.cost is None:
        raise InputError(
            "no converging sequence of exchanges between the hosts was found; allow the search more time or more pairs"
        )
    return best.result()


class _Message(NamedTuple):
    """One of the messages per direction that carry an exchange between two hosts."""

    weight: Fraction | float
    exchange: int  # the index of the exchange in its round


class _TimedRounds(NamedTuple):
    rounds: tuple[MixingMatrix, ...]
    seconds: float


@dataclass
class _HostSequenceSearch:
    """The search on one network, with at most `max_peers` peers per node per round."""

    network: Network
    size: float
    max_peers: int
    allowed: BoolArray | None
    nonnegative: bool
    best_sequence: BestSequenceTracker

    def __post_init__(self) -> None:
        network = self.network
        self.seconds = cache(self._exchange_round_seconds)
        self.fastest_node_pair = cache(self._fastest_node_pair)
        self.link_seconds = exchange_seconds(network, self.size, self.allowed)
        self.nodes_linked = np.isfinite(self.link_seconds)
        self.host_sizes = [len(host.nodes) for host in network.hosts]
        hosts = len(self.host_sizes)
        crosses_hosts = self.nodes_linked & (network.host_of[:, None] != network.host_of)
        # Number of nodes per host that can reach another host, and so can exchange at the same time.
        self.gateways_per_host = np.bincount(network.host_of, crosses_hosts.any(axis=1), hosts).astype(np.int64)
        self.hosts_linked = np.zeros((hosts, hosts), dtype=np.bool_)
        self.hosts_linked[*network.host_of[np.argwhere(crosses_hosts)].T] = True
        unreached = connected_components(self.hosts_linked, directed=False)[1].argmax()  # 0 if all hosts are connected
        if unreached:
            raise InputError(
                f"hosts {network.hosts[0].name} and {network.hosts[unreached].name} are not connected by allowed pairs "
                "with links both ways; allow more pairs or add links, so that every host can reach every other host"
            )
        self.intra_host_rounds, self.intra_host_seconds = self._fastest_intra_host_rounds()

    def run(self, seed: int, steps: int) -> None:
        """Search over orderings of the hosts, and expand the best exchanges between hosts into rounds between nodes."""
        hosts = len(self.host_sizes)
        if hosts == 1:
            self._offer_if_converging(self.intra_host_rounds, [])
            return
        rates = duplex_card_rates(self.network)
        rate_classes = np.round(np.log(rates) / math.log(RATE_CLASS_RATIO)).tolist()
        kinds = list(zip(rate_classes, self.host_sizes, strict=True))
        # Among hosts with equal rates, those with the most common number of nodes come first.
        fastest_first = np.array(sorted(range(hosts), key=lambda k: (kinds[k][0], kinds.count(kinds[k])), reverse=True))

        def rounds(order: IntArray) -> ExchangeRounds:
            self.best_sequence.evaluations += 1
            return fastest_tiered_rounds(fastest_first[order].tolist(), self.host_sizes, kinds, self.seconds)

        def cost(order: IntArray) -> tuple[float, float]:
            return sum(map(self.seconds, rounds(order))), 0.0

        order = np.arange(hosts)
        swaps = steps // hosts**2 * hosts  # fewer for many hosts, where each takes longer
        try:
            for next_order, _ in climb_by_random_swaps(
                order, order, cost, np.random.default_rng(seed), swaps, self.best_sequence.deadline
            ):
                order = next_order
        finally:  # also runs after Ctrl-C
            if math.isfinite(cost(order)[0]):
                self._expand_and_offer(rounds(order))
        if self.best_sequence.cost is None:  # some hosts have no links to each other
            self._expand_and_offer(
                to_host_exchanges(
                    edge_colouring_rounds(self.hosts_linked, 1, None) or (), range(hosts), self.host_sizes
                )
            )
            if hosts <= MAX_SEARCHED_HOSTS:
                best = BestSequenceTracker(self.best_sequence.deadline)
                SequenceSearch(best, self.hosts_linked, 1, self.nonnegative, seed, steps).find_shortest()
                self._expand_and_offer(to_host_exchanges(best.best.rounds, range(hosts), self.host_sizes))

    def _exchange_round_seconds(self, exchanges: tuple[Exchange, ...]) -> float:
        """Predict the seconds of a round of exchanges between hosts, plus the averaging inside the hosts."""
        if not exchanges:
            return 0.0
        hosts = np.array([(a, b) for a, b, _ in exchanges])
        lanes = list(map(self._messages_per_exchange, exchanges))
        weights = [float(weight) for *_, weight in exchanges]
        messages_per_host = np.bincount(hosts.ravel(), np.repeat(lanes, 2), len(self.host_sizes))
        weight_per_host = np.bincount(hosts.ravel(), np.repeat(weights, 2), len(self.host_sizes))
        if (
            self.nonnegative and (weight_per_host > self.gateways_per_host + 1e-9).any()
        ):  # a self weight would be negative
            return math.inf
        if not self.hosts_linked[*hosts.T].all() or (messages_per_host > self.gateways_per_host * self.max_peers).any():
            return math.inf
        one, other = np.array([self.fastest_node_pair(a, b) for a, b in hosts.tolist()]).T
        sizes = [self.size * count for count in lanes]
        seconds = message_seconds(self.network, np.append(one, other), np.append(other, one), sizes * 2).seconds
        return seconds + self.intra_host_seconds

    def _fastest_node_pair(self, a: int, b: int) -> tuple[int, int]:
        """Return the pair of nodes, one on host `a` and one on host `b`, that has the fastest link."""
        one, other = (np.array(self.network.hosts[k].nodes) for k in (a, b))
        links = self.link_seconds[np.ix_(one, other)]
        i, j = np.unravel_index(links.argmin(), links.shape)
        return int(one[i]), int(other[j])

    def _messages_per_exchange(self, exchange: Exchange) -> int:
        """Return the number of messages per direction that an exchange between hosts needs."""
        if not self.nonnegative:
            return 1
        a, b, weight = exchange
        return max(1, min(math.ceil(weight - 1e-9), *self.gateways_per_host[[a, b]].tolist()))

    def _expand_and_offer(self, exchanges: ExchangeRounds) -> None:
        """Expand exchanges between hosts into rounds between nodes. Record them if they respect the degree limit."""
        node_rounds = [self._expand_to_node_round(row) for row in exchanges]
        if all(int(W.in_degree.max()) <= self.max_peers for W, _ in node_rounds):
            rounds = list(self.intra_host_rounds)
            for W, _ in node_rounds:
                rounds += [W, *self.intra_host_rounds]
            self._offer_if_converging(tuple(rounds), [named for _, named in node_rounds])

    def _expand_to_node_round(
        self, exchanges: tuple[Exchange, ...]
    ) -> tuple[MixingMatrix, list[tuple[str, str, float]]]:
        """Assign each exchange between two hosts to the least loaded nodes of those hosts.

        Return the round, and the exchanges by host name.

        If self weights must be nonnegative, each weight is divided by the larger total weight of its two nodes, if that
        total exceeds 1.
        """
        hosts = self.network.hosts
        load = np.zeros(self.network.nodes, dtype=np.int64)
        messages: list[_Message] = []
        for k, (a, b, weight) in enumerate(exchanges):
            full_messages = self._messages_per_exchange((a, b, weight)) - 1
            messages += [_Message(Fraction(1), k)] * full_messages
            messages.append(_Message(weight - full_messages, k))
        total: list[Fraction | float] = [Fraction(0)] * self.network.nodes
        pairs: list[tuple[int, int]] = []
        messages.sort(key=lambda message: -message.weight)  # large weights first, because small ones are easier to fit
        for weight, k in messages:
            # Prefer nodes whose total weight stays within 1, then those with few messages, then a fast link.
            *_, i, j = min(
                (total[i] + weight > 1 or total[j] + weight > 1, max(load[i], load[j]), self.link_seconds[i, j], i, j)
                for i in hosts[exchanges[k][0]].nodes
                for j in hosts[exchanges[k][1]].nodes
                if self.nodes_linked[i, j]
            )
            load[[i, j]] += 1
            total[i], total[j] = total[i] + weight, total[j] + weight
            pairs.append((i, j))
        exchange_numbers = [message.exchange for message in messages]
        weights = [message.weight for message in messages]
        if self.nonnegative:
            weights = [w / max(1, total[i], total[j]) for (i, j), w in zip(pairs, weights, strict=True)]
        exchanged_weights = np.bincount(exchange_numbers, list(map(float, weights)))
        named_exchanges = [
            (hosts[a].name, hosts[b].name, float(w)) for (a, b, _), w in zip(exchanges, exchanged_weights, strict=True)
        ]
        node_exchanges = ((i, j, w) for (i, j), w in zip(pairs, weights, strict=True))
        return matrix_from_exchanges(self.network.nodes, node_exchanges), named_exchanges

    def _fastest_intra_host_rounds(self) -> _TimedRounds:
        """Return the fastest sequence that averages exactly inside every host, and its duration in seconds."""
        hosts = self.network.hosts
        for host in hosts:
            for i, j in combinations(host.nodes, 2):
                if not self.nodes_linked[i, j]:
                    raise InputError(
                        f"nodes {i} and {j} of host {host.name} may not exchange; allow all pairs of nodes within a "
                        "host"
                    )
        n = self.network.nodes
        choices = []
        for peers in range(1, min(max(self.host_sizes) - 1, self.max_peers) + 1):
            rounds_by_host = (
                to_host_exchanges(exact_averaging_rounds(len(host.nodes), peers), host.nodes, [1] * n) for host in hosts
            )
            rounds = tuple(matrix_from_exchanges(n, exchanges) for exchanges in merge_parallel_rounds(*rounds_by_host))
            seconds = sum(round_seconds(W, self.network, self.size).seconds for W in rounds)
            choices.append(_TimedRounds(rounds, seconds))
        if not choices:
            return _TimedRounds((), 0.0)
        # The seconds are rounded, so that floating-point noise cannot break ties.
        return min(choices, key=lambda choice: (float(f"{choice.seconds:.9g}"), len(choice.rounds)))

    def _offer_if_converging(
        self, rounds: tuple[MixingMatrix, ...], exchanges: list[list[tuple[str, str, float]]]
    ) -> None:
        """Record a converging sequence, without the rounds that a 1000-fold error reduction does not need."""
        if not rounds or period_norm(rounds) > 1 - MIN_ERROR_REDUCTION:
            return
        needed_rounds = worst_case_rounds(rounds)
        if needed_rounds is not None and needed_rounds < len(rounds):
            rounds = rounds[:needed_rounds]
            # The period starts with the rounds inside the hosts, which also follow each round between hosts.
            rounds_between_hosts = math.ceil(
                (needed_rounds - len(self.intra_host_rounds)) / (1 + len(self.intra_host_rounds))
            )
            exchanges = exchanges[:rounds_between_hosts]
        seconds = sequence_seconds(rounds, self.network, self.size)
        if math.isfinite(seconds):
            bound = least_rounds(self.network.nodes, self.max_peers)
            details = {"exchanges": exchanges}
            sequence = LearnedSequence.of(rounds, bound, "exchanges of hosts", seconds=seconds, details=details)
            self.best_sequence.keep_if_better(sequence)
