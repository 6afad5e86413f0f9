"""Time messages between ranks, for one pair alone or for many at once. `measure` is built on this."""

from __future__ import annotations

import statistics
import time
from collections.abc import Sequence
from typing import NamedTuple

import numpy as np
import torch
import torch.distributed as dist
from torch import Tensor

from topokit_trainer.common.ranks.debug_tools import message_group
from topokit_trainer.common.ranks.world import World

# The first message size, in bytes, in the search for a message that is large enough to time.
FIRST_MESSAGE_BYTES = 64 * 1024
MAX_PINGS = 30  # the maximum number of round trips that measure the latency of a pair of ranks
PINGS_PER_BURST = 3  # the number of round trips that the sender announces at a time
# A test message must take at least this many round-trip times, so that bandwidth dominates its time.
MIN_ROUND_TRIPS_PER_MESSAGE = 4
SMALL_MESSAGE_REPEATS = 15  # the number of repeats when all ranks exchange small messages
SLOW_START_FACTOR = 1.1  # TCP's slow start can make a link look slower by this factor
MAX_SIZE_SEARCHES = 3
MAX_SIZE_GROWTH = 8.0  # the maximum factor by which the message size grows from one trial to the next


class Flow(NamedTuple):
    """A test message of `size` bytes from rank `source` to rank `target`."""

    source: int
    target: int
    size: int


class LinkTiming(NamedTuple):
    """The bandwidth in bytes per second and the latency in seconds of one pair of ranks, measured alone."""

    bandwidth: float
    latency: float


def estimate_bandwidth(sizes: Sequence[float], seconds: Sequence[float], constant: float) -> float:
    """Estimate a link's bytes per second from the transfer times of messages of increasing size.

    The estimate is the inverse slope of time against size, which excludes the fixed cost per message. Noise in the
    small messages can inflate the estimate, so it is capped at 1.1 times the rate of the largest message. That rate is
    computed after subtracting `constant`, the time of an empty message. The extra 10 % allows for TCP's slow start.
    """
    x = np.asarray(sizes, dtype=float)
    y = np.asarray(seconds, dtype=float)
    x = x - x.mean()
    slope = float(x @ (y - y.mean()) / (x @ x))
    max_rate = round(SLOW_START_FACTOR * sizes[-1] / max(seconds[-1] - constant, seconds[-1] / 20, 1e-9), 9)
    if slope > 0:
        return min(float(max_rate), round(1 / slope, 9))
    return float(max_rate)


