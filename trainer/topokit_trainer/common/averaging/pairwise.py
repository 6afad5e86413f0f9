"""Average one node's parameters with its neighbours, one free neighbour at a time.

Neighbours pair up without a coordinator. A node asks one neighbour, drawn in proportion to the rates of its edges. The
neighbour answers at once, and declines if it is itself asking or averaging, or has run out of credits. So no node waits
for a node that is waiting, and no graph can deadlock. If all neighbours decline, the node pauses for a random time,
which doubles whenever all decline again. The node can still be asked during the pause.

Credits control the ratio of averagings to gradients: each gradient earns credits, and each averaging costs both
partners one credit. A node with credit asks its neighbours. A node without credit may still accept one request, and go
into debt for it. In AD-PSGD, only the asking node pays, and any free node accepts. Unused credits are capped, so they
do not pile up on a slow network.
"""

from __future__ import annotations

import socket
import time
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager, nullcontext, suppress
from threading import Condition, Thread

import numpy as np
import torch

from topokit.kinds import Pairwise
from topokit_trainer.common.averaging.node_state import NodeState
from topokit_trainer.common.ranks.peers import Peers
from topokit_trainer.common.transport.peer_link import PeerLink

ANSWER_TIMEOUT_SECONDS = 1.0  # seconds that a neighbour has to answer
IDLE_TIMEOUT_SECONDS = 4.0  # an exchange is abandoned after this many seconds without traffic
MIN_BACKOFF_SECONDS, MAX_BACKOFF_SECONDS = 0.001, 0.05  # seconds to pause after all neighbours have declined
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
    """Averages a node's state with its neighbours' states, in background threads."""

    def __init__(
        self, peers: Peers, state: NodeState, rates: dict[int, float], draw: np.random.Generator, late: bool = False
    ) -> None:
        self.peers = peers
        self.state = state
        self.draw = draw
        self.rates = rates  # the result of `neighbour_rates`
        self.late = late  # whether an averaging costs only the asking node a credit, as in AD-PSGD
        self.averagings = 0
        self.error: Exception | None = None  # the exception that ended a background thread
        self._stream = torch.cuda.Stream(state.device) if state.device.type == "cuda" else None
        self._condition = Condition()
        self._credit = 0.0
        self.is_paused = False
        self._is_busy = False  # whether this node is asking a neighbour, or averaging with one
        self._stopping = False
        self._declined_ranks: set[int] = set()  # the neighbours that have declined since the last averaging or backoff
        self._avoid_until: dict[int, float] = {}  # the time until which each neighbour is not asked
        self._backoff = MIN_BACKOFF_SECONDS
        self._resume_at = 0.0

    def start(self) -> None:
        """Start the threads that ask and answer neighbours."""
        self._start_thread(self._accept_connections)
        self._start_thread(self._ask_neighbours)

    def add_credit(self, averagings: float) -> None:
        """Allow this node to take part in `averagings` more averagings. Call this after each gradient."""
        with self._condition:
            self._credit = min(self._credit + averagings, max(4.0, 2 * averagings))  # the cap on unused credit
            self._condition.notify_all()

    def pause(self) -> None:
        """Wait for the current exchange to finish, and neither ask nor accept until `resume`."""
        with self._condition:
            self.is_paused = True
            self._condition.wait_for(lambda: not self._is_busy)

    def resume(self) -> None:
        """End a pause."""
        with self._condition:
            self.is_paused = False
            self._condition.notify_all()

    def stop(self) -> None:
        """Stop averaging, and wait for the current exchange to finish."""
        with self._condition:
            self._stopping = True
            self._condition.notify_all()
            self._condition.wait_for(lambda: not self._is_busy)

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

    @contextmanager
    def _mark_free_on_exit(self) -> Iterator[None]:
        """Mark this node as free again when the exchange with a neighbour ends."""
        try:
            yield
        finally:
            with self._condition:
                self._is_busy = False
                self._condition.notify_all()

    def _average_with_peer(self, link: PeerLink, pays: bool) -> None:
        sent = self.state.snapshot()
        received = link.exchange(sent)
        self.state.average(sent, received)
        with self._condition:
            self.averagings += 1
            if pays:
                self._credit -= 1
            self._declined_ranks.clear()
            self._backoff = MIN_BACKOFF_SECONDS
            self._resume_at = 0.0

    # Asking

    def _ask_neighbours(self) -> None:
        while (rank := self._wait_for_neighbour_to_ask()) is not None:
            with self._mark_free_on_exit():
                try:
                    with self._send_request(rank, "average") as (accepted, link):
                        if accepted:
                            self._average_with_peer(link, pays=True)
                        else:
                            self._declined_ranks.add(rank)
                except OSError:
                    self._avoid_until[rank] = time.monotonic() + AVOID_NEIGHBOUR_SECONDS
                    self.peers.probe(rank)

    @contextmanager
    def _send_request(self, rank: int, purpose: str) -> Iterator[tuple[bool, PeerLink]]:
        """Connect to a rank and send a request. Yield whether it accepted, and the link."""
        with closing(PeerLink(socket.create_connection(self.peers.address_of(rank), ANSWER_TIMEOUT_SECONDS))) as link:
            link.send_json({"token": self.peers.token, "rank": self.peers.rank, "purpose": purpose})
            accepted = link.receive_json()["accepted"]
            link.connection.settimeout(IDLE_TIMEOUT_SECONDS)
            yield accepted, link

    def _wait_for_neighbour_to_ask(self) -> int | None:
        """Wait for credit, mark this node as busy, and return the neighbour to ask. Return None once stopped."""
        with self._condition:
            while not self._stopping:
                pause = self._resume_at - time.monotonic()
                if self._is_busy or self.is_paused or self._credit <= 0:
                    self._condition.wait()
                elif pause > 0:
                    self._condition.wait(pause)
                elif (rank := self._draw_neighbour()) is not None:
                    self._is_busy = True
                    return rank
                else:  # all neighbours have declined
                    self._declined_ranks.clear()
                    self._resume_at = time.monotonic() + self._backoff * self.draw.uniform(0.5, 1.5)
                    self._backoff = min(2 * self._backoff, MAX_BACKOFF_SECONDS)
        return None

    def _draw_neighbour(self) -> int | None:
        """Draw a live neighbour that has not yet declined in this series of requests. Return None if there is none."""
        now = time.monotonic()
        living = self.peers.living() - self._declined_ranks
        candidates = [rank for rank in self.rates if rank in living and self._avoid_until.get(rank, 0.0) <= now]
        if not candidates:
            return None
        weights = np.array([self.rates[rank] for rank in candidates])
        return int(self.draw.choice(candidates, p=weights / weights.sum()))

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
            if request["purpose"] == "fetch":
                link.send_json({"accepted": True})
                x, tilde = self.state.clone_both_copies()
                link.send([*x, *tilde])
            elif not self._try_reserve_for(request["rank"]):
                link.send_json({"accepted": False})
            else:
                with self._mark_free_on_exit():
                    link.send_json({"accepted": True})
                    self._average_with_peer(link, pays=not self.late)

    def _try_reserve_for(self, rank: int) -> bool:
        """Mark this node as busy with `rank` and return True. Return False if the node is busy or out of credit."""
        with self._condition:
            is_busy = self._is_busy or self.is_paused or self._stopping
            is_out_of_credit = not self.late and self._credit <= -1
            if is_busy or is_out_of_credit or rank not in self.rates:
                return False
            self._is_busy = True
            return True
