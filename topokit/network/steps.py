"""The seconds of a training step, when each node waits only for the messages that concern it.

Every node has its own clock, and the rounds are simulated until the clocks advance at a steady rate. A message shares
links, network cards and uplinks with the other messages of its round, as in `topokit.network.cost`.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from itertools import chain, cycle, islice
from math import ceil, lcm
from typing import Literal, NamedTuple, get_args

import numpy as np
from numpy.typing import ArrayLike

from topokit.convergence.message_cost import measured_round_indices
from topokit.errors import InputError
from topokit.kinds import Pairwise
from topokit.kinds.steps import check_rounds_per_step
from topokit.kinds.trees import Tree
from topokit.matrix import FloatArray, IntArray
from topokit.matrix.traffic import MessageList
from topokit.network.cost import network_in_schedule_order, round_seconds, transfer_seconds
from topokit.network.model import Network, require_network
from topokit.network.quantities import parse_seconds, parse_size
from topokit.schedule import Schedule
from topokit.schedule.model import require_schedule
from topokit.system.arguments import checks_keywords

Waiting = Literal["mixer", "warm", "published"]

SIMULATED_ROUNDS = 300  # rounds that are timed, after as many in which the clocks settle
INITIAL_TCP_WINDOW_BYTES = 14_480  # bytes: TCP starts with ten segments
LONG_LINK = 0.005  # seconds of latency; below that, a connection is rarely idle for long enough to matter
MIN_TCP_TIMEOUT_SECONDS = 0.2  # the seconds by which TCP's timeout exceeds a round trip
EARLY_REQUEST_ROUNDS = 4  # plain gossip asks for its messages this many rounds before it needs them,
EARLY_REQUEST_MAX_BYTES = 1 << 26  # as far as their buffers fit into this many bytes,
EARLY_TRIPS = 6, 1.5  # and while rounds last fewer round trips than this, with fixed and with changing peers


@checks_keywords
def seconds_per_step(
    schedule: Schedule,
    network: Network,
    message_bytes: str | float,
    step_seconds: str | float = 0.0,
    *,
    overlap: bool = False,
    waiting: Waiting = "mixer",
    early: bool = True,
    rounds_per_step: int = 1,
    speeds: ArrayLike | None = None,
) -> float:
    """Predict the mean seconds of a training step with its rounds of a schedule, in a long run.

    Parameters
    ----------
    schedule, network, message_bytes
        As in `round_seconds`, which also lists the errors.
    step_seconds : str or float, default 0
        The compute time of a step: "120ms", or seconds.
    overlap : bool, default False
        Whether the messages travel during the computation, as with ``start()`` and ``finish()``.
    waiting : {"mixer", "warm", "published"}
        With "published", a node sends at once and waits for the messages to it. That is the cycle time of Marfoq et al.
        (Throughput-optimal topology design for cross-silo federated learning, 2020), if the network has no TCP window.
        The mixer waits for those too, but gloo sends a message only after its receiver has asked for it. On a
        long link, TCP also needs further round trips after a pause. "warm" leaves those out, for hosts that set
        ``net.ipv4.tcp_slow_start_after_idle=0``.
    early : bool, default True
        Whether receivers ask up to four rounds early, as in plain gossip: within 64 MiB of buffers, and while rounds
        last less than 6 round trips, or 1.5 if the peers change. The network must have round trips of 10 ms or more.
        With compressors and outer steps, receivers ask when the round begins.
    rounds_per_step : int, default 1
        The rounds that follow each step. Several rounds cannot overlap with the computation.
    speeds : array_like of shape (n,), optional
        The relative speed of each node of the schedule, by which its compute time is divided. Default: all 1.

    Notes
    -----
    All nodes wait for the mean along trees. For asynchronous pairs, the round is one exchange of `round_seconds`.

    Examples
    --------
    One link of a directed ring is long. The ring pays for it once in three steps, unless receivers ask late:

    >>> from topokit import design
    >>> from topokit.network import Link
    >>> network = Network(Network.uniform(3, "1Tbit/s").hosts, (Link(None, None, 1e11), Link(0, 1, 1e11, 0.3)))
    >>> ring = design("directed-ring", 3)
    >>> [round(seconds_per_step(ring, network, "1kB", "1s", early=early), 2) for early in (True, False)]
    [1.1, 1.3]
    """
    require_schedule(schedule)
    require_network(network)
    if waiting not in get_args(Waiting):
        raise InputError(f"waiting is {waiting!r}; expected 'mixer', 'warm' or 'published'")
    if check_rounds_per_step(rounds_per_step) > 1 and overlap:
        raise InputError("several rounds per step cannot overlap with the computation; omit one of the two")
    size = parse_size(message_bytes, "the size of a message")
    node_seconds = parse_seconds(step_seconds, "the time of a step") / _checked_speeds(speeds, schedule.nodes)
    if schedule.trees is None and not isinstance(schedule.rule, Pairwise):
        rounds = [schedule.rule.phases(t) for t in measured_round_indices(schedule.rule)]
        clocks = StepTimeSimulator(network_in_schedule_order(schedule, network), rounds, size, waiting)
        return clocks.seconds(
            node_seconds, overlap=overlap, early=early and schedule.kind != "teleport", rounds_per_step=rounds_per_step
        )
    cost = round_seconds(schedule, network, size)
    compute = float(node_seconds.max())
    exchange = cost.seconds
    if schedule.trees is not None and waiting != "published":
        exchange += tree_handshake_seconds(schedule.trees, cost.latency)
    if overlap:
        return max(compute, exchange)
    return compute + rounds_per_step * exchange


def _checked_speeds(speeds: ArrayLike | None, nodes: int) -> FloatArray:
    if speeds is None:
        return np.ones(nodes)
    values = np.asarray(speeds, dtype=np.float64)
    if values.shape != (nodes,) or not (values > 0).all():
        raise InputError(f"speeds must have one positive number for each of the {nodes} nodes, got {values}")
    return values


def tree_handshake_seconds(trees: Sequence[Tree], latency: float) -> float:
    """Return the seconds of gloo's request for the first stage of trees. Later stages are requested ahead."""
    return latency / max(1, 2 * max(tree.depth for tree in trees))


