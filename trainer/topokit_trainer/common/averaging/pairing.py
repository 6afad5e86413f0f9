"""Decide when a node of asynchronous gossip averages, and with whom. Nothing here uses sockets, threads or wall time.

**Credits** space the averagings evenly. With each step, a node earns the sum of its edges' rates, and an averaging
costs both partners one credit. A node with credit asks its neighbours. A node without credit may still accept one
request, and go into debt for it. Unused credits are capped, so they do not pile up on a slow network.

**Clocks** count steps, and the nodes tell each other theirs. A node that is slow, or that evaluates, also earns the
credits of the steps by which it falls behind. So the rates hold per step of the fastest node, and if no node takes
steps, no node earns credits.

**Turns** choose the partner. Each edge has credits too, which it earns at its own rate. A node mostly skips its last
partner, and asks along the edge with the most credit. It never asks along an edge that is far ahead of its rate, so a
neighbour that is always free cannot take the averagings of another.

**Some randomness remains**, because a strictly periodic pattern resonates with the optimizer's momentum, and large
learning rates then diverge. Some partners are drawn, and averagings come a little early or late. The constants are
tuned on a noisy quadratic, which `test_pairing.py` repeats.

AD-PSGD has its own rules: each of a node's own steps earns one averaging, with a neighbour that is drawn in proportion
to the rates. Only the asking node pays, and any node accepts.
"""

from __future__ import annotations

from collections.abc import Container, Mapping

import numpy as np

# A node earns the credits of a step that it has missed once another clock is this many steps further.
MAX_CREDIT_LAG = 2
# Its own clock follows at a larger distance. Otherwise, nodes with irregular steps would keep advancing each other.
MAX_CLOCK_LAG = 8
MAX_CREDIT = 4.0  # in averagings, or in steps if a step has several averagings
MAX_EDGE_DEBT = 2.0  # the averagings by which an edge may be ahead of its rate before a node stops asking along it
TURN_PROBABILITY = 0.6  # the other partners are drawn in proportion to the rates
MAX_JITTER = 0.6  # the credits by which an averaging may come early or late
MIN_BACKOFF_SECONDS, MAX_BACKOFF_SECONDS = 0.001, 0.05  # the pause after all neighbours have declined
MAX_IDLE_BACKOFFS = 50  # after this many pauses without a busy neighbour, a node stops asking until it earns credit


class PairingPolicy:
    """One node's decisions in asynchronous gossip. The caller must track whether the node is busy.

    Parameters
    ----------
    rates : mapping of int to float
        For each neighbour, the averagings with it per step.
    rng : numpy.random.Generator
        The source of this node's random choices.
    ad_psgd : bool, default False
        Whether to follow the rules of AD-PSGD.

    Examples
    --------
    >>> policy = PairingPolicy({1: 0.5, 7: 0.5}, np.random.default_rng(0))
    >>> policy.count_step()
    >>> policy.wants_to_ask, policy.choose_partner(reachable={7})
    (True, 7)
    >>> policy.record_averaging(7, asked=True)
    >>> policy.wants_to_ask, policy.accepts(1)
    (False, True)
    """

    def __init__(self, rates: Mapping[int, float], rng: np.random.Generator, *, ad_psgd: bool = False) -> None:
        self.rates = dict(rates)
        self.ad_psgd = ad_psgd
        self.clock = 0
        self._rng = rng
        self._rate = 1.0 if ad_psgd else sum(rates.values())
        self._credit = -rng.random()  # so that nodes with a low rate do not all ask in the same step
        self._credited_steps = 0
        # With one averaging in every step, the timing has no longer period, and drawn partners suffice.
        self._max_jitter = min(abs(self._rate - 1), MAX_JITTER)
        self._jitter = 0.0
        self._edge_credits = dict.fromkeys(rates, 0.0)
        self._last_partner: int | None = None
        self._declined: set[int] = set()  # the neighbours that have declined since the last averaging or pause
        self._backoff = MIN_BACKOFF_SECONDS
        self._idle_backoffs = 0

    def count_step(self) -> None:
        """Advance the clock after one of this node's own steps."""
        self.clock += 1
        self._earn_credits(1)

    def follow(self, clock: int) -> None:
        """Keep up with the `clock` of another node, which need not be a neighbour."""
        if self.ad_psgd:
            return
        self.clock = max(self.clock, clock - MAX_CLOCK_LAG)
        missed_steps = clock - MAX_CREDIT_LAG - self._credited_steps
        if missed_steps > 0:
            self._earn_credits(missed_steps)

    def _earn_credits(self, steps: int) -> None:
        self._credited_steps += steps
        self._idle_backoffs = 0
        self._credit = _earn(self._credit, self._rate, steps)
        for neighbour, rate in self.rates.items():
            self._edge_credits[neighbour] = _earn(self._edge_credits[neighbour], rate, steps)

    @property
    def wants_to_ask(self) -> bool:
        """Whether an averaging is due."""
        return self._credit > self._jitter and self._idle_backoffs < MAX_IDLE_BACKOFFS

    def choose_partner(self, reachable: Container[int]) -> int | None:
        """Return the neighbour to ask next. If none is left, return None; the caller must then `back_off`."""
        candidates = [node for node in self.rates if node in reachable and node not in self._declined]
        if not self.ad_psgd:
            candidates = [node for node in candidates if self._edge_credits[node] > -MAX_EDGE_DEBT]
        if not candidates:
            return None
        if not self.ad_psgd and self._rng.random() < TURN_PROBABILITY:
            others = [node for node in candidates if node != self._last_partner]
            return max(others or candidates, key=self._edge_credits.__getitem__)
        # The first of several exponential clocks to ring is a draw in proportion to their rates.
        return min(candidates, key=lambda node: self._rng.exponential() / self.rates[node])

    def accepts(self, neighbour: int) -> bool:
        """Return whether this node, if it is free, accepts a request."""
        return neighbour in self.rates and (self.ad_psgd or self._credit > self._jitter - 1)

    def record_averaging(self, neighbour: int, *, asked: bool) -> None:
        """Pay for a finished averaging. `asked` says whether this node sent the request."""
        if asked or not self.ad_psgd:
            self._credit -= 1
            self._edge_credits[neighbour] -= 1
        self._last_partner = neighbour
        self._jitter = self._max_jitter * (2 * self._rng.random() - 1)
        self._declined.clear()
        self._backoff = MIN_BACKOFF_SECONDS
        self._idle_backoffs = 0

    def record_refusal(self, neighbour: int, *, busy: bool = True) -> None:
        """Do not ask a neighbour again until the next averaging or pause. A `busy` one may accept once it is free."""
        self._declined.add(neighbour)
        if busy:
            self._idle_backoffs = 0

    def back_off(self) -> float:
        """Return the seconds to pause before asking again. They are random, and double until an averaging succeeds."""
        seconds = self._backoff * (0.5 + self._rng.random())
        self._backoff = min(2 * self._backoff, MAX_BACKOFF_SECONDS)
        self._declined.clear()
        self._idle_backoffs += 1
        return seconds


def _earn(credit: float, rate: float, steps: int) -> float:
    """Return the credit of a node or an edge after some steps."""
    return min(credit + steps * rate, MAX_CREDIT * max(rate, 1.0))
