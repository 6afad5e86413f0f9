"""Average one node's parameters with its neighbours, one free neighbour at a time.

Neighbours pair up without a coordinator. `PairingPolicy` decides when a node asks, and whom. The neighbour answers at
once, and declines if it is itself asking or averaging, or has run out of credits. So no node waits for a node that is
waiting, and no graph can deadlock. If all neighbours decline, the node pauses, but can still be asked.

Heartbeats carry each node's clock to all others. Requests carry it too, since steps may be shorter than heartbeats.

An averaging keeps the mean only if both partners apply it, or neither does. So a node may abandon an exchange only
until it has acknowledged the partner's values. If the partner stalls after that, the averaging is *pending*: the node
keeps the difference of the two models and the connection, and goes on with its other neighbours. It applies the
difference when the partner's acknowledgement arrives, and discards it if the connection closes or the time-out passes.
"""

from __future__ import annotations

import socket
import time
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager, nullcontext, suppress
from math import inf
from threading import Condition, Thread
from typing import Any

import numpy as np
import torch
from torch import Tensor

from topokit.kinds import Pairwise
from topokit_trainer.common.averaging.node_state import NodeState, differences_on_cpu
from topokit_trainer.common.averaging.pairing import PairingPolicy
from topokit_trainer.common.ranks.peers import Peers
from topokit_trainer.common.transport.peer_link import PeerLink

ANSWER_TIMEOUT_SECONDS = 1.0  # seconds that a neighbour has to answer
IDLE_TIMEOUT_SECONDS = 4.0  # after this many seconds without traffic, an exchange is abandoned or left pending
PENDING_POLL_SECONDS = 0.25  # how often a pending averaging checks its deadline
AVOID_NEIGHBOUR_SECONDS = 1.0  # after a connection breaks, that neighbour is not asked for this many seconds


def neighbour_rates(rule: Pairwise, node: int) -> dict[int, float]:
    """Return for each neighbour of a node the expected averagings with it in the time of one gradient."""
    rates = []
    for (u, v), rate in zip(rule.edges.tolist(), rule.rates, strict=True):
        if u == node:
            rates.append((v, float(rate)))
        elif v == node:
            rates.append((u, float(rate)))
    return dict(sorted(rates))


