"""Assign the nodes of a schedule to the nodes of a network, by local search over permutations."""

from __future__ import annotations

import math
from collections.abc import Iterable
from dataclasses import dataclass, field, replace

import numpy as np

from topokit.convergence.message_cost import measured_round_indices
from topokit.errors import InputError, LinkError
from topokit.kinds import Pairwise
from topokit.learned.placement.assignment import RELATIVE_TOLERANCE, search_assignment
from topokit.learned.placement.renumbering import renumbered, require_renumberable, validate_pinned_nodes
from topokit.matrix import FloatArray, IntArray
from topokit.matrix.traffic import MessageList
from topokit.network import Network, parse_size
from topokit.network.cost import (
    message_seconds,
    pair_exchange_seconds,
    require_same_node_count,
    resource_busy_seconds,
    round_seconds_lower_bound,
)
from topokit.network.model import require_network
from topokit.schedule import Place, Schedule
from topokit.schedule.model import require_schedule
from topokit.schedule.recipe import records_recipe
from topokit.system.arguments import checks_keywords
from topokit.system.search import Search, Tell
from topokit.system.sizes import PLACEMENT_NODES_LIMIT
from topokit.text.inexact import format_lower_bound

SWAPS_PER_NODE = 8  # random swaps per node after each descent, judged by the predicted seconds


