"""What the connections between ranks show. The ranks are objects of this process, on the loopback interface."""

import ctypes
import socket
import struct
import sys
import time

import pytest
from torch.distributed import HashStore

from topokit_trainer.common.ranks import liveness
from topokit_trainer.common.ranks.liveness import Liveness

SO_ATTACH_FILTER = 26


@pytest.fixture
def connected(monkeypatch):
    """Return a function that creates ranks and connects them. Only the `reachable` ranks publish their addresses."""
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "lo")
    monkeypatch.setattr(liveness, "LOSS_GRACE_SECONDS", 0.0)
    created = []

    def connect(size, reachable=None, timeout=60.0):
        store = HashStore()
        ranks = [Liveness(rank, timeout) for rank in range(size)]
        created.extend(ranks)
        with socket.socket() as refusing:  # as a firewall would
            refusing.bind(("127.0.0.1", 0))
            addresses = [refusing.getsockname()] * size
            for rank in range(size) if reachable is None else reachable:
                addresses[rank] = ranks[rank].address
            for one in ranks:
                one.connect(addresses, store)
        return ranks

    yield connect
    for one in created:
        one.close()


def kill(rank):
    rank._close_sockets()


def eventually(condition):
    deadline = time.monotonic() + 60
    while not condition() and time.monotonic() < deadline:
        time.sleep(0.01)
    return condition()


def test_a_killed_rank_is_lost_and_one_that_ends_has_left(connected):
    first, ended, killed = connected(3)
    assert first.lost() == first.left() == []
    ended.close()
    kill(killed)
    assert eventually(lambda: first.lost() == [2] and first.left() == [1])
    assert first.first_lost([1, 2]) == 2
    assert first.first_lost([1]) is None


def test_a_refused_connection_is_no_loss_and_one_direction_suffices(connected):
    first, hidden = connected(2, reachable=[0])
    assert first.lost() == []
    kill(hidden)
    assert eventually(lambda: first.lost() == [1])


def test_ranks_without_a_connection_learn_of_a_loss_from_the_store(connected, monkeypatch):
    monkeypatch.setattr(liveness, "MAX_CONNECTIONS", 1)
    ranks = connected(4)
    kill(ranks[2])
    assert ranks[0].lost() == []
    assert eventually(lambda: ranks[1].lost() == [2])
    assert ranks[0].lost() == [2]


@pytest.mark.parametrize("message", [b"", b"GET / HTTP/1.1\r\n" * 10, liveness.HELLO_MESSAGE + (7).to_bytes(4)])
def test_connections_from_other_programs_are_ignored(connected, message):
    first, _ = connected(2)
    with socket.create_connection(tuple(first.address)) as stranger:
        stranger.sendall(message)
    assert eventually(lambda: first.lost() == [] and len(first._connections) == 2)
    assert first.lost() == []


@pytest.mark.slow  # it waits for the keep-alive probes
@pytest.mark.skipif(sys.platform != "linux", reason="needs Linux's socket filters")
def test_a_host_that_stops_answering_is_lost_and_an_idle_rank_is_not(connected):
    first, _, silent = connected(3, timeout=10.0)
    assert eventually(lambda: silent.lost() == [] and len(silent._connections) == 4)
    drop_all = ctypes.create_string_buffer(struct.pack("HBBI", 0x06, 0, 0, 0))  # the BPF program "return 0"
    program = struct.pack("HP", 1, ctypes.addressof(drop_all))
    for connection in silent._connections:
        connection.socket.setsockopt(socket.SOL_SOCKET, SO_ATTACH_FILTER, program)
        connection.socket.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 0)
    assert eventually(first.lost) == [2]
