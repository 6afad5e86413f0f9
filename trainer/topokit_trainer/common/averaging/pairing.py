"""Decide when a node of asynchronous gossip averages, and with whom. Nothing here uses sockets, threads or wall time.

**The clock** counts steps. It advances with the node's own steps, and follows the clocks of faster nodes. So a node
that is slow, or that evaluates, keeps averaging at the schedule's rate. If no node takes steps, all clocks stop.

**Credits** space the averagings evenly. In each step of its clock, a node earns the sum of its edges' rates, and an
averaging costs both partners one credit. A node with credit asks its neighbours. A node without credit may still accept
one request, and go into debt for it. Unused credits are capped, so they do not pile up on a slow network.

**Turns** choose the partner. Each edge has credits too, which it earns at its own rate. A node mostly asks along the
edge with the most credit, and never along one that is far ahead of its rate. So a neighbour that is always free cannot
take the averagings of another.

AD-PSGD has its own rules: each of a node's own steps earns one averaging, with a neighbour that is drawn in proportion
to the rates. Only the asking node pays, and any node accepts.
"""

from __future__ import annotations

from collections.abc import Container, Mapping
from typing import Any

import numpy as np

# A clock follows another one at this distance, in steps. Otherwise, equal nodes would keep advancing each other.
MAX_CLOCK_LAG = 2
MAX_CREDIT = 4.0  # in averagings, or in steps if a step has several averagings
MAX_EDGE_DEBT = 1.0  # the averagings by which an edge may be ahead of its rate before a node stops asking along it
TURN_PROBABILITY = 0.7  # the other partners are drawn, because large learning rates diverge with strict turns
MIN_BACKOFF_SECONDS, MAX_BACKOFF_SECONDS = 0.001, 0.05  # the pause after all neighbours have declined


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
        self._edge_credits = dict.fromkeys(rates, 0.0)
        self._declined: set[int] = set()  # the neighbours that have declined since the last averaging or pause
        self._backoff = MIN_BACKOFF_SECONDS

    def count_step(self) -> None:
        """Advance the clock after one of this node's own steps."""
        self._advance(1)

    def follow(self, clock: int) -> None:
        """Keep up with the `clock` of another node, which need not be a neighbour."""
        missed_steps = clock - MAX_CLOCK_LAG - self.clock
        if missed_steps > 0 and not self.ad_psgd:
            self._advance(missed_steps)

    def _advance(self, steps: int) -> None:
        self.clock += steps
        self._credit = _earn(self._credit, self._rate, steps)
        for neighbour, rate in self.rates.items():
            self._edge_credits[neighbour] = _earn(self._edge_credits[neighbour], rate, steps)

    @property
    def wants_to_ask(self) -> bool:
        """Whether an averaging is due."""
        return self._credit > 0

    def choose_partner(self, reachable: Container[int]) -> int | None:
        """Return the neighbour to ask next. If none is left, return None; the caller must then `back_off`."""
        candidates = [node for node in self.rates if node in reachable and node not in self._declined]
        if not self.ad_psgd:
            candidates = [node for node in candidates if self._edge_credits[node] > -MAX_EDGE_DEBT]
        if not candidates:
            return None
        if not self.ad_psgd and self._rng.random() < TURN_PROBABILITY:
            return max(candidates, key=self._edge_credits.__getitem__)
        return min(candidates, key=lambda node: self._rng.exponential() / self.rates[node])

    def accepts(self, neighbour: int) -> bool:
        """Return whether this node, if it is free, accepts a request."""
        return neighbour in self.rates and (self.ad_psgd or self._credit > -1)

    def record_averaging(self, neighbour: int, *, asked: bool) -> None:
        """Pay for a finished averaging. `asked` says whether this node sent the request."""
        if asked or not self.ad_psgd:
            self._credit -= 1
            self._edge_credits[neighbour] -= 1
        self._declined.clear()
        self._backoff = MIN_BACKOFF_SECONDS

    def record_refusal(self, neighbour: int) -> None:
        """Do not ask a neighbour again until the next averaging or pause."""
        self._declined.add(neighbour)

    def back_off(self) -> float:
        """Return the seconds to pause before asking again. They are random, and double until an averaging succeeds."""
        seconds = self._backoff * (0.5 + self._rng.random())
        self._backoff = min(2 * self._backoff, MAX_BACKOFF_SECONDS)
        self._declined.clear()
        return seconds

    def state_dict(self) -> dict[str, Any]:
        """Return all that changes, including the generator's state, as plain Python values."""
        return {
            "clock": self.clock,
            "credit": self._credit,
            "edge_credits": list(self._edge_credits.values()),
            "declined": sorted(self._declined),
            "backoff": self._backoff,
            "rng": self._rng.bit_generator.state,
        }

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Continue from the `state_dict` of a policy with the same rates."""
        self.clock = state["clock"]
        self._credit = state["credit"]
        self._edge_credits = dict(zip(self.rates, state["edge_credits"], strict=True))
        self._declined = set(state["declined"])
        self._backoff = state["backoff"]
        self._rng.bit_generator.state = state["rng"]


def _earn(credit: float, rate: float, steps: int) -> float:
    """Return the credit of a node or an edge after some steps."""
    return min(credit + steps * rate, MAX_CREDIT * max(rate, 1.0))
