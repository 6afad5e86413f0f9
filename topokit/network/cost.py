"""The time and the bytes of a round, in which all messages start together and share resources fairly.

A message uses these resources: its link, the sender's network card, the receiver's network card, the uplinks of their
sites, and the fabric. Each resource is busy for (bytes through it) / (its rate). A round takes as long as the busiest
resource, plus the largest latency of the messages through that resource.

For messages of equal size, max-min fair sharing (which TCP aims at) reaches this bound on any topology. Each resource
divides its rate equally, so a message of m bytes gets a rate of at least m / (busiest time) everywhere on its path.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import ArrayLike

from topokit.convergence.message_cost import measured_round_indices
from topokit.errors import InputError, LinkError
from topokit.kinds import Pairwise, Trees
from topokit.matrix import BoolArray, FloatArray, IntArray, MatrixLike, MixingMatrix
from topokit.matrix.traffic import MessageList, messages_of_matrix
from topokit.network.capacities import Capacities
from topokit.network.model import Network, require_network
from topokit.network.names import node_display_name, reorder_network_by_names
from topokit.network.parts import Host, Site
from topokit.network.quantities import parse_size
from topokit.network.tree_cost import cost_of_trees
from topokit.schedule import Schedule
from topokit.system.arguments import checks_keywords


@dataclass(frozen=True)
class RoundCost:
    """The cost of a round, or the mean cost of several rounds.

    Attributes
    ----------
    seconds : float
        ``transfer + latency + overhead``.
    transfer, latency : float
        The seconds for which the bottleneck is busy, and the largest latency of the messages through it.
    overhead : float
        The seconds that the busiest node spends on per-message overhead, which its first message does not incur.
    bottleneck : str
        The resource that is busy longest; for several rounds, the most frequent one.
    messages : float
        The total number of messages.
    """

    seconds: float
    transfer: float
    latency: float
    overhead: float
    bottleneck: str
    messages: float

    def to_dict(self) -> dict[str, Any]:
        """Return the attributes as JSON values."""
        return dict(self.__dict__)


class BytesPerNode(NamedTuple):
    """The bytes that a node sends in a round: the mean and the maximum over all nodes and rounds."""

    mean: float
    max: float


class _SharedResources(NamedTuple):
    """Shared resources of one kind: the index that each message uses (-1: none), and each resource's rate and name."""

    used: IntArray
    rate: FloatArray
    describe: Callable[[int], str]


class _ResourceLoad(NamedTuple):
    """For each resource of one kind: its busy seconds, the largest latency of the messages through it, and its name."""

    transfer: FloatArray
    latency: FloatArray
    describe: Callable[[int], str]


