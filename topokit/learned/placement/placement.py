"""Which node of a schedule runs where on a network, as good as a local search over permutations finds it."""

from __future__ import annotations

import math
import time
from collections.abc import Iterable
from dataclasses import dataclass, field, replace

import numpy as np

from topokit.errors import InputError
from topokit.kinds import Pairwise
from topokit.learned.placement.assignment import SAME, assign
from topokit.learned.placement.renumbering import checked_pins, renumbered, require_renumberable
from topokit.matrix import FloatArray, IntArray
from topokit.network import Network, parse_size
from topokit.network.cost import busy_seconds, require_nodes
from topokit.network.messages import MessageList, phases, rounds_looked_at
from topokit.schedule import Place, Schedule
from topokit.search import News, Tell

__all__ = ["Placement", "place"]

RATES = ("send", "receive", "both", "inside")
POLISH = 8  # swaps for each node whose seconds are predicted, after a descent


@dataclass(frozen=True)
class Placement:
    """Where the nodes of a schedule run on a network.

    Attributes
    ----------
    permutation : ndarray of int64, shape (n,)
        Node i of the schedule runs as node ``permutation[i]`` of the network.
    before : float
        Seconds of a round, in the mean, with node i as node i; infinite where a message has no link.
    seconds : float
        The same with this placement.
    lower : float
        No placement takes less.
    stopped : {"end", "bound", "time", "interrupt"}
        Why the search ended.
    network : Network
    """

    permutation: IntArray
    before: float
    seconds: float
    lower: float
    stopped: str
    network: Network = field(repr=False)

    def relabelled(self, schedule: Schedule, *, device: str | None = None, nodes_per_rank: int = 1) -> Schedule:
        """Return the schedule with nodes numbered as the network's, and its `placement` filled in.

        Node i of the result is node i of the network, so that started on ranks in this order it runs in its places.

        Parameters
        ----------
        schedule : Schedule
            As many nodes as the network.
        device, nodes_per_rank
            As in `places`.

        Raises
        ------
        InputError
            If the schedule has another number of nodes or draws its rounds by node number.
        """
        require_nodes(schedule.nodes, self.network)
        where = [
            Place(int(self.permutation[place.node]), place.host, place.rank, place.device)
            for place in self.places(device=device, nodes_per_rank=nodes_per_rank)
        ]
        made = renumbered(schedule, self.permutation, placement=sorted(where, key=lambda place: place.node))
        hosts = [self.network.hosts[k].name for k in self.network.host_of]
        if sorted(hosts) != sorted(map(str, made.provenance.get("labels", []))):
            return made
        return replace(made, provenance={**made.provenance, "labels": hosts})  # a node has the name of its machine

    def places(self, *, device: str | None = None, nodes_per_rank: int = 1) -> list[Place]:
        """Return host and rank of each node of the schedule, by its own number.

        Parameters
        ----------
        device : str, optional
            Kind of device, such as "cuda": ranks of a host take "cuda:0", "cuda:1", ... in their order.
        nodes_per_rank : int, default 1
            Nodes of the network that a rank holds, the first so many on rank 0.

        Raises
        ------
        InputError
            If the nodes do not fill the ranks.
        """
        n = self.permutation.size
        if nodes_per_rank < 1 or n % nodes_per_rank:
            raise InputError(f"{n} nodes do not fill ranks of {nodes_per_rank}; expected a divisor of {n}")
        rank = np.arange(n) // nodes_per_rank
        local = np.empty(n, dtype=np.int64)
        for host in self.network.hosts:
            nodes = list(host.nodes)
            local[nodes] = np.unique(rank[nodes], return_inverse=True)[1]
        return [
            Place(
                node,
                self.network.hosts[self.network.host_of[there]].name,
                int(rank[there]),
                None if device is None else f"{device}:{local[there]}",
            )
            for node, there in enumerate(self.permutation.tolist())
        ]

    def sentence(self) -> str:
        """Say what the placement is worth."""
        before = "without a link" if math.isinf(self.before) else f"{self.before:.3g} s"
        return f"placed: {self.seconds:.3g} s a round, {before} as numbered, no less than {self.lower:.3g} s anywhere"


