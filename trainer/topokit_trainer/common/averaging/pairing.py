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

**On a slow network**, no edge gets ahead, and two nodes that finish may find all their other neighbours busy. If they
kept averaging with each other, the graph would split into pairs. So after one repeat, they wait for a busy neighbour,
at most as long as their own exchange took.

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
MAX_EDGE_DEBT = 4.0  # the averagings by which a node's edges may be ahead together; they share these by their rates
TURN_PROBABILITY = 0.75  # the other partners are drawn in proportion to the rates
MAX_JITTER = 0.5  # the credits by which an averaging may come early or late
MIN_BACKOFF_SECONDS, MAX_BACKOFF_SECONDS = 0.001, 0.05  # the pause after all neighbours have declined
# A node declines while it asks. So with a high latency, it pauses for up to this multiple of its requests' time.
BACKOFF_PER_REQUEST_TIME = 4.0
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
    >>> policy.wants_to_ask
    False
    """

    def __init__(self, rates: Mapping[int, float], rng: np.random.Generator, *, ad_psgd: bool = False) -> None:
        self.rates = dict(rates)
        self.ad_psgd = ad_psgd
        self.clock = 0
        self._rng = rng
        self._rate = 1.0 if ad_psgd else sum(rates.values())
        self._credit = -rng.random()  # so that nodes with a low rate do not all ask in the same step
        self._credited_steps = 0
        self._max_jitter = 0.0 if ad_psgd else MAX_JITTER
        self._jitter = 0.0
        self._edge_credits = dict.fromkeys(rates, 0.0)
        self._last_partner: int | None = None
        self._steps_in_attempt = 0  # since the last averaging or pause
        self._postponed: int | None = None  # the last partner, while this node waits for a busy neighbour
        self._postponed_until = 0  # a value of `_credited_steps`
        # For each neighbour that has declined since the last averaging or pause, whether it was busy.
        self._declined: dict[int, bool] = {}
        self._request_seconds = 0.0  # the time that these requests took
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
        self._steps_in_attempt += steps
        if self._credited_steps >= self._postponed_until:
            self._postponed = None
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
            candidates = [node for node in candidates if node != self._postponed]
            steps_ahead = MAX_EDGE_DEBT / self._rate
            candidates = [node for node in candidates if self._edge_credits[node] > -steps_ahead * self.rates[node]]
        if not candidates:
            return None
        if not self.ad_psgd and self._rng.random() < TURN_PROBABILITY:
            others = [node for node in candidates if node != self._last_partner]
            return max(others or candidates, key=self._edge_credits.__getitem__)
        # The first of several exponential clocks to ring is a draw in proportion to their rates.
        return min(candidates, key=lambda node: self._rng.exponential() / self.rates[node])

    def accepts(self, neighbour: int) -> bool:
        """Return whether this node, if it is free, accepts a request."""
        if neighbour not in self.rates:
            return False
        if self.ad_psgd:
            return True
        return neighbour != self._postponed and self._credit > self._jitter - 1

    def record_averaging(self, neighbour: int, *, asked: bool) -> None:
        """Pay for a finished averaging. `asked` says whether this node sent the request."""
        is_repeat = neighbour == self._last_partner
        is_link_slow = self._steps_in_attempt > 1 and self._credit >= _max_credit(self._rate)
        self._postponed = neighbour if is_repeat and is_link_slow else None
        self._postponed_until = self._credited_steps + self._steps_in_attempt
        if asked or not self.ad_psgd:
            self._credit -= 1
            self._edge_credits[neighbour] -= 1
        self._last_partner = neighbour
        self._jitter = self._max_jitter * (2 * self._rng.random() - 1)
        self._start_attempt()
        self._backoff = MIN_BACKOFF_SECONDS
        self._idle_backoffs = 0

    def record_refusal(self, neighbour: int, *, busy: bool = True, seconds: float = 0.0) -> None:
        """Do not ask a neighbour again until the next averaging or pause.

        A `busy` neighbour may accept once it is free. `seconds` is the time from the request to the answer.
        """
        self._declined[neighbour] = busy
        self._request_seconds += seconds

    def back_off(self) -> float:
        """Return the seconds to pause before asking again. They are random, and double until an averaging succeeds."""
        draw = self._rng.random()
        seconds = max(self._backoff * (0.5 + draw), BACKOFF_PER_REQUEST_TIME * self._request_seconds * draw)
        self._backoff = min(2 * self._backoff, MAX_BACKOFF_SECONDS)
        if any(self._declined.values()):
            self._idle_backoffs = 0
        else:
            self._idle_backoffs += 1
            self._postponed = None
        self._start_attempt()
        return seconds

    def _start_attempt(self) -> None:
        self._declined.clear()
        self._request_seconds = 0.0
        self._steps_in_attempt = 0


def _earn(credit: float, rate: float, steps: int) -> float:
    """Return the credit of a node or an edge after some steps."""
    return min(credit + steps * rate, _max_credit(rate))


def _max_credit(rate: float) -> float:
    return MAX_CREDIT * max(rate, 1.0)
