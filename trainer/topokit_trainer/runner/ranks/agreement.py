"""Let the surviving ranks agree on who is left and on the last committed operation, without a process group.

Each attempt to create a new process group has a number, its generation. In its heartbeats, each rank announces the
generation that it wants, and how many operations it knows to be committed. Once every rank has announced this or is
lost, each rank publishes its list of survivors. If all lists are equal, the ranks continue; otherwise they try the next
generation. No rank retracts what it has published for a generation, so a rank that sees equal lists knows that the
other ranks will see the same lists.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import NamedTuple

from topokit.errors import TopokitError
from topokit_trainer.common.ranks.peers import Peers
from topokit_trainer.common.ranks.waits import format_ranks
from topokit_trainer.common.ranks.world import RESTART_ADVICE

PROBE_INTERVAL_SECONDS = 0.05  # seconds between two liveness probes


class AgreedGroup(NamedTuple):
    """What the surviving ranks have agreed on after a failure."""

    generation: int  # the sequence number of the process group that the survivors create next
    members: tuple[int, ...]  # the survivors, identified by their ranks at the start of the run
    done: int  # the number of collective operations that all ranks are known to have completed
    finished: bool = False  # whether another rank has already finished the run


class SurvivorAgreement:
    """Runs this rank's side of the protocol by which the surviving ranks agree on who is left."""

    def __init__(self, peers: Peers) -> None:
        self.peers = peers

    def is_broken(self, members: Sequence[int], generation: int) -> bool:
        """Return whether the process group is broken: a member is lost, or has requested a later `generation`."""
        return any(
            not self._is_alive_or_finished(rank) or self._generation_of(rank) > generation
            for rank in self._other_ranks(members)
        )

    def agree_on_survivors(self, members: Sequence[int], generation: int, done: int) -> AgreedGroup:
        """Agree with the other survivors of a broken group on the members of the next group.

        `done` is the number of operations that this rank knows to be committed. There is no time-out for living ranks.
        """
        outcome = None
        while outcome is None:
            latest = max((self._generation_of(rank) for rank in self._other_ranks(members)), default=0)
            generation = max(generation + 1, latest)
            outcome = self._try_generation(members, generation, done)
        return outcome

    def _try_generation(self, members: Sequence[int], generation: int, done: int) -> AgreedGroup | None:
        """Try to agree on one generation. Return None if a rank is at a later generation or lists other members."""
        others = self._other_ranks(members)
        self.peers.publish(generation=generation, done=done, members=None)
        self._wait_for_ranks(lambda: [rank for rank in others if self._generation_of(rank) < generation])
        self._require_not_left_behind(others, generation)
        statuses = [self.peers.status_of(rank) for rank in others]
        ended = [status["done"] for status in statuses if status.get("finished")]
        if ended:
            return AgreedGroup(generation, tuple(members), max(done, *ended), finished=True)
        if any(self._generation_of(rank) > generation for rank in others):
            return None
        survivors = [
            rank for rank in members if rank == self.peers.rank or self._is_alive_in_generation(rank, generation)
        ]
        self._require_quorum(survivors, members)
        self.peers.publish(members=survivors)
        self._wait_for_ranks(
            lambda: [
                rank
                for rank in survivors
                if self._is_alive_in_generation(rank, generation) and not self._group_of(rank)
            ]
        )
        if any(self._generation_of(rank) != generation or self._group_of(rank) != survivors for rank in survivors):
            return None
        return AgreedGroup(generation, tuple(survivors), max(self.peers.status_of(rank)["done"] for rank in survivors))

    def _wait_for_ranks(self, missing: Callable[[], list[int]]) -> None:
        """Wait until every rank that `missing` returns is lost or has finished."""

        def awaited() -> list[int]:
            return [rank for rank in missing() if self._is_alive_or_finished(rank) and not self._has_finished(rank)]

        while not self.peers.wait(lambda: not awaited(), PROBE_INTERVAL_SECONDS):
            for rank in awaited():
                self.peers.probe(rank)

    def _require_not_left_behind(self, others: Sequence[int], generation: int) -> None:
        """Raise an error if the other ranks have agreed on a group without this rank."""
        for rank in others:
            group = self._group_of(rank)
            theirs = self._generation_of(rank)
            if not group or self.peers.rank in group or theirs < generation:
                continue
            if all(self._group_of(other) == group and self._generation_of(other) == theirs for other in group):
                raise TopokitError(
                    f"rank {self.peers.rank} was silent for too long, and the others continue without it; "
                    f"{RESTART_ADVICE}"
                )

    def _require_quorum(self, survivors: Sequence[int], members: Sequence[int]) -> None:
        """Raise an error if this rank is on the smaller side of a network partition.

        If both sides have the same size, the side with the lowest rank continues. Ranks whose processes have exited do
        not count.
        """
        counted = [rank for rank in members if rank in survivors or rank not in self.peers.ended()]
        is_majority = 2 * len(survivors) > len(counted)
        wins_tie = 2 * len(survivors) == len(counted) and counted[0] in survivors
        if is_majority or wins_tie:
            return
        raise TopokitError(
            f"of {len(members)} ranks, only {format_ranks(survivors)} can be reached from here, too few to continue; "
            f"the unreachable ranks may still be training; if they have stopped too, {RESTART_ADVICE}"
        )

    def _other_ranks(self, members: Sequence[int]) -> list[int]:
        return [rank for rank in members if rank != self.peers.rank]

    def _generation_of(self, rank: int) -> int:
        return int(self.peers.status_of(rank).get("generation", 0))

    def _group_of(self, rank: int) -> list[int] | None:
        return self.peers.status_of(rank).get("members")

    def _has_finished(self, rank: int) -> bool:
        return bool(self.peers.status_of(rank).get("finished"))

    def _is_alive_or_finished(self, rank: int) -> bool:
        """Whether a rank is alive, or has left because the run has ended."""
        return self._has_finished(rank) or rank in self.peers.living()

    def _is_alive_in_generation(self, rank: int, generation: int) -> bool:
        return rank in self.peers.living() and self._generation_of(rank) == generation