def message_seconds(network: Network, source: ArrayLike, target: ArrayLike, size: ArrayLike) -> RoundCost:
    """Predict the time of messages that start together.

    Parameters
    ----------
    source, target : array_like of int, shape (m,)
        The sender and the receiver of each message. They must differ and be linked, or `InputError` is raised.
    size : float or array_like of float, shape (m,)
        Bytes of each message.

    Examples
    --------
    >>> network = Network.uniform(3, bandwidth=100.0, latency=1.0)
    >>> cost = message_seconds(network, [0, 0], [1, 2], size=50.0)
    >>> cost.seconds, cost.bottleneck
    (2.0, 'what host0 sends')
    """
    sources, targets = (np.atleast_1d(np.asarray(ends, dtype=np.int64)) for ends in (source, target))
    sizes = np.broadcast_to(np.asarray(size, dtype=np.float64), sources.shape)
    if any(((ends < 0) | (ends >= network.nodes)).any() for ends in (sources, targets)):
        raise InputError(f"a message names a node that does not exist; nodes are numbered 0 to {network.nodes - 1}")
    if (sources == targets).any():
        raise InputError(
            f"node {sources[sources == targets][0]} sends a message to itself; the source and target must differ"
        )
    # Messages between the same pair of nodes share a link, so merge them into one larger message.
    pairs, pair_index, counts = np.unique(sources * network.nodes + targets, return_inverse=True, return_counts=True)
    total = np.bincount(pair_index, sizes, pairs.size).astype(np.float64)
    return _phase_cost(network, MessageList(pairs // network.nodes, pairs % network.nodes, total), 1.0, counts)


def _phase_cost(network: Network, messages: MessageList, size: float, count: IntArray | None = None) -> RoundCost:
    """Predict the cost of a round between distinct pairs of nodes.

    Each pair sends `count` messages (default: 1), which together hold ``size * messages.vectors`` bytes.
    """
    source, target, _ = messages
    if not source.size:
        return RoundCost(0.0, 0.0, 0.0, 0.0, "nothing", 0.0)
    if count is None:
        count = np.ones_like(source)
    _require_bandwidths(network, source, target)
    seconds = -1.0
    transfer = latency = 0.0
    bottleneck = ""
    for load in _resource_loads(network, messages, size):
        k = int((load.transfer + load.latency).argmax())
        total = float(load.transfer[k] + load.latency[k])
        if total > seconds * (1 + 1e-12):  # on a tie, report the first resource as the bottleneck
            seconds = total
            transfer = float(load.transfer[k])
            latency = float(load.latency[k])
            bottleneck = load.describe(k)
    messages_per_node = np.bincount(np.concatenate((source, target)), np.tile(count, 2))
    overhead = network.overhead * (float(messages_per_node.max()) - 1)
    return RoundCost(seconds + overhead, transfer, latency, overhead, bottleneck, float(count.sum()))


def shared_resources(network: Network, source: IntArray, target: IntArray) -> Iterator[_SharedResources]:
    """Yield each kind of shared resource that the messages use: the fabric, uplinks, network cards, host interiors."""
    hosts = network.hosts
    source_host, target_host = network.host_of[source], network.host_of[target]
    crosses_hosts = source_host != target_host
    if crosses_hosts.any():
        yield _SharedResources(
            np.where(crosses_hosts, 0, -1), np.array([network.fabric]), lambda k: "the fabric between the hosts"
        )
        if network.sites:
            yield from _send_receive_resources(network.sites, network.site_of[source], network.site_of[target])
        yield from _send_receive_resources(hosts, source_host, target_host)
    if not crosses_hosts.all():
        inside_host = np.where(crosses_hosts, -1, source_host)
        yield _SharedResources(
            inside_host, np.array([host.inside for host in hosts]), lambda k: f"messages inside {hosts[k].name}"
        )


def _send_receive_resources(
    places: Sequence[Host | Site], source_place: IntArray, target_place: IntArray
) -> Iterator[_SharedResources]:
    """Yield the network cards of hosts, or the uplinks of sites."""
    outgoing, incoming = (np.where(source_place != target_place, end, -1) for end in (source_place, target_place))
    both = np.array([place.both for place in places])
    if (both < math.inf).any():  # a combined limit counts a message at both its sender and its receiver
        yield _SharedResources(
            np.concatenate((outgoing, incoming)), both, lambda k: f"what {places[k].name} sends and receives"
        )
    yield _SharedResources(
        outgoing, np.array([place.send for place in places]), lambda k: f"what {places[k].name} sends"
    )
    yield _SharedResources(
        incoming, np.array([place.receive for place in places]), lambda k: f"what {places[k].name} receives"
    )


def _resource_loads(network: Network, messages: MessageList, size: float) -> Iterator[_ResourceLoad]:
    """Yield the load that the messages put on each kind of resource. The links come last."""
    source, target, vectors = messages
    bandwidth, latency = network.link(source, target)
    for shared in shared_resources(network, source, target):
        repeats = shared.used.size // max(1, source.size)  # 2 for combined limits, which count each message twice
        is_used = shared.used >= 0
        used = shared.used[is_used]
        sizes = np.tile(vectors * size, repeats)[is_used]
        delay = np.zeros(shared.rate.size)
        np.maximum.at(delay, used, np.tile(latency, repeats)[is_used])
        yield _ResourceLoad(np.bincount(used, sizes, shared.rate.size) / shared.rate, delay, shared.describe)

    def link_name(k: int) -> str:
        what = "TCP window" if network.limited_by_window(source[k], target[k]) else "link"
        return f"the {what} from node {source[k]} to node {target[k]}"

    yield _ResourceLoad(vectors * size / bandwidth, latency, link_name)


def transfer_seconds(network: Network, messages: MessageList, size: float) -> FloatArray:
    """Return for each message the seconds for which the busiest of its resources is busy, without latency."""
    source, target, vectors = messages
    seconds = vectors * size / _require_bandwidths(network, source, target)
    for shared in shared_resources(network, source, target):
        used = shared.used.reshape(-1, source.size)  # two rows for combined limits
        is_used = used >= 0
        load = np.bincount(used[is_used], np.broadcast_to(vectors * size, used.shape)[is_used], shared.rate.size)
        seconds = np.maximum(seconds, np.where(is_used, (load / shared.rate)[used], 0.0).max(axis=0))
    return seconds


def resource_busy_seconds(network: Network, messages: MessageList, size: float) -> FloatArray:
    """Return the busy time, including latency, of every network resource when all messages start together.

    The maximum of the result is the time of the round without the per-message overhead. That overhead does not depend
    on the placement of the nodes. The result is infinite if a message has no link.
    """
    if np.isnan(network.link(messages.source, messages.target)[0]).any():
        return np.array([math.inf])
    return np.concatenate([load.transfer + load.latency for load in _resource_loads(network, messages, size)])


def exchange_seconds(network: Network, message_bytes: float, allowed: BoolArray | None = None) -> FloatArray:
    """Return the seconds that each pair of nodes needs to exchange messages, shape (n, n).

    The entry is infinite if the pair is not linked in both directions, or is excluded by the mask `allowed`.
    """
    bandwidth, latency = network.link_matrices
    seconds = latency + message_bytes / bandwidth
    seconds = np.maximum(seconds, seconds.T)
    is_usable = ~np.isnan(seconds)
    if allowed is not None:
        is_usable = allowed & is_usable
    return np.where(is_usable, seconds, np.inf)


@checks_keywords
def round_seconds(
    what: Schedule | MatrixLike, network: Network, message_bytes: str | float, *, copies: int = 1
) -> RoundCost:
    """Predict the seconds of a round of gossip that all nodes start together. For training, use `seconds_per_step`.

    Parameters
    ----------
    what : Schedule, MixingMatrix, ndarray or SciPy sparse array of shape (n, n)
        A schedule, or the matrix of one round. For a schedule, the result is the mean over a period, or over the first
        100 random rounds. The schedule's node i runs on the network's node i, or on the host that its label names.
    message_bytes : str or float
        The size of one vector, usually the model: "100MB", or bytes.
    copies : int, default 1
        For a matrix, the number of states per node. With 2, a message holds only the states that its receiver uses.

    Raises
    ------
    InputError
        If the network has a different number of nodes, or lacks a link that a message needs.

    Notes
    -----
    Messages of a round start together. TELEPORTATION first sends its models to the next active nodes, and then mixes
    them. Trees are pipelined; see `topokit.trees.tree_seconds`. The busiest node adds the network's ``overhead`` for
    each further message. The model ignores other traffic, routes through switches of different rates, TCP's slow start,
    and the time to add up received values.

    Pairwise gossip is asynchronous, and its "round" is one exchange between two nodes. Exchanges overlap, but each node
    takes part in only one at a time. The result is the busy time of the busiest node or network card, divided by the
    number of exchanges.

    Examples
    --------
    >>> from topokit import design
    >>> network = Network.uniform(16, "1Gbit/s", "1ms")
    >>> round(round_seconds(design("ring", 16), network, "100MB").seconds, 3)
    1.601
    """
    require_network(network)
    size = parse_size(message_bytes, "the size of a message")
    nodes, rounds = _phases_by_round(what, copies)
    require_same_node_count(nodes, network)
    if isinstance(what, Schedule):
        network = network_in_schedule_order(what, network)
        if isinstance(what.rule, Pairwise):
            return _pairwise_event_cost(what.rule, network, size)
        if isinstance(what.rule, Trees):
            seconds, latency, bottleneck = cost_of_trees(what.rule.trees, Capacities(network), size)
            return RoundCost(seconds, seconds - latency, latency, 0.0, bottleneck, what.rule.messages(0))
    costs = []
    for phases in rounds:  # a round's phases run in sequence, and the longest phase sets the bottleneck
        phase_costs = [_phase_cost(network, messages, size) for messages in phases]
        longest = max(phase_costs, key=lambda cost: cost.seconds)
        costs.append(_sum_costs(phase_costs, longest.bottleneck))
    [(usual_bottleneck, _)] = Counter(cost.bottleneck for cost in costs).most_common(1)
    return _sum_costs(costs, usual_bottleneck, divisor=len(costs))


def network_in_schedule_order(schedule: Schedule, network: Network) -> Network:
    """Return the network with the schedule's numbers of the nodes, which differ if its labels name hosts."""
    require_same_node_count(schedule.nodes, network)
    if schedule.placement is not None:
        return network
    return reorder_network_by_names(network, schedule.names)


def _phases_by_round(what: Schedule | MatrixLike, copies: int) -> tuple[int, Iterable[Iterable[MessageList]]]:
    """Return the number of nodes and, for each evaluated round, the messages of each of its consecutive phases."""
    if isinstance(what, Schedule):
        return what.nodes, [what.rule.phases(t) for t in measured_round_indices(what.rule)]
    W = MixingMatrix.from_matrix(what)
    return W.nodes // copies, [[messages_of_matrix(W, copies)]]


def _sum_costs(costs: Sequence[RoundCost], bottleneck: str, divisor: int = 1) -> RoundCost:
    figures = [(cost.seconds, cost.transfer, cost.latency, cost.overhead, cost.messages) for cost in costs]
    seconds, transfer, latency, overhead, messages = (np.sum(figures, axis=0) / divisor).tolist()
    return RoundCost(seconds, transfer, latency, overhead, bottleneck, messages)


def duplex_card_rates(network: Network) -> FloatArray:
    """Return the send rate of each host's network card when it sends and receives equally much, in bytes per second."""
    return np.array([min(host.send, host.receive, host.both / 2) for host in network.hosts])


def round_seconds_lower_bound(
    network: Network, rounds: list[tuple[MessageList, float]], traffic: FloatArray, size: float
) -> float:
    """Return a lower bound on the mean seconds per round, without overhead, for every placement of the nodes.

    `rounds` lists each phase of messages with the fraction of rounds in which it occurs. `traffic` is the mean number
    of vectors exchanged between each pair of nodes.

    Two bounds are combined. Each phase takes at least as long as its largest message on the fastest link. A host of k
    nodes sends or receives at least lambda_2 k (n - k)/n vectors on average, where lambda_2 is the algebraic
    connectivity of `traffic`.
    """
    bandwidth, latency = network.link_matrices
    bound = 0.0
    for messages, share in rounds:
        if messages.source.size and not np.isnan(bandwidth).all():
            bound += share * float(np.nanmin(messages.vectors.max() * size / bandwidth + latency))
    if len(network.hosts) > 1:
        gap = max(0.0, float(np.linalg.eigvalsh(np.diag(traffic.sum(axis=1)) - traffic)[1]))
        for host in network.hosts:
            cut = gap * len(host.nodes) * (network.nodes - len(host.nodes)) / network.nodes
            bound = max(bound, cut * size / min(host.send + host.receive, host.both))
    return bound


def pair_exchange_seconds(network: Network, pairs: IntArray, size: float) -> tuple[FloatArray, FloatArray]:
    """Predict the time of an exchange for each pair of nodes, assuming that the network is otherwise idle.

    `pairs` has shape (m, 2), and each message has `size` bytes. Return two arrays of shape (m,): the transfer time, and
    the latency plus the per-message overhead, both in seconds.
    """
    source, target = pairs.T.ravel(), pairs.T[::-1].ravel()
    _require_bandwidths(network, source, target)
    bandwidth, latency = (values.reshape(2, -1) for values in network.link(source, target))
    rate = bandwidth.min(axis=0)
    for shared in shared_resources(network, source, target):
        used = shared.used.reshape(-1, len(pairs))  # a column for each pair
        messages = (used == used[:, None]).sum(axis=0)  # how many of a pair's messages use the same resource
        rate = np.minimum(rate, np.where(used >= 0, shared.rate[used] / messages, np.inf).min(axis=0))
    return size / rate, latency.max(axis=0) + network.overhead


def _pairwise_event_cost(rule: Pairwise, network: Network, size: float) -> RoundCost:
    """Predict the cost of pairwise gossip, where a node does one exchange at a time and disjoint pairs overlap."""
    rates = np.array([float(rate) for rate in rule.rates])
    u, v = rule.edges.T
    transfer, delay = pair_exchange_seconds(network, rule.edges, size)
    # Each exchange is two messages, one in each direction.
    messages = MessageList(np.append(u, v), np.append(v, u), np.tile(rates, 2))
    node_seconds = np.bincount(messages.source, np.tile(transfer + delay, 2) * messages.vectors)
    node_delays = np.bincount(messages.source, np.tile(delay, 2) * messages.vectors)
    node = int(node_seconds.argmax())
    total_seconds = float(node_seconds[node])
    total_latency = float(node_delays[node])
    bottleneck = f"the exchanges of node {node}"
    # Skip the links: a link is never busier than the two nodes that it joins.
    *shared_loads, _ = _resource_loads(network, messages, size)
    for load in shared_loads:
        k = int(load.transfer.argmax())
        if load.transfer[k] > total_seconds * (1 + 1e-12):
            total_seconds = float(load.transfer[k])
            total_latency = 0.0
            bottleneck = load.describe(k)
    events = float(rates.sum())
    seconds = total_seconds / events
    latency = total_latency / events
    return RoundCost(seconds, seconds - latency, latency, 0.0, bottleneck, 2.0)


def bytes_per_node(what: Schedule | MatrixLike, message_bytes: str | float, *, copies: int = 1) -> BytesPerNode:
    """Count the bytes that a node sends in a round; the parameters are those of `round_seconds`.

    Examples
    --------
    >>> from topokit import design
    >>> bytes_per_node(design("ring", 16), "100MB")
    BytesPerNode(mean=200000000.0, max=200000000.0)
    """
    size = parse_size(message_bytes, "the size of a message")
    nodes, rounds = _phases_by_round(what, copies)
    sent = np.array([sum(np.bincount(each.source, each.vectors, nodes) for each in phases) for phases in rounds])
    return BytesPerNode(float(sent.mean()) * size, float(sent.max()) * size)


def require_same_node_count(nodes: int, network: Network) -> None:
    """Raise `InputError` unless the network has exactly `nodes` nodes."""
    if nodes != network.nodes:
        raise InputError(f"the schedule has {nodes} nodes and the network {network.nodes}; expected the same number")


def _require_bandwidths(network: Network, source: IntArray, target: IntArray) -> FloatArray:
    """Return the bandwidth for each message, or raise `LinkError` if one has no link."""
    bandwidth, _ = network.link(source, target)
    missing = np.isnan(bandwidth)
    if missing.any():
        one, other = (node_display_name(network, int(ends[missing.argmax()])) for ends in (source, target))
        raise LinkError(f"the network has no link from {one} to {other}, which a message needs")
    return bandwidth