@dataclass(frozen=True)
class Placement:
    """Where the nodes of a schedule run on a network.

    Attributes
    ----------
    permutation : ndarray of int64, shape (n,)
        Node i of the schedule runs as node ``permutation[i]`` of the network.
    before, seconds : float
        Mean seconds per round before and after placement. `before` is for the identity permutation, and is infinite if
        a message has no link.
    lower : float
        Lower bound on the seconds per round of any placement.
    stopped : {"end", "bound", "time", "interrupt"}
        Why the search ended.
    """

    permutation: IntArray
    before: float
    seconds: float
    lower: float
    stopped: str
    network: Network = field(repr=False)

    @records_recipe
    def relabelled(self, schedule: Schedule, *, device: str | None = None, nodes_per_rank: int = 1) -> Schedule:
        """Return the schedule with its nodes renumbered to match the network, and with `placement` filled in.

        Node i of the result is node i of the network, so launching the ranks in this order realises the placement.
        `device` and `nodes_per_rank` are as in `places`.

        Raises
        ------
        InputError
            If the schedule has a different number of nodes or draws its rounds by node number.
        """
        require_same_node_count(schedule.nodes, self.network)
        places = self.places(device=device, nodes_per_rank=nodes_per_rank)
        new_places = [replace(places[old], node=new) for new, old in enumerate(np.argsort(self.permutation))]
        result = renumbered(schedule, self.permutation, placement=new_places)
        hosts = [self.network.hosts[k].name for k in self.network.host_of]
        if sorted(hosts) != sorted(map(str, result.labels or ())):
            return result
        return result.recording(labels=hosts)  # each node is labelled with its host

    def places(self, *, device: str | None = None, nodes_per_rank: int = 1) -> list[Place]:
        """Return the host and rank of each node, indexed by the schedule's original node numbers.

        Parameters
        ----------
        device : str, optional
            Device type, such as "cuda". The ranks of a host get "cuda:0", "cuda:1", ... in order.
        nodes_per_rank : int, default 1
            Number of consecutive network nodes per rank, starting with rank 0.

        Raises
        ------
        InputError
            If the number of nodes is not a multiple of `nodes_per_rank`.
        """
        n = self.permutation.size
        if nodes_per_rank < 1 or n % nodes_per_rank:
            raise InputError(
                f"{n} nodes cannot be split into ranks of {nodes_per_rank} nodes; expected a divisor of {n}"
            )
        locations = {}
        for host in self.network.hosts:
            ranks = sorted({node // nodes_per_rank for node in host.nodes})
            for node in host.nodes:
                rank = node // nodes_per_rank
                rank_device = None
                if device is not None:
                    rank_device = f"{device}:{ranks.index(rank)}"
                locations[node] = host.name, rank, rank_device
        return [Place(node, *locations[network_node]) for node, network_node in enumerate(self.permutation.tolist())]

    def sentence(self) -> str:
        """Describe the seconds per round before and after placement, and their lower bound."""
        before = f"{self.before:.3g} s"
        if math.isinf(self.before):
            before = "a link was missing"
        lower = format_lower_bound(self.lower, 3)
        return f"placed: {self.seconds:.3g} s per round (before: {before}; lower bound: {lower} s)"


@checks_keywords
@records_recipe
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
    """Search for the assignment of a schedule's nodes to a network's nodes that minimises the time per round.

    Parameters
    ----------
    schedule : Schedule
        A schedule that can be renumbered: a cyclic schedule, or one that draws rounds or matchings from a list. For
        random schedules, the time is averaged over the first 100 rounds.
    network : Network
        A network with the same number of nodes.
    message_bytes : str or float
        Size of one vector: "100MB", or bytes.
    restarts : int, default 24
        Number of additional searches after the first, which starts from the current numbering.
    deadline : float
        Value of `time.monotonic()` at which to return the best placement so far. Ctrl-C has the same effect.
    tell : callable, optional
        Called with progress.
    pinned : iterable of int
        Nodes that keep their number: node k of the schedule runs as node k of the network.

    Raises
    ------
    InputError
        If the number of nodes differs, a pinned node does not exist, or the schedule is pairwise or cannot be
        renumbered.
    LinkError
        If some message has no link in every placement that was tried.

    Examples
    --------
    A ring on two hosts of four nodes, in which all neighbours are on different hosts. With a good placement, only two
    messages cross in each direction:

    >>> from topokit import design
    >>> network = Network.uniform(8, "1Gbit/s", nodes_per_host=4)
    >>> ring = renumbered(design("ring", 8), [0, 4, 1, 5, 2, 6, 3, 7])
    >>> found = place(ring, network, "100MB")
    >>> round(found.before, 6), round(found.seconds, 6)
    (6.4, 1.6)
    >>> [place.host for place in found.relabelled(ring).placement]
    ['host0', 'host0', 'host0', 'host0', 'host1', 'host1', 'host1', 'host1']
    """
    require_schedule(schedule)
    require_network(network)
    size = parse_size(message_bytes, "the size of a message")
    PLACEMENT_NODES_LIMIT.check(schedule.nodes)
    require_same_node_count(schedule.nodes, network)
    if isinstance(schedule.rule, Pairwise):
        raise InputError(f"{schedule.name} is asynchronous; expected a schedule that has rounds")
    require_renumberable(schedule)
    rounds = _phases_with_frequencies(schedule)

    def seconds(place: IntArray) -> tuple[float, float]:
        """Return the seconds per round without overhead and, to break ties, the 2-norm of all busy times."""
        total = np.zeros(2)
        for (source, target, vectors), share in rounds:
            busy = resource_busy_seconds(network, MessageList(place[source], place[target], vectors), size)
            total += share * np.array([busy.max(initial=0.0), math.sqrt(np.square(busy).sum())])  # no BLAS
        if not np.isfinite(total[0]):
            return math.inf, math.inf
        return float(total[0]), float(total[1])

    def report_improvement(place: IntArray) -> None:
        if search.cost[0] + overhead < before:
            search.report_progress(
                f"{search.cost[0] + overhead:.3g} s per round, lower bound {format_lower_bound(lower, 3)} s"
            )

    traffic = np.zeros((schedule.nodes, schedule.nodes))  # mean number of vectors per round between two nodes
    for (source, target, vectors), share in rounds:
        np.add.at(traffic, (source, target), share * vectors)
    traffic += traffic.T
    # The overhead does not depend on the placement, so compute it on a fully connected network.
    complete_network = replace(Network.uniform(schedule.nodes, 1.0), overhead=network.overhead)
    overhead = sum(share * message_seconds(complete_network, *messages).overhead for messages, share in rounds)
    before = seconds(np.arange(schedule.nodes))[0] + overhead
    lower = round_seconds_lower_bound(network, rounds, traffic, size) * (1 - RELATIVE_TOLERANCE) + overhead
    search = Search(deadline, tell, report_improvement)
    pinned_nodes = validate_pinned_nodes(pinned, schedule.nodes)
    rng = np.random.default_rng(seed)
    target_cost = (lower - overhead) * (1 + 3 * RELATIVE_TOLERANCE)
    distance = _exchange_seconds_matrix(network, size)
    search_assignment(
        search,
        traffic,
        distance,
        pinned_nodes,
        rng,
        seconds,
        restarts=restarts,
        swaps_per_node=SWAPS_PER_NODE,
        target_cost=target_cost,
    )
    best_seconds = search.cost[0] + overhead
    if math.isinf(best_seconds):
        raise LinkError(f"no placement was found in which every message of {schedule.name} has a link")
    return Placement(search.best, before, best_seconds, min(lower, best_seconds), search.stopped, network)


def _phases_with_frequencies(schedule: Schedule) -> list[tuple[MessageList, float]]:
    """Return the distinct phases of a schedule's rounds, each with the fraction of rounds in which it occurs."""
    rounds = measured_round_indices(schedule.rule)
    phase_counts: dict[tuple[bytes, ...], tuple[MessageList, int]] = {}
    for t in rounds:
        for messages in schedule.rule.phases(t):
            key = tuple(values.tobytes() for values in messages)
            _, occurrences = phase_counts.get(key, (messages, 0))
            phase_counts[key] = messages, occurrences + 1
    return [(messages, count / len(rounds)) for messages, count in phase_counts.values()]


def _exchange_seconds_matrix(network: Network, size: float) -> FloatArray:
    """Return the seconds of an exchange for each pair of nodes, with a large penalty where a link is missing."""
    seconds = np.zeros((network.nodes, network.nodes))
    seconds[network.linked] = np.add(*pair_exchange_seconds(network, np.argwhere(network.linked), size))
    missing = network.nodes * (1 + seconds.max()) * np.isnan(network.link_matrices[0])
    np.fill_diagonal(missing, 0)
    return np.asarray(seconds + missing + missing.T)
