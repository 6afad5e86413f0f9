"""A rank that waits asks the store equally often in runs of any size, so all requests grow linearly with the ranks."""

from collections import Counter
from types import SimpleNamespace
from unittest import mock

import pytest
import torch
import torch.distributed as dist

from topokit_trainer.common.ranks.waits import wait_log, waiting
from topokit_trainer.common.ranks.world import World
from topokit_trainer.gossip import coordinator as module
from topokit_trainer.gossip.coordinator import WAIT_TO_JOIN, Arrival, Coordinator, StepCounters
from topokit_trainer.mixer.checks.long_waits import PATIENCE, Reporter

pytestmark = pytest.mark.integration

POLLS = 20
ARRIVAL = Arrival(StepCounters(), WAIT_TO_JOIN, 0)


class CountingStore:
    """A real store that counts its requests, and the keys in them."""

    def __init__(self):
        self.store = dist.HashStore()
        self.counts = Counter()

    def __getattr__(self, method):
        def request(keys, *values):
            self.counts.update(requests=1, keys=len(keys) if isinstance(keys, list) else 1)
            return getattr(self.store, method)(keys, *values)

        return request


@pytest.fixture
def create_ranks(monkeypatch):
    """Create the coordinators of all ranks in this process. They share a store, and have no connections."""

    def create(size):
        store = CountingStore()
        liveness = mock.Mock(address=None, **{"lost.return_value": [], "first_lost.return_value": None})
        monkeypatch.setattr(module, "Liveness", lambda *_: liveness)
        monkeypatch.setattr(module, "PrefixStore", lambda *_: store)
        monkeypatch.setattr(module, "torch_private", mock.Mock())
        monkeypatch.setattr(module, "timeout_of", lambda _: 60)
        monkeypatch.setattr(module, "reset_mailbox_and_gather", lambda _, start: [start])
        monkeypatch.setattr(Coordinator, "_start_watchdog", lambda _: None)
        monkeypatch.setattr(World, "gather", lambda _, own: [own, own])
        return store, [Coordinator(World(rank=rank, size=size, device=torch.device("cpu"))) for rank in range(size)]

    return create


def counts_by_poll(store, wait, release):
    """Return the counts so far at each pause of a wait, which `release` ends after `POLLS` of them."""
    counts = []

    def sleep(_):
        counts.append(store.counts.copy())
        assert len(counts) <= POLLS
        if len(counts) == POLLS:
            release()

    store.counts.clear()
    with mock.patch.object(module, "time", SimpleNamespace(sleep=sleep, monotonic=lambda: 0)):
        wait()
    assert len(counts) == POLLS
    return counts


def join(rank):
    rank.join(WAIT_TO_JOIN, 0, None, None)


def meet(rank):
    while rank.collect("meeting") is None:
        module.time.sleep(0)


def stall_on_the_gpu(rank):
    span = SimpleNamespace(is_finished=False, is_ended=True, seconds_since_start=lambda: 5.0)
    rank._waits.append(module._RoundWait(1, span))
    while rank._check_on_peers() and not module.torch_private.abort_process_group.called:
        module.time.sleep(0)


def end(rank):
    if rank.world.rank == rank.world.size - 1:
        rank.close()


WAITS = {  # how rank 0 waits, and what each rank must do to end that wait
    "join": (join, lambda rank: rank._write_own_value("arrived 1", ARRIVAL)),
    "shared values": (lambda rank: rank.wait_for_shared_values(60), lambda rank: rank.share_value(1)),
    "meeting": (meet, lambda rank: rank.publish("meeting", "here")),
    "GPU": (stall_on_the_gpu, end),
}


@pytest.mark.parametrize("name", WAITS)
def test_a_wait_for_one_rank_costs_the_same_among_4_and_256(create_ranks, name):
    wait, arrive = WAITS[name]

    def requests_and_later_keys(size):
        store, ranks = create_ranks(size)
        for rank in ranks[:-1]:
            arrive(rank)
        counts = counts_by_poll(store, lambda: wait(ranks[0]), lambda: arrive(ranks[-1]))
        return store.counts["requests"], counts[-1]["keys"] - counts[1]["keys"]  # two polls read the keys of all ranks

    assert requests_and_later_keys(256) == requests_and_later_keys(4)


@pytest.mark.parametrize(("absent", "max_requests"), [([], 3), ([77], 26)])
def test_the_report_of_a_long_wait_reads_256_ranks_in_few_requests(monkeypatch, absent, max_requests):
    monkeypatch.setattr(dist, "get_rank", lambda: 0)
    monkeypatch.setattr(dist, "get_world_size", lambda: 256)
    store = CountingStore()
    for rank in set(range(256)) - set(absent):
        store.store.set(f"topokit waits {rank}", '[0, "mix()"]')
    reporter = Reporter(wait_log)
    with waiting():
        reporter._publish_and_read(store, wait_log.progress + PATIENCE)
    assert [rank for rank in range(1, 256) if not reporter.others[rank].call] == absent
    assert store.counts["requests"] <= max_requests
