"""Bring together the ranks of asynchronous gossip, which take different numbers of steps, for a collective call.

A rank waits for the others in the launcher's store, and not in the process group, whose time-out a slow rank may
exceed. Heartbeats tell it how far the others have trained meanwhile, and whether one has ended. What must work
after a rank has ended, which may have hosted the store, uses only heartbeats: the budget of steps, and leaving a loop.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from enum import IntEnum
from typing import NamedTuple

from topokit.errors import InputError
from topokit_trainer.common.ranks.peers import Peers
from topokit_trainer.common.ranks.waits import format_ranks, waiting
from topokit_trainer.common.ranks.world import PeerLostError, collective
from topokit_trainer.gossip.coordinator import MAX_POLL_SECONDS, MEETING_DESCRIPTION, MIN_POLL_SECONDS, Coordinator
from topokit_trainer.gossip.ranks import DEFAULT_TIMEOUTS

MAX_UNANNOUNCED_FRACTION = 0.01  # the fraction of a budget that all ranks together may take before they tell each other


class MissingRankError(InputError):
    """Not all ranks can meet, because one has ended or is silent."""


class Purpose(IntEnum):
    """Why a rank waits. If ranks differ, the lowest purpose is served first, since a loop has them in this order."""

    MEASURE = 0
    AVERAGE = 1
    JOIN = 2


class Request(NamedTuple):
    """What a rank asks of a meeting. `sample` is the argument of `GossipMixer.consensus_distance`."""

    purpose: Purpose
    sample: int | None = None


class Meetings:
    """The meetings of all ranks, in their order. `count` is the number that this rank has come to."""

    def __init__(self, coordinator: Coordinator, peers: Peers) -> None:
        self.count = 0
        self._coordinator = coordinator
        self._peers = peers
        self._others = frozenset(range(peers.size)) - {peers.rank}
        self._steps_when_met = [0] * peers.size
        self._all_heard_at = 0.0

    def publish_steps(self, steps: int) -> None:
        """Tell the ranks that wait how many steps this rank has taken."""
        self._peers.publish(steps=steps)

    def wait_for_all(self, recent_steps: int) -> Iterator[None]:
        """Wait until all ranks have come, after so many steps since the last meeting. Yield whenever others train."""
        self.count += 1
        name = f"meeting {self.count}"
        self._coordinator.publish(name, str(self._reported_count(self._peers.rank, "steps")))
        self._peers.publish(meetings=self.count, recent_steps=recent_steps)
        self._peers.send_heartbeat_now()  # each step that the others take alone until they know biases the models
        self._all_heard_at = time.monotonic()
        try:
            with collective(MEETING_DESCRIPTION):  # without the store, living ranks would wait forever
                yield from self._wait_until(lambda: self._have_all_arrived(name))
        except PeerLostError:
            self._require_alive(self._others)
            raise

    def _have_all_arrived(self, name: str) -> bool:
        silent = self._others - self._peers.living()
        if silent:
            self._require_alive(silent)
        else:
            self._all_heard_at = time.monotonic()
        arrived = self._coordinator.collect_or_raise(name)
        if arrived is not None:
            self._steps_when_met = list(map(int, arrived))
        else:  # missing heartbeats cannot tell a host that is down from a rank that is busy
            self._coordinator.world.require_alive(MEETING_DESCRIPTION, self._others)
        return arrived is not None

    def _wait_until(self, is_over: Callable[[], bool]) -> Iterator[None]:
        known = self._steps_of_others()
        pause = MIN_POLL_SECONDS
        while not is_over():
            time.sleep(pause)
            pause = min(2 * pause, MAX_POLL_SECONDS)
            steps = self._steps_of_others()
            if any(steps[rank] > known[rank] for rank in self._others):
                yield
            known = steps

    def choose_request(self, own: Request) -> Request:
        """Return the request that all ranks serve now. All ranks call this after `wait_for_all`."""
        if own.purpose == Purpose.JOIN:  # a rank may have ended after it came
            self._require_alive(self._others)
        requests: list[Request] = self._coordinator.world.gather(own)
        return min(requests, key=lambda request: request.purpose)

    def waiting_ranks(self) -> list[int]:
        """Return the ranks that have already come to the next meeting, and have not ended."""
        present = self._others - self._peers.ended()
        return sorted(rank for rank in present if self._reported_count(rank, "meetings") > self.count)

    def ranks_ahead(self, recent_steps: int) -> list[int]:
        """Return `waiting_ranks`, except those that have left ``join()`` after fewer steps since the last meeting."""
        own_joins = self._reported_count(self._peers.rank, "join")

        def has_run_out_of_data(rank: int) -> bool:
            has_left = self._reported_count(rank, "join") > own_joins
            return has_left and self._reported_count(rank, "recent_steps") < recent_steps

        return [rank for rank in self.waiting_ranks() if not has_run_out_of_data(rank)]

    def track_progress(self) -> Callable[[int], bool]:
        """Return a function that tells whether a rank has got past the place at which this rank now is.

        That is so once it has taken a step since the last meeting, or has come to a further meeting or loop over steps.
        """
        steps = self._steps_when_met
        meetings = self.count
        loops = self._reported_count(self._peers.rank, "budget")

        def has_progressed(rank: int) -> bool:
            return (
                self._reported_count(rank, "steps") > steps[rank]
                or self._reported_count(rank, "meetings") > meetings
                or self._reported_count(rank, "budget") > loops
            )

        return has_progressed

    def announce_arrival(self, place: str) -> None:
        """Tell the other ranks that this one has reached a place in the script once more."""
        self._peers.publish(**{place: self._reported_count(self._peers.rank, place) + 1})
        self._peers.send_heartbeat_now()

    def wait_for_living_ranks(self, place: str) -> Iterator[None]:
        """Like `wait_for_all`, but wait until the living ranks have reached `place` as often as this rank."""
        own = self._reported_count(self._peers.rank, place)
        with waiting():
            yield from self._wait_until(
                lambda: all(self._reported_count(rank, place) >= own for rank in self._peers.living())
            )

    def share_steps(self, taken: int, total: int) -> Iterator[int]:
        """Yield the steps of all ranks so far, until there are `total`. This rank has already `taken` some."""
        peers = self._peers
        peers.publish(taken=taken)
        self.announce_arrival("budget")
        for _ in self.wait_for_living_ranks("budget"):  # until then, a rank may still load its count from a checkpoint
            pass
        interval = max(int(MAX_UNANNOUNCED_FRACTION * total / peers.size), 1)
        while True:
            statuses = [peers.status_of(rank) for rank in range(peers.size)]
            step = sum(status.get("taken", 0) for status in statuses)
            if step >= total:
                return
            own_loops = statuses[peers.rank]["budget"]
            if any(status.get("budget", 0) > own_loops for status in statuses):  # a rank has reached the next loop
                return
            taken += 1
            peers.publish(taken=taken)
            if taken % interval == 0:
                peers.send_heartbeat_now()
            yield step

    def _reported_count(self, rank: int, counter: str) -> int:
        return int(self._peers.status_of(rank).get(counter, 0))

    def _steps_of_others(self) -> dict[int, int]:
        # A heartbeat that arrives after a meeting must not make the steps before that meeting look new.
        return {rank: max(self._reported_count(rank, "steps"), self._steps_when_met[rank]) for rank in self._others}

    def _require_alive(self, suspects: frozenset[int]) -> None:
        own = self._peers.rank
        for rank in suspects:
            self._peers.probe(rank)
        if ended := sorted(self._peers.ended()):
            ended = self._coordinator.liveness.lost() or ended  # the others may have ended because of a lost rank
            raise MissingRankError(
                f"rank {own} waits for {format_ranks(ended)}, which failed or ended. After a failure, save this rank's "
                "own model. Otherwise, all ranks must call averaged(), average_state_dict(), save_average() and "
                "consensus_distance() equally often, except inside `with mixer.join():`"
            ) from None
        seconds = time.monotonic() - self._all_heard_at
        if seconds > DEFAULT_TIMEOUTS["cpu"]:
            silent = format_ranks(sorted(suspects))
            raise MissingRankError(f"rank {own} has heard nothing from {silent} for {seconds:.0f} seconds")
