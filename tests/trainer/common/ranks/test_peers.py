"""Who lives: several peers in one process, and a process that is killed, stopped or busy."""

import json
import signal
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager

import pytest
import torch.distributed as dist

from topokit.errors import TopokitError
from topokit_trainer.common.ranks.peers import Peers

from support.processes.ranks import mortal_ranks
from support.runner.async_workers import watch

pytestmark = pytest.mark.integration

LOST_AFTER = 0.6  # seconds


@pytest.fixture(autouse=True)
def at_home(monkeypatch):
    monkeypatch.setenv("MASTER_ADDR", "127.0.0.1")
    monkeypatch.delenv("GLOO_SOCKET_IFNAME", raising=False)


@contextmanager
def peers_of(size, store=None, lost_after=LOST_AFTER):
    """Peers of one run, which are closed at the end."""
    store = store or dist.HashStore()
    with ThreadPoolExecutor(size) as pool, ExitStack() as stack:
        made = list(pool.map(lambda rank: Peers(rank, size, store, lost_after=lost_after, timeout=10.0), range(size)))
        for peers in made:
            stack.callback(peers.close)
        yield made


def test_all_ranks_start_alive_and_publish_their_status():
    with peers_of(3, lost_after=60.0) as peers:
        assert [each.living() for each in peers] == [{1, 2}, {0, 2}, {0, 1}]
        peers[1].publish(count=4)
        peers[1].publish(count=5, done=True)
        assert peers[2].wait(lambda: peers[2].status_of(1) == {"count": 5, "done": True}, 20.0)
        assert peers[1].status_of(1) == {"count": 5, "done": True}
        assert [each.events for each in peers] == [[], [], []]


def test_peers_see_a_rank_fall_silent_return_restart_and_leave():
    """Rank 0 sees rank 1 fall silent, come back, end, start again and leave; rank 2 is well all the time."""
    store = dist.HashStore()
    with peers_of(3, store, lost_after=1.5) as (watcher, silent, third):
        silent._send_heartbeat, send = lambda leaves=False: None, silent._send_heartbeat
        assert watcher.wait(lambda: watcher.living() == {2}, 20.0)
        assert third.wait(lambda: third.living() == {0}, 20.0)
        assert watcher.ended() == set(), "its process may live"
        silent._send_heartbeat = send
        assert watcher.wait(lambda: watcher.living() == {1, 2}, 20.0)
        assert silent.wait(silent.was_dropped, 20.0)
        assert not silent.was_dropped(), "it is told once"
        assert not watcher.was_dropped()
        silent._send_heartbeat = lambda leaves=False: None  # its process ends without a word
        silent.close()
        watcher.probe(2)
        watcher.probe(1)
        assert (watcher.living(), watcher.ended()) == ({2}, {1})
        again = Peers(1, 3, store, lost_after=1.5)
        assert again.incarnation == 1
        assert again.wait(lambda: again.living() == {0, 2}, 20.0)
        assert watcher.wait(lambda: watcher.living() == {1, 2}, 20.0)
        again.close()
        assert watcher.wait(lambda: watcher.ended() == {1}, 20.0)
        assert watcher.events == [(kind, 1) for kind in ("lost", "back", "lost", "rejoined", "left")]
        assert again.events == []


@pytest.mark.slow
def test_a_paused_rank_does_not_count_its_peers_as_lost():
    with peers_of(2) as (held_up, _):
        with held_up._changed:  # this lock blocks all of its threads
            time.sleep(3 * LOST_AFTER)
            assert held_up.living() == {1}
        time.sleep(2 * LOST_AFTER)
        assert held_up.events == []


def test_datagrams_of_others_are_ignored():
    with peers_of(2) as (one, other):
        leaving = {"token": "another run", "rank": 1, "incarnation": 0, "leaves": True}
        for message in (b"\xff\x00", b"[1]", b"{}", json.dumps(leaving).encode()):
            other._socket.sendto(message, one._socket.getsockname())
        other.publish(count=1)
        assert one.wait(lambda: one.status_of(1) == {"count": 1}, 20.0)
        assert one.events == []


def test_a_rank_that_does_not_start_is_named():
    with pytest.raises(TopokitError, match=r"rank 1 did not start within 0\.3 seconds"):
        Peers(0, 2, dist.HashStore(), timeout=0.3)


@pytest.mark.dist
@pytest.mark.slow
@pytest.mark.timed
def test_stopped_ranks_are_lost_until_they_resume_but_busy_ranks_are_not():
    with mortal_ranks(watch, 4, 2.0, (1, 3)) as ranks:
        ranks.word(*(f"up {rank}" for rank in range(4)))
        ranks.signal(2, signal.SIGSTOP)
        time.sleep(4.0)
        ranks.signal(2, signal.SIGCONT)
        time.sleep(1.5)
        ranks.store.set("end", "")
        events = ranks.results(*range(4))
    assert events == [[("lost", 2), ("back", 2)] if rank != 2 else [] for rank in range(4)]