class NetworkProbes:
    """Times test messages between ranks. Each size is sent `repeats` times, and no message exceeds `largest` bytes."""

    def __init__(self, world: World, repeats: int, largest: float) -> None:
        self.world = world
        self.repeats = repeats
        self.largest = int(largest)
        self._device = torch.device("cpu") if world.stages_through_cpu else world.device
        self._outgoing = self._byte_buffer(FIRST_MESSAGE_BYTES)
        self._incoming = self._byte_buffer(FIRST_MESSAGE_BYTES)

    def _byte_buffer(self, size: int) -> Tensor:
        return torch.zeros(size, dtype=torch.uint8, device=self._device)

    def _int_tensor(self, values: Sequence[int]) -> Tensor:
        return torch.tensor(values, dtype=torch.int64, device=self._device)

    def _run_and_wait(self, operations: list[dist.P2POp]) -> None:
        operations = [dist.P2POp(each.op, each.tensor, each.peer, message_group()) for each in operations]
        if operations:
            for work in dist.batch_isend_irecv(operations):
                work.wait()
        if self._device.type == "cuda":
            torch.cuda.synchronize()  # with NCCL, wait() blocks only the CUDA stream, not the CPU

    def _send(self, tensor: Tensor, peer: int) -> None:
        self._run_and_wait([dist.P2POp(dist.isend, tensor, peer)])

    def _receive(self, tensor: Tensor, peer: int) -> Tensor:
        self._run_and_wait([dist.P2POp(dist.irecv, tensor, peer)])
        return tensor

    def _reserve_buffers(self, outgoing: int, incoming: int) -> None:
        """Allocate and touch the buffers before anything is timed."""
        if outgoing > self._outgoing.numel():
            self._outgoing = self._byte_buffer(outgoing)
        if incoming > self._incoming.numel():
            self._incoming = self._byte_buffer(incoming)

    def connect(self) -> None:
        """Open all connections in advance, because the first message between two ranks is slow."""
        n = self.world.size
        for peer in range(n):
            if self.world.linked(self.world.rank, peer):
                self.world.connect(peer)
        self.send_all([Flow(a, b, 8) for a in range(n) for b in range(n) if a != b])

    # Timing one pair of ranks alone. The sender chooses the message sizes, and announces each test with a number: N > 0
    # announces a message of N bytes, -N announces N round trips, and 0 ends the measurement.

    def measure_pair(self, peer: int, seconds: float) -> LinkTiming:
        """Measure the bandwidth and latency to `peer`, which must call `answer_pair_measurement` at the same time.

        The largest test message is sized to take about `seconds`.
        """
        small = self._byte_buffer(8)
        trips = list[float]()
        while len(trips) < MAX_PINGS and sum(trips) < seconds:
            self._send(self._int_tensor([-PINGS_PER_BURST]), peer)
            for _ in range(PINGS_PER_BURST):
                start = time.perf_counter()
                self._send(small, peer)
                self._receive(small, peer)
                trips.append(time.perf_counter() - start)
        seconds = max(seconds, MIN_ROUND_TRIPS_PER_MESSAGE * min(trips))
        size = min(FIRST_MESSAGE_BYTES, self.largest)
        for _ in range(MAX_SIZE_SEARCHES):
            elapsed = self._time_message(peer, size)
            while elapsed < 0.6 * seconds and size < self.largest:
                size = min(self.largest, int(size * min(MAX_SIZE_GROWTH, max(1.2, seconds / elapsed))))
                elapsed = self._time_message(peer, size)
            sizes = [max(16, size // 4), max(32, size // 2), max(64, size)]
            times = [[self._time_message(peer, part) for part in sizes] for _ in range(self.repeats)]
            # Use the minimum of the repeats, since other load can only add time.
            best = [min(column) for column in zip(*times, strict=True)]
            if best[-1] >= 0.5 * seconds or size >= self.largest:
                break  # otherwise a delay made the search stop at too small a size, so search again
        self._send(self._int_tensor([0]), peer)
        return LinkTiming(estimate_bandwidth(sizes, best, min(trips)), min(trips) / 2)

    def _time_message(self, peer: int, size: int) -> float:
        self._reserve_buffers(size, 0)
        self._send(self._int_tensor([size]), peer)
        answer = self._byte_buffer(1)
        self._receive(answer, peer)
        start = time.perf_counter()
        self._send(self._outgoing[:size], peer)
        self._receive(answer, peer)
        return time.perf_counter() - start

    def answer_pair_measurement(self, peer: int) -> None:
        """Act as the receiver while a peer runs `measure_pair`."""
        answer = self._byte_buffer(1)
        small = self._byte_buffer(8)
        while size := int(self._receive(self._int_tensor([0]), peer).item()):
            for _ in range(max(0, -size)):
                self._receive(small, peer)
                self._send(small, peer)
            if size > 0:
                self._reserve_buffers(0, size)
                self._send(answer, peer)
                self._receive(self._incoming[:size], peer)
                self._send(answer, peer)

    # Timing many messages at once. All ranks must call these methods together, with the same flows.

    def send_all(self, flows: Sequence[Flow]) -> float:
        """Send all flows at once, and return the seconds from the first rank's start until the last has finished."""
        rank = self.world.rank
        flows = [flow for flow in flows if self.world.linked(flow.source, flow.target)]
        arriving = sorted((flow for flow in flows if flow.target == rank), key=lambda flow: flow.source)
        leaving = sorted((flow for flow in flows if flow.source == rank), key=lambda flow: flow.target)
        self._reserve_buffers(max((flow.size for flow in leaving), default=0), sum(flow.size for flow in arriving))
        operations, start = [], 0
        # Post receives first: gloo announces a receive on the data connection, where it would queue behind sends.
        for flow in arriving:
            operations.append(dist.P2POp(dist.irecv, self._incoming[start : start + flow.size], flow.source))
            start += flow.size
        operations += [dist.P2POp(dist.isend, self._outgoing[: flow.size], flow.target) for flow in leaving]
        self.world.barrier()
        begun = time.perf_counter()
        self._run_and_wait(operations)
        # Ranks leave the first barrier at different times, and a sender is done before its bytes have arrived.
        self.world.barrier()
        return float(max(self.world.gather(time.perf_counter() - begun)))

    def measure_total_rate(self, flows: Sequence[Flow]) -> float:
        """Return the total bytes per second when all flows start at once."""
        fractions = (0.0, 0.25, 1.0)
        rounds = [[Flow(a, b, max(8, int(size * fraction))) for a, b, size in flows] for fraction in fractions]
        self.send_all(flows)
        times = [[self.send_all(sized) for sized in rounds] for _ in range(self.repeats)]
        # Use the minimum of the repeats, since other load can only add time.
        empty, *best = (min(column) for column in zip(*times, strict=True))
        return estimate_bandwidth([sum(flow.size for flow in sized) for sized in rounds[1:]], best, empty)

    def time_small_messages(self, peers: int) -> float:
        """Return the median seconds for every rank to exchange 8 bytes with `peers` other ranks."""
        n = self.world.size
        flows = [Flow(rank, (rank + offset) % n, 8) for rank in range(n) for offset in range(1, peers + 1)]
        return statistics.median(self.send_all(flows) for _ in range(SMALL_MESSAGE_REPEATS))