def place(
    schedule: Schedule,
    network: Network,
    message_bytes: str | float,
    *,
    seed: int = 0,
    restarts: int = 24,
    deadline: float = math.inf,
    tell: Tell | None = None,
    pinned: Iterable[int] = (),
) -> Placement:
    """Search for the nodes of a network that the nodes of a schedule should run as.

    Parameters
    ----------
    schedule : Schedule
        Of any kind whose nodes can be numbered anew: a period, rounds or matchings drawn from a list. Of rounds drawn
        at random the first 100 are looked at.
    network : Network
        Of as many nodes.
    message_bytes : str or float
        Size of one vector: "100MB", or bytes.
    seed : int, default 0
    restarts : int, default 24
        Searches after the one that begins with the numbering as it is.
    deadline : float
        Value of `time.monotonic()` at which the best so far is given.
    tell : callable, optional
        Called with progress.
    pinned : iterable of int
        Nodes that keep their number: node k of the schedule runs as node k of the network.

    Raises
    ------
    InputError
        If the number of nodes differs, a pinned node is none, the schedule cannot be numbered anew or is pairwise, or
        in every placement that was looked at some message has no link.

    Notes
    -----
    Ctrl-C ends the search with the best so far.

    Examples
    --------
    The ring of two hosts of four nodes, with neighbours on different hosts; they could do with two messages each way:

    >>> from topokit.designer import design
    >>> network = Network.uniform(8, "1Gbit/s", nodes_per_host=4)
    >>> ring = renumbered(design("ring", 8), [0, 4, 1, 5, 2, 6, 3, 7])
    >>> found = place(ring, network, "100MB")
    >>> round(found.before, 6), round(found.seconds, 6)
    (6.4, 1.6)
    >>> [place.host for place in found.relabelled(ring).placement]
    ['host0', 'host0', 'host0', 'host0', 'host1', 'host1', 'host1', 'host1']
    """
    size, begin = parse_size(message_bytes, "the size of a message"), time.monotonic()
    require_nodes(schedule.nodes, network)
    if isinstance(schedule.rule, Pairwise):
        raise InputError(f"{schedule.name} has pairwise averagings that overlap; expected a schedule that has rounds")
    require_renumberable(schedule)
    rounds = _rounds_of(schedule)

    def seconds(place: IntArray) -> tuple[float, float]:
        """Return what a round takes without overhead, and the root mean square of what things are busy for."""
        total = np.zeros(2)
        for (source, target, vectors), share in rounds:
            busy = busy_seconds(network, MessageList(place[source], place[target], vectors), size)
            total += share * np.array([busy.max(initial=0.0), math.sqrt(np.vdot(busy, busy))])
        return (float(total[0]), float(total[1])) if np.isfinite(total[0]) else (math.inf, math.inf)

    def better(least: float) -> None:
        if tell is not None:
            text = f"{least:.3g} s a round, no less than {lower:.3g} s"
            tell(News(time.monotonic() - begin, text))

    talk = np.zeros((schedule.nodes, schedule.nodes))  # vectors between two nodes, in the mean over rounds
    for (source, target, vectors), share in rounds:
        np.add.at(talk, (source, target), share * vectors)
    talk += talk.T
    # Wherever the busiest node of a phase runs, it handles as many messages.
    handled = [(np.bincount(np.concatenate(messages[:2])).max(initial=1) - 1, share) for messages, share in rounds]
    overhead = network.overhead * float(sum(most * share for most, share in handled))
    lower = _least_seconds(rounds, talk, network, size) + overhead
    permutation, stopped = assign(
        talk,
        _distances(network, size),
        checked_pins(pinned, schedule.nodes),
        np.random.default_rng(seed),
        seconds,
        restarts=restarts,
        polish=POLISH,
        at_most=(lower - overhead) * (1 + 3 * SAME),
        deadline=deadline,
        better=better,
    )
    before, least = (seconds(place)[0] + overhead for place in (np.arange(schedule.nodes), permutation))
    if math.isinf(least):
        raise InputError(f"no placement was found in which every message of {schedule.name} has a link")
    return Placement(permutation, before, least, min(lower, least), stopped, network)


def _rounds_of(schedule: Schedule) -> list[tuple[MessageList, float]]:
    """Return the phases that differ of a schedule's rounds, and the part of the rounds that have each."""
    rounds = rounds_looked_at(schedule.rule)
    found: dict[tuple[bytes, ...], tuple[MessageList, int]] = {}
    for t in rounds:
        for messages in phases(schedule.rule, t):
            key = tuple(values.tobytes() for values in messages)
            found[key] = messages, found.get(key, (messages, 0))[1] + 1
    return [(messages, count / len(rounds)) for messages, count in found.values()]


def _distances(network: Network, size: float) -> FloatArray:
    """Return the seconds that a vector keeps links and cards busy, both ways; a missing link costs more than all."""
    bandwidth, latency = network.link_matrices
    rates = {what: np.array([getattr(host, what) for host in network.hosts])[network.host_of] for what in RATES}
    send, receive, inside = (size / rates[what] for what in ("send", "receive", "inside"))
    both = size / rates["both"]
    apart = network.host_of[:, None] != network.host_of
    seconds = size / bandwidth + latency + np.where(apart, (send + both)[:, None] + receive + both, inside)
    np.fill_diagonal(seconds, 0)
    seconds = np.nan_to_num(seconds, nan=network.nodes * (1 + np.nanmax(seconds)))
    return np.asarray(seconds + seconds.T)


def _least_seconds(rounds: list[tuple[MessageList, float]], talk: FloatArray, network: Network, size: float) -> float:
    """Bound the mean seconds of a round without overhead from below, for any placement.

    Every phase takes at least what its longest message takes on the best link. In the mean, a host of k nodes has at
    least lambda_2 k (n - k)/n vectors to send or receive, lambda_2 that of the Laplacian of all traffic.
    """
    bandwidth, latency = network.link_matrices
    least = 0.0
    for messages, share in rounds:
        if messages.source.size and not np.isnan(bandwidth).all():
            least += share * float(np.nanmin(messages.vectors.max() * size / bandwidth + latency))
    if len(network.hosts) > 1:
        gap = max(0.0, float(np.linalg.eigvalsh(np.diag(talk.sum(axis=1)) - talk)[1]))
        for host in network.hosts:
            cut = gap * len(host.nodes) * (network.nodes - len(host.nodes)) / network.nodes
            least = max(least, cut * size / min(host.send + host.receive, host.both))
    return least * (1 - SAME)
