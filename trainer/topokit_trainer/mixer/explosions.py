"""The rule that recognizes an exploded update, for both mixers. It needs only norms, so it runs before the exchange.

A node's *update* is the change of its parameters since the last outer step. An update has exploded if it is

1. `FACTOR` times as long as the updates of the other nodes, so that a learning rate may rise on all nodes;
2. `FACTOR` times as long as the node's usual update, beyond the growth that the other nodes show too, so that a node
   may always have longer updates than the others, and so that two nodes can tell which of them has changed;
3. more than `RECORD` times as long as every earlier update of the node, so that a newly reset Adam does not count late
   in a run, when the usual updates are tiny;
4. and longer than `SHARE` of the weights, so that a rare hard batch does not count.

A node's first update has no history. Instead of 1 to 3, it must be `FIRST_FACTOR` times as long as the others' updates.
The rule stops accidents, not a node that reports a false norm.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from statistics import median_high, median_low
from typing import NamedTuple

FACTOR = 10
RECORD = 2
FIRST_FACTOR = 100
SHARE = 0.1
LASTING = 3  # the number of rounds in a row after which a node with outsized updates is named
RECENT = 8  # the number of updates whose median is the usual update
LARGEST = 1e38  # stands for a norm that has overflowed


class Update(NamedTuple):
    """The numbers that a node shares about its update.

    Attributes
    ----------
    steps : int
        The number of local steps in the update.
    usual : float
        The norm of the node's usual update, or 0 if this is its first.
    harmless : float
        The norm up to which the update is always accepted.
    """

    norm: float
    steps: int
    usual: float
    harmless: float

    @property
    def is_suspect(self) -> bool:
        """Whether the node's own history allows that the update has exploded. If not, other nodes do not matter."""
        return self.norm > max(self.harmless, FACTOR * self.usual)


@dataclass
class UpdateHistory:
    """One node's accepted updates: the norms and step counts of the recent ones, and the largest norm of all."""

    recent: list[tuple[float, int]] = field(default_factory=list)
    longest: float = 0.0

    def describe(self, norm: float, steps: int, norm_of_weights: Callable[[], float]) -> Update:
        """Return the `Update` with this norm. `norm_of_weights` is called only if the history does not clear it."""
        usual = median_high([earlier * _ratio(steps, its_steps) for earlier, its_steps in self.recent] or [0.0])
        update = Update(min(LARGEST, norm), steps, usual, RECORD * self.longest)
        if not update.is_suspect:
            return update
        return update._replace(harmless=max(update.harmless, min(LARGEST, SHARE * norm_of_weights())))

    def accept(self, update: Update) -> None:
        """Add an update that has not exploded. An update of zero, as at a learning rate of 0, says nothing."""
        if update.norm:
            self.recent = [*self.recent, (update.norm, update.steps)][-RECENT:]
            self.longest = max(self.longest, update.norm)


def explosion(own: Update, others: Iterable[Update]) -> str:
    """Describe how the update `own` has exploded, or return an empty string if it has not.

    Examples
    --------
    >>> steady = Update(norm=1.0, steps=30, usual=1.0, harmless=2.0)
    >>> explosion(steady._replace(norm=50.0), [steady])
    "its update is 50 times as long as the others'"
    >>> explosion(steady, [steady._replace(norm=0.02)])
    ''
    """
    # A rank that has run out of data has no update, so its usual update stands in.
    peers = [other._replace(norm=other.norm or other.usual) for other in others if other.norm or other.usual]
    if not peers or not own.is_suspect:
        return ""
    if own.usual:
        # The lower median belongs to a healthy node even if half of the others have exploded too.
        theirs = median_low(peer.norm * _ratio(own.steps, peer.steps) for peer in peers)
        growth = median_low([peer.norm / peer.usual for peer in peers if peer.usual] or [1.0])
        limit = FACTOR * max(theirs, growth * own.usual)
    else:
        # During a warm-up, the first update grows with the square of its steps.
        limit = FIRST_FACTOR * median_low(peer.norm * _ratio(own.steps, peer.steps) ** 2 for peer in peers)
    if own.norm <= limit:
        return ""
    times = float(f"{own.norm / median_low(peer.norm for peer in peers):.2g}")
    return f"its update is {times:g} times as long as the others'"


def is_outsized(own: Update, others: Iterable[Update]) -> bool:
    """Return whether `own` is `FACTOR` times as long as the updates of most other nodes, whatever its history."""
    theirs = [other.norm * _ratio(own.steps, other.steps) for other in others if other.norm]
    return bool(theirs) and own.norm > FACTOR * median_high(theirs)


def _ratio(steps: int, other_steps: int) -> float:
    """Return a bound on how much longer an update is for having `steps` instead of `other_steps`."""
    return max(1.0, steps / max(other_steps, 1))
