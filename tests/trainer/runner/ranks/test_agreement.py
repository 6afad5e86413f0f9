"""How ranks agree on who is left, with heartbeats that a test can cut."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from threading import Condition, RLock

import pytest

from topokit.errors import TopokitError
from topokit_trainer.runner.ranks.recovery import AgreedGroup, SurvivorAgreement

pytestmark = pytest.mark.integration


class Heartbeats:
    """What ranks of one process say to each other; ``deaf`` pairs hear nothing of one another."""

    def __init__(self, size):
        self.changed = Condition(RLock())
        self.status = {rank: {} for rank in range(size)}
        self.lost: set[frozenset[int]] = set()
        self.dead: set[int] = set()  # the others know when they probe them
        self.peers = [Heard(self, rank) for rank in range(size)]
        self.agreements = [SurvivorAgreement(peers) for peers in self.peers]

    def lose(self, a, b):
        with self.changed:
            self.lost.add(frozenset((a, b)))
            self.changed.notify_all()


class Heard:
    """The `Peers` of one rank."""

    def __init__(self, beats, rank):
        self.beats, self.rank = beats, rank
        self.found_dead: set[int] = set()

    def living(self):
        others = set(self.beats.status) - {self.rank} - self.found_dead
        return frozenset(other for other in others if frozenset((other, self.rank)) not in self.beats.lost)

    def ended(self):
        return frozenset(self.found_dead)

    def probe(self, rank):
        self.found_dead |= {rank} & self.beats.dead

    def status_of(self, rank):
        with self.beats.changed:
            return dict(self.beats.status[rank])

    def publish(self, **status):
        with self.beats.changed:
            self.beats.status[self.rank] = self.beats.status[self.rank] | status
            self.beats.changed.notify_all()

    def wait(self, predicate, timeout):
        with self.beats.changed:
            return self.beats.changed.wait_for(predicate, timeout)


def reach(beats, ranks, done=(0,) * 8):
    members = tuple(range(len(beats.peers)))
    with ThreadPoolExecutor(8) as pool:
        futures = [pool.submit(beats.agreements[rank].agree_on_survivors, members, 0, done[rank]) for rank in ranks]
        return [future.exception(20) or future.result() for future in futures]


def test_living_ranks_agree_on_the_latest_commit():
    beats = Heartbeats(4)
    assert reach(beats, range(4), done=(7, 8, 7, 7)) == [AgreedGroup(1, (0, 1, 2, 3), 8)] * 4


@pytest.mark.parametrize("gone", [(3,), (0,), (0, 1, 2)])
def test_processes_that_are_gone_are_not_waited_for(gone):
    beats = Heartbeats(4)
    beats.dead.update(gone)
    left = tuple(rank for rank in range(4) if rank not in gone)
    assert reach(beats, left) == [AgreedGroup(1, left, 0)] * len(left)


def test_a_silent_rank_is_left_behind_and_learns_of_it():
    beats = Heartbeats(4)
    for rank in (0, 1, 3):
        beats.lose(2, rank)
    assert reach(beats, (0, 1, 3)) == [AgreedGroup(1, (0, 1, 3), 0)] * 3
    beats.lost.clear()
    with pytest.raises(TopokitError, match=r"rank 2 was silent for too long, and the others continue without it"):
        beats.agreements[2].agree_on_survivors((0, 1, 2, 3), 0, 0)


def test_only_the_larger_side_of_a_partition_continues():
    beats = Heartbeats(5)
    for a, b in [(0, 2), (0, 3), (0, 4), (1, 2), (1, 3), (1, 4)]:
        beats.lose(a, b)
    *small, two, three, four = reach(beats, range(5))
    assert [two, three, four] == [AgreedGroup(two.generation, (2, 3, 4), 0)] * 3
    assert all(isinstance(error, TopokitError) for error in small)


def test_the_half_with_the_lowest_rank_continues():
    beats = Heartbeats(4)
    for a, b in [(0, 2), (0, 3), (1, 2), (1, 3)]:
        beats.lose(a, b)
    zero, one, *others = reach(beats, range(4))
    assert zero == one == AgreedGroup(zero.generation, (0, 1), 0)
    for error in others:
        assert isinstance(error, TopokitError)
        assert "too few to continue" in str(error) or "continue without it" in str(error)


def test_views_that_differ_are_settled_in_the_next_generation():
    beats = Heartbeats(4)
    beats.lose(1, 3)  # 1 and 3 do not hear each other, the others hear both
    with ThreadPoolExecutor(4) as pool:
        futures = [pool.submit(beats.agreements[rank].agree_on_survivors, (0, 1, 2, 3), 0, 0) for rank in (0, 1, 2)]
        last = pool.submit(beats.agreements[3].agree_on_survivors, (0, 1, 2, 3), 0, 0)
        while beats.status[0].get("generation", 0) < 3:
            with beats.changed:
                beats.changed.wait(0.05)
        with beats.changed:
            beats.lost.clear()
            beats.changed.notify_all()
        outcomes = [future.result(20) for future in [*futures, last]]
    assert outcomes == [AgreedGroup(outcomes[0].generation, (0, 1, 2, 3), 0)] * 4
    assert outcomes[0].generation >= 3


def test_a_finished_rank_is_not_waited_for():
    beats = Heartbeats(3)
    beats.peers[0].publish(finished=True, done=12)
    first, second = reach(beats, (1, 2), done=(12, 11, 11))
    assert first.finished
    assert second.finished
    assert first.done == second.done == 12
