"""Continue without lost ranks: the survivors roll back the interrupted round and repeat it.

Collective operations (rounds, evaluations, checkpoints) are numbered. A rank backs up the values that an operation
changes, runs the operation, and then starts an all-reduce, whose completion commits the operation. The rank waits for
the commit only right before it changes the values again. The commit therefore overlaps with the next gradient
computation, and one backup is enough.

When one of a rank's connections breaks, the rank closes all its other connections, so that every rank notices. The
survivors agree on who is left and on the last committed operation. Ranks that had started the next operation roll it
back, and repeat it with the mixing weights of `topokit.schedule.survivors`. The survivor with the lowest rank hosts the
store for the new process group.

The survivors agree without a process group. Each attempt to create a new one has a number, its generation. In its
heartbeats, each rank announces the generation that it wants, and how many operations it knows to be committed. Once
every rank has announced this or is lost, each rank publishes its list of survivors. If all lists are equal, the ranks
continue; otherwise they try the next generation. No rank retracts what it has published for a generation, so a rank
that sees equal lists knows that the other ranks will see the same lists.
"""

from __future__ import annotations

import socket
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import replace
from datetime import timedelta
from threading import Lock, Thread
from typing import NamedTuple, TypeVar

import torch
import torch.distributed as dist
from torch import Tensor
from torch.distributed import PrefixStore, TCPStore  # type: ignore[attr-defined]

from topokit.errors import InputError, TopokitError
from topokit.schedule import Schedule
from topokit.schedule.survivors import SurvivorRounds
from topokit_trainer.common.ranks.loopback import groups_on_loopback, store_at
from topokit_trainer.common.ranks.peers import Peers
from topokit_trainer.common.ranks.waits import format_ranks
from topokit_trainer.common.ranks.world import RESTART_ADVICE, PeerLostError, World, collective, is_lost_contact
from topokit_trainer.runner.config.train_config import TrainConfig
from topokit_trainer.runner.ranks.process_group import duplicate_socket, tcp_connections

Result = TypeVar("Result")

WATCHDOG_POLL_SECONDS = 1.0  # the maximum seconds between two checks of the watchdog
# Seconds that the survivors have to create their new process group, in addition to `lost_after`.
RENDEZVOUS_SECONDS = 4.0
PROBE_INTERVAL_SECONDS = 0.05  # seconds between two liveness probes


def require_recoverable(config: TrainConfig, world: World) -> None:
    """Raise `InputError` for settings that cannot continue after a rank is lost."""
    option = "--on-failure reweight"
    if config.outer_every:
        raise InputError(f"{option} does not work with outer steps, whose momentum all nodes share; omit one of them")
    if config.momentum_mixing == "quasi-global":
        raise InputError(
            f"{option} needs --momentum-mixing 'local' or 'mixed': quasi-global momentum cannot be rolled back when a "
            "round is interrupted"
        )
    if world.backend == "nccl":
        raise InputError(f"{option} needs --backend gloo: NCCL cannot create a new process group after a rank is lost")


