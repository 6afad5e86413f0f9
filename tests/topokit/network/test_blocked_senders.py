"""A sender waits until the rest of its message fits into the socket's buffer."""

import numpy as np
import pytest

from topokit import Schedule
from topokit.network import Link, Network, seconds_per_step

MIB = 2**20
FAST = 1e15


@pytest.mark.parametrize("size", [16 * MIB, 40 * MIB])
def test_a_slow_sender_with_alternating_peers_is_the_bottleneck(size):
    # Node 0 averages with nodes 1 and 2 in turn, and only its own messages are slow. Each peer has two steps to receive
    # one, so the peers alone would allow half a transfer per step.
    rounds = [(np.eye(3) + np.eye(3)[order]) / 2 for order in ([1, 0, 2], [2, 1, 0])]
    links = (Link(None, None, FAST), Link(0, 1, 10 * MIB), Link(0, 2, 10 * MIB))
    network = Network(Network.uniform(3, FAST).hosts, links)
    blocked = (size - network.window) / (10 * MIB)
    assert seconds_per_step(Schedule.cyclic(rounds), network, size, 0.1) == pytest.approx(0.1 + blocked, rel=0.01)