def slow_start_trips(size: ArrayLike, transfer: ArrayLike, latency: ArrayLike) -> FloatArray:
    """Return the further round trips of messages on connections that start with TCP's first window.

    The window doubles in each round trip, until the message has arrived or the link is full.
    """
    windows = np.divide(size, INITIAL_TCP_WINDOW_BYTES)
    transfer = np.asarray(transfer)
    latency = np.asarray(latency)
    until_arrived = np.ceil(np.log2(windows + 1)) - 1
    with np.errstate(divide="ignore", invalid="ignore"):
        until_full = np.log2(np.maximum(windows * 2 * latency / transfer, 1))
    return np.where((latency >= LONG_LINK) & (transfer > 0), np.minimum(until_arrived, until_full), 0.0)


class _PhaseTimes(NamedTuple):
    """Messages that their senders post together. Times are in seconds."""

    source: IntArray
    target: IntArray
    connection: IntArray  # the number of each message's pair of nodes
    transfer: FloatArray
    blocked: FloatArray  # for how long the sender waits, because the message does not fit its socket's buffer
    latency: FloatArray
    request_latency: FloatArray  # the latency of the receiver's request
    slow_start_trips: FloatArray  # see `slow_start_trips`
    overhead: FloatArray  # of each node


class StepTimeSimulator:
    """Simulates rounds that repeat. Each round is a list of phases, whose vectors have `size` bytes."""

    def __init__(
        self, network: Network, rounds: Sequence[Iterable[MessageList]], size: float, waiting: Waiting = "mixer"
    ) -> None:
        self._network = network
        self._size = size
        self._waiting = waiting
        sent = [[messages for messages in phases if messages.source.size] for phases in rounds]
        pairs = [self._pair_keys(messages) for phases in sent for messages in phases]
        self._connections = np.unique(np.concatenate([np.zeros(0, dtype=np.int64), *pairs]))
        source, target = np.divmod(self._connections, network.nodes)
        _, self._latencies = network.link(source, target)  # of each connection
        _, backward = network.link(target, source)
        self._request_latencies = np.where(np.isnan(backward), self._latencies, backward)
        self._rounds = [[self._compute_phase_times(messages) for messages in phases] for phases in sent]
        received = np.ones(network.nodes)  # the most bytes in a round
        for _, target, vectors in chain.from_iterable(sent):
            received = np.maximum(received, np.bincount(target, vectors * size, network.nodes))
        self._rounds_ahead = np.minimum(EARLY_REQUEST_ROUNDS, EARLY_REQUEST_MAX_BYTES // received).astype(int)
        # The mixer times a round trip with all-gathers, along the ring of all ranks.
        ring = np.arange(network.nodes), np.roll(np.arange(network.nodes), 1)
        trips = network.link(*ring)[1] + network.link(*ring[::-1])[1]
        has_changing_peers = any(np.unique(each).size < self._connections.size for each in pairs)
        trips_with_fixed_peers, trips_with_changing_peers = EARLY_TRIPS
        max_trips = trips_with_changing_peers if has_changing_peers else trips_with_fixed_peers
        longest_trip = np.where(trips >= 2 * LONG_LINK, trips, 0).max()
        self._short_round_seconds = max_trips * longest_trip  # nodes ask early only while their rounds are shorter

    def _pair_keys(self, messages: MessageList) -> IntArray:
        return messages.source.astype(np.int64) * self._network.nodes + messages.target

    def _compute_phase_times(self, messages: MessageList) -> _PhaseTimes:
        network = self._network
        source, target, vectors = messages
        sizes = vectors * self._size
        transfer = transfer_seconds(network, messages, self._size)
        blocked = transfer * (1 - np.minimum(1, network.window / np.maximum(sizes, 1)))
        connection = np.searchsorted(self._connections, self._pair_keys(messages))
        latency = self._latencies[connection]
        request_latency = self._request_latencies[connection]
        trips = slow_start_trips(sizes, transfer, (latency + request_latency) / 2)
        if self._waiting != "mixer":
            trips = np.zeros_like(trips)
        messages_per_node = np.bincount(np.concatenate((source, target)), minlength=network.nodes)
        overhead = network.overhead * np.maximum(messages_per_node - 1.0, 0.0)
        return _PhaseTimes(source, target, connection, transfer, blocked, latency, request_latency, trips, overhead)

    def seconds(
        self, compute: float | FloatArray, *, overlap: bool = False, early: bool = False, rounds_per_step: int = 1
    ) -> float:
        """Return the mean seconds of a step, whose `compute` seconds precede its rounds or `overlap` them."""
        rounds = lcm(len(self._rounds), rounds_per_step)
        clocks = np.zeros(self._network.nodes)
        last_sent = np.zeros(self._connections.size)  # when each connection has fallen idle
        rounds_ahead = np.zeros_like(self._rounds_ahead)
        if early and self._waiting != "published":
            rounds_ahead = self._rounds_ahead
        # When each node has begun its latest rounds.
        round_starts = np.zeros((rounds_ahead.max() + 1, rounds_ahead.size))
        round_durations = np.zeros((EARLY_REQUEST_ROUNDS, rounds_ahead.size))  # the seconds of its latest rounds
        round_durations[0] = np.inf
        nodes = np.arange(rounds_ahead.size)
        periods = ceil(SIMULATED_ROUNDS / rounds)
        # The simulation ends early if all clocks have advanced equally for as long as nodes take to begin asking
        # early, and a request is early.
        min_steady_rounds = len(round_starts)
        if rounds_ahead.any():
            min_steady_rounds += EARLY_REQUEST_ROUNDS
        period_ends = []
        previous_gain = clocks
        steady_rounds = 0
        for _ in range(2 * periods):
            start = clocks
            for t, phases in enumerate(islice(cycle(self._rounds), rounds)):
                ready = clocks if t % rounds_per_step else clocks + compute
                if not overlap:
                    clocks = ready
                round_starts[1:] = round_starts[:-1]
                round_starts[0] = clocks
                is_short_round = round_durations.max(axis=0) < self._short_round_seconds
                request_times = round_starts[np.where(is_short_round, rounds_ahead, 0), nodes]
                for phase in phases:
                    if len(round_starts) == 1:  # no node asks early, so each asks when the phase begins
                        request_times = clocks
                    clocks = self._clocks_after_phase(phase, clocks, request_times, last_sent)
                clocks = np.maximum(clocks, ready)
                round_durations[1:] = round_durations[:-1]
                round_durations[0] = clocks - round_starts[0]
            gain = clocks - start
            if np.ptp([gain, previous_gain]) <= 1e-12 * gain.max():
                steady_rounds += rounds
            else:
                steady_rounds = 0
            if steady_rounds >= min_steady_rounds:
                return float(gain.max()) / rounds * rounds_per_step
            previous_gain = gain
            period_ends.append(float(clocks.max()))
        return (period_ends[-1] - period_ends[periods - 1]) / periods / rounds * rounds_per_step

    def seconds_in_lockstep(self, compute: FloatArray, *, overlap: bool = False, early: bool = False) -> float:
        """Return the seconds of a step with all the rounds, if all nodes begin it together and wait for its end."""
        last_sent = np.zeros(self._connections.size)
        start = 0.0
        seconds = np.inf
        for _ in range(2):  # the first step tells how long connections are idle, and whether the rounds are short
            mean_round = (seconds if overlap else seconds - compute.max()) / len(self._rounds)
            asks_early = early and mean_round < self._short_round_seconds
            ready = start + compute
            clocks = np.full_like(ready, start) if overlap else ready
            for phase in chain.from_iterable(self._rounds):
                request_times = np.where(asks_early & (self._rounds_ahead > 0), -np.inf, clocks)
                clocks = self._clocks_after_phase(phase, clocks, request_times, last_sent)
            seconds = float(np.maximum(clocks, ready).max()) - start
            start += seconds
        return seconds

    def _clocks_after_phase(
        self, phase: _PhaseTimes, clocks: FloatArray, request_times: FloatArray, last_sent: FloatArray
    ) -> FloatArray:
        """Return the clocks after a phase, given the times of its receivers' requests, and update `last_sent`."""
        new_clocks = clocks.copy()
        begin = posted = clocks[phase.source]
        if self._waiting != "published":
            begin = np.maximum(posted, request_times[phase.target] + phase.request_latency)
            trip = phase.latency + phase.request_latency
            # gloo announces a message when it is posted, which divides the pause in two.
            pauses = np.maximum([posted - last_sent[phase.connection], begin - posted], 0)
            # Linux halves an idle connection's window after each timeout, and a round trip doubles it again. The
            # first halving costs nothing, because the window grows to twice the message.
            halvings = np.floor(pauses / (MIN_TCP_TIMEOUT_SECONDS + trip)).sum(axis=0)
            begin = begin + trip * np.clip(halvings - 1, 0, phase.slow_start_trips)
            last_sent[phase.connection] = begin + phase.transfer
            np.maximum.at(new_clocks, phase.source, begin + phase.blocked)
        np.maximum.at(new_clocks, phase.target, begin + phase.transfer + phase.latency)
        return new_clocks + phase.overhead