class Recovery:
    """Runs collective operations so that they survive the loss of ranks.

    Parameters
    ----------
    adopt : callable
        Called after a loss with three arguments: the new world, the rounds for the surviving nodes, and the seconds
        that recovery took.
    """

    def __init__(
        self,
        schedule: Schedule,
        config: TrainConfig,
        world: World,
        adopt: Callable[[World, SurvivorRounds, float], None],
    ) -> None:
        assert world.store is not None
        self.schedule = schedule
        self.config = config
        self.world = world
        self.adopt = adopt
        self._first_world = world
        self._timeout = config.timeout_on(world.device.type)
        self.peers = Peers(world.rank, world.size, world.store, lost_after=config.lost_after, timeout=self._timeout)
        self.agreement = SurvivorAgreement(self.peers)
        # The store for the next group, in case this rank is the lowest survivor.
        self._store = store_at(self.peers.host)
        self.peers.publish(store=[self.peers.host, self._store.port])
        self._members = tuple(range(world.size))
        self._generation = 0
        self._started_operations = self._committed_operations = 0
        self._values: Sequence[Tensor] = ()  # the tensors that the current operation changes
        self._backups: list[Tensor] = []
        self._operation: Callable[[], None] = lambda: None
        self._commit: dist.Work | None = None
        self._lock = Lock()
        self._connections = world.connections
        self._closing = False

    def round(self, act: Callable[[], None], values: Sequence[Tensor]) -> None:
        """Run a collective operation `act` that changes `values` in place.

        If a rank is lost before `wait_for_commit` returns, the values may be restored and the operation repeated.
        """
        self.wait_for_commit()
        self._operation = act
        self._values = values
        if values and [(x.shape, x.dtype) for x in values] != [(x.shape, x.dtype) for x in self._backups]:
            self._backups = [torch.empty_like(value) for value in values]
        for copy, value in zip(self._backups, values, strict=False):
            copy.copy_(value)
        self._started_operations += 1
        self._run_until_successful()

    def run(self, act: Callable[[], Result]) -> Result:
        """Run an operation that changes no values and can be repeated, and wait until it is committed."""
        results: list[Result] = []
        self.round(lambda: results.append(act()), ())
        self.wait_for_commit()
        return results[-1]

    def wait_for_commit(self) -> bool:
        """Wait until all ranks have committed the last operation, and return whether it had to be repeated.

        Call this before changing the values again.
        """
        was_repeated = False
        while self._commit is not None:
            commit = self._commit
            self._commit = None
            try:
                commit.wait()
                self._committed_operations = self._started_operations
            except RuntimeError as error:
                if not is_lost_contact(error):
                    raise
                del commit
                if not self._recover():
                    was_repeated = True
                    self._run_until_successful()
        return was_repeated

    def _run_until_successful(self) -> None:
        while not self._try_operation():
            if self._recover():
                raise TopokitError("the other ranks have finished the run without this rank")

    def _try_operation(self) -> bool:
        try:
            self._operation()
            with collective("the end of a round"):
                self._commit = dist.all_reduce(torch.zeros(1, device="cpu"), async_op=True)
        except PeerLostError:
            return False  # recover outside this handler, because the exception keeps the broken group's messages alive
        return True

    def _recover(self) -> bool:
        """Create a process group of the survivors, and return whether the last operation was committed.

        If that operation was not committed, it is rolled back.
        """
        started = time.perf_counter()
        with self._lock:
            self._shut_down_connections()  # closing the connections makes the other ranks stop waiting for this rank
        if dist.is_initialized():
            dist.destroy_process_group()
        world = None
        while world is None:
            outcome = self.agreement.agree_on_survivors(self._members, self._generation, self._committed_operations)
            if outcome.finished:
                self._committed_operations = self._started_operations
                return True
            self._members = outcome.members
            self._generation = outcome.generation
            world = self._create_survivor_group(outcome)
        done = outcome.done >= self._started_operations
        if done:
            self._committed_operations = self._started_operations
        else:
            for value, copy in zip(self._values, self._backups, strict=False):
                value.copy_(copy)
        rank_of = self._first_world.split(self.schedule.nodes).rank_of.tolist()
        lost = [node for node, rank in enumerate(rank_of) if rank not in self._members]
        self.world = world
        self.adopt(world, SurvivorRounds(self.schedule, lost), time.perf_counter() - started)
        return done

    def _shut_down_connections(self) -> None:
        """Shut down the process group's sockets. This ends gloo's wait for a hung rank, which PyTorch cannot abort."""
        for descriptor in self._connections:
            with suppress(OSError), duplicate_socket(descriptor) as connection:
                connection.shutdown(socket.SHUT_RDWR)
        self._connections = frozenset()

    def _create_survivor_group(self, outcome: AgreedGroup) -> World | None:
        """Create the process group that the survivors agreed on. Return None if another rank was lost meanwhile."""
        members = outcome.members
        before = tcp_connections()
        world = self._first_world.among(members)
        timeout = timedelta(seconds=min(self._timeout, self.config.lost_after + RENDEZVOUS_SECONDS))
        for_training = timedelta(seconds=self._timeout)
        can_extend = hasattr(dist.ProcessGroup, "set_timeout")  # in older versions, gloo keeps its first time-out
        try:
            host, port = self.peers.status_of(members[0])["store"]
            store = TCPStore(host, port, is_master=False, wait_for_workers=False, timeout=timeout)
            with self._lock:  # from now on, the watchdog closes the store's connection if a member is lost
                self._connections = tcp_connections() - before
            with groups_on_loopback():
                dist.init_process_group(
                    "gloo",
                    store=PrefixStore(f"generation {outcome.generation}", store),
                    rank=world.process,
                    world_size=len(members),
                    timeout=timeout if can_extend else for_training,
                )
        except RuntimeError:
            if dist.is_initialized():
                dist.destroy_process_group()
            return None
        if can_extend and dist.group.WORLD is not None:
            dist.group.WORLD.set_timeout(for_training)
        with self._lock:
            self._connections = tcp_connections() - before
        return replace(world, store=None, connections=self._connections)

    def _run_watchdog(self) -> None:
        """End blocked waits by closing the connections, if a rank stops answering or the others have left the group."""
        while not self._closing:
            self.peers.wait(lambda: self._closing or self._is_group_broken(), WATCHDOG_POLL_SECONDS)
            with self._lock:
                if not self._closing and self._is_group_broken():
                    self._shut_down_connections()

    def _is_group_broken(self) -> bool:
        return bool(self._connections) and self.agreement.is_broken(self._members, self._generation)

    def __enter__(self) -> None:
        self.world.barrier()  # after this barrier, all ranks have published their addresses, so silence means failure
        Thread(target=self._run_watchdog, name="topokit watchdog", daemon=True).start()

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        """Stop the watchdog. After a successful run, wait until the other ranks have finished too."""
        with self._lock:
            self._closing = True
        if error is None:
            self.peers.publish(finished=True, done=self._committed_operations)
            self.peers.wait(self._have_others_finished, self.config.lost_after)
        self.peers.close()

    def _have_others_finished(self) -> bool:
        others = [rank for rank in self._members if rank != self.peers.rank]
        return all(self.peers.status_of(r).get("finished") or r not in self.peers.living() for r in others)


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
