"""What the machines of a split batch tell each other between two rounds of averaged gradients, and what they plan."""

from __future__ import annotations

from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, NamedTuple

from topokit.network.shares import Pace
from topokit.network.strategies import EXACT, LOCAL_STEPS, StrategyName

if TYPE_CHECKING:  # it needs PyTorch, and `topokit sites` reads logs without it
    from topokit_trainer.mixer.settings import Settings


class Link(NamedTuple):
    """The seconds of an exchange: without any bytes, for the bytes of the exact gradient, and to compress those."""

    latency: float
    transfer: float
    codec: float


class Status(NamedTuple):
    """A machine's state and measurements at the end of a round.

    Attributes
    ----------
    step, last_step : int
        The step whose model and optimizer the machine has, and the step at which the run ends (0 if unknown).
    pace : Pace or None
        None until the machine has reached its training loop. The speed is 0 until it has been measured.
    is_sure : bool
        Whether more than a warm-up has been timed.
    needs_samples : bool
        Whether the machine's loop needs a sample for each of the script's batches.
    needs_local : str
        Why the machine cannot average gradients, if it cannot.
    has_lost : bool
        Whether a message was lost in the round.
    link : Link or None
        The result of a measurement in the round.
    exchange, planning : float or None, float
        The typical seconds of the round's exchanges, if it had several, and the seconds of the meeting before it.
    sums, tolerance : tuple of float, float
        A few signed sums of the weights, and the distance up to which other machines' sums may differ by rounding.
    order : str
        A hash of the samples of the whole last step.
    """

    step: int
    last_step: int = 0
    pace: Pace | None = None
    is_sure: bool = True
    needs_samples: bool = False
    needs_local: str = ""
    has_lost: bool = False
    link: Link | None = None
    exchange: float | None = None
    planning: float = 0.0
    sums: tuple[float, ...] = ()
    tolerance: float = 0.0
    order: str = ""


@dataclass(frozen=True)
class Plan:
    """A round of steps, and what the run remembers from earlier rounds. Machines are identified by their names.

    Attributes
    ----------
    way : str
        The way that the run has chosen. Once it is ``"local"``, there are no further plans.
    first, steps : int
        The step at which the round begins, and its steps. Without steps, the machines meet again when they are ready.
    counts : dict
        The samples per step of each machine that takes part in the exchanges.
    compressor : str or None
        The compressor of this round's gradients or probe, or of the outer steps.
    every : int
        The number of local steps that the run has chosen, or 0 if those of the script's settings apply.
    is_exact : bool
        Whether no gradient has been compressed so far, and no machine has drifted.
    probes, linked : bool, list of str
        Whether the machines measure their link in this round, and among which machines they last did.
    donor, takers, behind : str, list of str, list of str
        Before the round, the takers copy the training state of the donor. Those that stay behind lack it.
    drifted : list of str
        The takers whose weights differ although they got the same gradients.
    measured_since : int
        The step at which the present machines began to be measured.
    last_work : dict
        The last step at which each machine was given samples.
    failures : int
        The number of rounds in a row that lost a message before their first step was complete.
    doubts : bool
        Whether the round only repeats a measurement, before a change that cannot be undone.
    told, news : str
        The last choice that was announced, and the line to print in this round.
    """

    way: StrategyName = EXACT
    first: int = 0
    steps: int = 0
    counts: dict[str, int] = field(default_factory=dict)
    compressor: str | None = None
    every: int = 0
    is_exact: bool = True
    probes: bool = False
    linked: list[str] = field(default_factory=list)
    latency: float = 0.0
    transfer: float = 0.0
    codec: float = 0.0
    donor: str = ""
    takers: list[str] = field(default_factory=list)
    behind: list[str] = field(default_factory=list)
    drifted: list[str] = field(default_factory=list)
    measured_since: int = 0
    last_work: dict[str, int] = field(default_factory=dict)
    failures: int = 0
    doubts: bool = False
    told: str = ""
    news: str = ""

    def places(self, name: str, samples: int) -> range:
        """Return a machine's range of the samples of a step. A step of another size is divided in proportion.

        Examples
        --------
        >>> plan = Plan(counts={"a": 8, "b": 4})
        >>> plan.places("b", 12), plan.places("b", 3), plan.places("c", 12)
        (range(8, 12), range(2, 3), range(0, 0))
        """
        if name not in self.counts:
            return range(0)
        counts = list(self.counts.values())
        seat = list(self.counts).index(name)
        start, stop = (-(-samples * sum(counts[:end]) // sum(counts)) for end in (seat, seat + 1))
        return range(start, stop)

    def settings(self, given: Settings) -> Settings:
        """Return the settings of the outer steps, if the script has passed the `given` ones."""
        if not self.every:
            return given
        every = self.every if given.every == LOCAL_STEPS else given.every  # a resumed script may pass another number
        return replace(given, every=every, compressor=self.compressor)