class PairwiseGossip:
    """Averages a node's state with its neighbours' states, in background threads.

    `rates`, `rng` and `ad_psgd` are the arguments of `PairingPolicy`.

    Attributes
    ----------
    is_allowed : callable
        Returns whether this node may average with a rank at present. Change it only during a pause.
    """

    def __init__(
        self, peers: Peers, state: NodeState, rates: dict[int, float], rng: np.random.Generator, ad_psgd: bool = False
    ) -> None:
        self.peers = peers
        self.state = state
        self._rng = rng
        self._policy = PairingPolicy(rates, rng, ad_psgd=ad_psgd)  # guarded by `_condition`
        self.averagings = 0
        self.error: Exception | None = None  # the exception that ended a background thread
        self.is_allowed: Callable[[int], bool] = lambda _: True
        self._stream = torch.cuda.Stream(state.device) if state.device.type == "cuda" else None
        self._condition = Condition()
        self.is_paused = False
        self._awaited_status: dict[str, Any] = {}  # see `resume_on_status`
        self._is_busy = False  # whether this node is asking a neighbour, or averaging with one
        self._pending: dict[PeerLink, float] = {}  # the deadline of each pending averaging
        self._stopping = False
        self._avoid_until: dict[int, float] = {}  # the time until which each neighbour is not asked
        self._resume_at = 0.0

    @property
    def rates(self) -> dict[int, float]:
        """For each neighbour, the averagings with it per step. Change them only during a pause."""
        return self._policy.rates

    @rates.setter
    def rates(self, rates: dict[int, float]) -> None:
        with self._condition:
            self._policy = PairingPolicy(rates, self._rng, ad_psgd=self._policy.ad_psgd)

    def start(self) -> None:
        """Start the threads that ask and answer neighbours."""
        self.peers.on_status = self._handle_status
        self._start_thread(self._accept_connections)
        self._start_thread(self._ask_neighbours)

    def count_step(self) -> None:
        """Allow the averagings of one step, on this node and on slower ones. Call this after each gradient."""
        with self._condition:
            self._policy.count_step()
            self.peers.publish(clock=self._policy.clock)
            self._condition.notify_all()

    def pause(self) -> None:
        """Wait for the current exchange to end, and neither ask nor accept until `resume`.

        Pending averagings may still be applied; see `finish_pending` and `discard_pending`.
        """
        with self._condition:
            self.is_paused = True
            self._awaited_status = {}
            self._condition.wait_for(lambda: not self._is_busy)

    def resume(self) -> None:
        """End a pause."""
        with self._condition:
            self.is_paused = False
            self._condition.notify_all()

    def resume_on_status(self, **status: Any) -> None:
        """End the current pause as soon as another rank publishes this status. Another `pause` cancels this."""
        with self._condition:
            self._awaited_status = status

    def stop(self) -> None:
        """Stop averaging, and wait for the current exchange and the pending averagings to end."""
        with self._condition:
            self._stopping = True
            self._condition.notify_all()
            self._condition.wait_for(lambda: not self._is_busy)
            self.finish_pending()

    def finish_pending(self) -> None:
        """During a pause, wait for the pending averagings, but only until a silent partner would count as lost."""
        with self._condition:
            self._pending = dict.fromkeys(self._pending, time.monotonic() + self.peers.lost_after)
            self._condition.wait_for(lambda: not self._pending)

    def discard_pending(self) -> None:
        """During a pause, discard the pending averagings, because the parameters are about to be replaced."""
        with self._condition:
            self._condition.wait_for(lambda: not self._is_busy)
            self._pending.clear()

    def fetch_from(self, rank: int) -> None:
        """Replace this node's state with another node's. Raise `OSError` if that node is unreachable."""
        with self._condition:
            self._condition.wait_for(lambda: not self._is_busy)
            self._is_busy = True
        with self._mark_free_on_exit(), self._send_request(rank, "fetch") as (_, link):
            x, tilde = self.state.clone_both_copies()
            self.state.overwrite_copies(link.receive(x), link.receive(tilde))

    # Threads

    def _start_thread(self, function: Callable[..., None], *arguments: object) -> None:
        def run() -> None:
            try:
                if self._stream:  # a new thread starts on GPU 0, and would create a context there
                    torch.cuda.set_device(self.state.device)
                with torch.cuda.stream(self._stream) if self._stream else nullcontext():
                    function(*arguments)
            except Exception as error:  # the main thread re-raises the error
                self.error = error

        Thread(target=run, name="topokit gossip", daemon=True).start()

    def _handle_status(self, status: dict[str, Any]) -> None:
        with self._condition:
            if self.is_paused and self._awaited_status and self._awaited_status.items() <= status.items():
                self.resume()
            self._follow_clock_in(status)

    def _follow_clock_in(self, message: dict[str, Any]) -> None:
        with self._condition:
            was_due = self._policy.wants_to_ask
            self._policy.follow(message.get("clock", 0))
            if self._policy.wants_to_ask and not was_due:
                self._condition.notify_all()

    @contextmanager
    def _mark_free_on_exit(self) -> Iterator[None]:
        """Mark this node as free again when the exchange with a neighbour ends."""
        try:
            yield
        finally:
            with self._condition:
                self._is_busy = False
                self._condition.notify_all()

    def _average_with_peer(self, link: PeerLink, rank: int, *, asked: bool) -> None:
        with self.state.sending() as sent:
            received = link.exchange(sent, self.state.inbox)
            try:
                link.receive_json()
            except TimeoutError:
                self._leave_pending(link.detach(), differences_on_cpu(sent, received))
            else:
                self.state.average(sent, received)
                self.averagings += 1
        with self._condition:
            self._policy.record_averaging(rank, asked=asked)
            self._resume_at = 0.0

    # Pending averagings

    def _leave_pending(self, link: PeerLink, differences: list[Tensor]) -> None:
        link.connection.settimeout(PENDING_POLL_SECONDS)
        with self._condition:
            self._start_thread(self._complete_pending, link, differences)  # this fails while Python exits
            self._pending[link] = time.monotonic() + max(self.peers.timeout, self.peers.lost_after)

    def _complete_pending(self, link: PeerLink, differences: list[Tensor]) -> None:
        try:
            if self._wait_for_acknowledgement(link) and self._reserve_for_pending(link):
                with self._mark_free_on_exit():
                    self.state.average_later(differences)
                    self.averagings += 1
        finally:
            link.close()
            with self._condition:
                self._pending.pop(link, None)
                self._condition.notify_all()

    def _wait_for_acknowledgement(self, link: PeerLink) -> bool:
        while True:
            # The last attempt begins after the deadline, because this process may have stalled too.
            with self._condition:
                is_last_attempt = time.monotonic() > self._pending.get(link, -inf)
            try:
                link.receive_json()
            except TimeoutError:
                if is_last_attempt:
                    return False
            except OSError:  # the partner has abandoned the exchange, or has ended
                return False
            else:
                return True

    def _reserve_for_pending(self, link: PeerLink) -> bool:
        """Wait until this node is free, and mark it as busy. Return False if the averaging was discarded."""
        with self._condition:
            self._condition.wait_for(lambda: not self._is_busy)
            self._is_busy = link in self._pending
            return self._is_busy

    # Asking

    def _ask_neighbours(self) -> None:
        while (rank := self._wait_for_neighbour_to_ask()) is not None:
            with self._mark_free_on_exit():
                try:
                    self._ask(rank)
                except OSError:
                    self._avoid_until[rank] = time.monotonic() + AVOID_NEIGHBOUR_SECONDS
                    self.peers.probe(rank)

    def _ask(self, rank: int) -> None:
        start = time.monotonic()
        with self._send_request(rank, "average") as (answer, link):
            if answer["accepted"]:
                self._average_with_peer(link, rank, asked=True)
                return
        with self._condition:
            self._policy.record_refusal(rank, busy=answer.get("busy", True), seconds=time.monotonic() - start)

    @contextmanager
    def _send_request(self, rank: int, purpose: str) -> Iterator[tuple[dict[str, Any], PeerLink]]:
        """Connect to a rank and send a request. Yield its answer, and the link."""
        request = {"token": self.peers.token, "rank": self.peers.rank, "purpose": purpose, "clock": self._policy.clock}
        with closing(PeerLink(socket.create_connection(self.peers.address_of(rank), ANSWER_TIMEOUT_SECONDS))) as link:
            link.send_json(request)
            answer = link.receive_json()
            link.connection.settimeout(IDLE_TIMEOUT_SECONDS)
            yield answer, link

    def _wait_for_neighbour_to_ask(self) -> int | None:
        """Wait for credit, mark this node as busy, and return the neighbour to ask. Return None once stopped."""
        with self._condition:
            while not self._stopping:
                pause = self._resume_at - time.monotonic()
                if self._is_busy or self.is_paused or not self._policy.wants_to_ask:
                    self._condition.wait()
                elif pause > 0:
                    self._condition.wait(pause)
                elif (rank := self._policy.choose_partner(self._reachable_ranks())) is not None:
                    self._is_busy = True
                    return rank
                else:  # all neighbours have declined
                    self._resume_at = time.monotonic() + self._policy.back_off()
        return None

    def _reachable_ranks(self) -> frozenset[int]:
        now = time.monotonic()
        avoided = {rank for rank, until in self._avoid_until.items() if until > now}
        neighbours = self.peers.living().intersection(self.rates)
        return frozenset(filter(self.is_allowed, neighbours - avoided))

    # Answering

    def _accept_connections(self) -> None:
        while True:
            try:
                connection, _ = self.peers.listener.accept()
            except TimeoutError:
                continue
            except OSError:  # the listener is closed
                return
            connection.settimeout(IDLE_TIMEOUT_SECONDS)
            self._start_thread(self._answer_request, connection)

    def _answer_request(self, connection: socket.socket) -> None:
        with suppress(OSError), closing(PeerLink(connection)) as link:
            request = link.receive_json()
            if request.get("token") != self.peers.token:
                return
            self._follow_clock_in(request)
            if request["purpose"] == "fetch":
                link.send_json({"accepted": True})
                x, tilde = self.state.clone_both_copies()
                link.send([*x, *tilde])
            elif not self._try_reserve_for(request["rank"]):
                link.send_json({"accepted": False, "busy": self._is_busy})
            else:
                with self._mark_free_on_exit():
                    link.send_json({"accepted": True})
                    self._average_with_peer(link, request["rank"], asked=False)

    def _try_reserve_for(self, rank: int) -> bool:
        """Mark this node as busy with `rank` and return True. Return False if the node is busy or out of credit."""
        with self._condition:
            is_busy = self._is_busy or self.is_paused or self._stopping
            if is_busy or not (self._policy.accepts(rank) and self.is_allowed(rank)):
                return False
            self._is_busy = True
            return True
