"""The rounds of a trace of contacts as time, and as passes through the trace."""

from __future__ import annotations

from dataclasses import dataclass, replace

from topokit.errors import count
from topokit.schedule import Schedule
from topokit.weights.by_round import rules_for_rounds

MAX_PATTERN_ROUNDS = 24  # so few rounds without a length are a pattern that is meant to repeat
SECONDS_PER_UNIT = {"years": 365.25 * 86400, "days": 86400.0, "hours": 3600.0, "minutes": 60.0, "seconds": 1.0}


@dataclass(frozen=True)
class Timeline:
    """The length of a trace, and how much of it the nodes need to agree.

    Attributes
    ----------
    rounds, round_seconds
        The number of rounds of the trace, and their length if it is known.
    passes, seconds
        The rounds that reduce the consensus error 1000-fold, as a multiple of the trace and as time.
    """

    rounds: int
    round_seconds: float | None = None
    passes: float | None = None
    seconds: float | None = None

    @classmethod
    def of(cls, schedule: Schedule) -> Timeline | None:
        """Return the timeline of a schedule that was made from a trace, and None for any other."""
        period = schedule.rule.without_failures.period or 0
        round_seconds = schedule.origin.round_seconds or 0
        if period and round_seconds > 0:
            return cls(period, round_seconds)
        weighting = schedule.origin.weights
        has_weights_of_trace = weighting in rules_for_rounds() and weighting != "given"
        if period > MAX_PATTERN_ROUNDS and has_weights_of_trace:
            return cls(period)
        return None

    def with_rounds_to_agree(self, rounds: int | None) -> Timeline:
        """Add the passes and the seconds of the rounds to consensus, if these are known."""
        if rounds is None:
            return self
        seconds = self.round_seconds and rounds * self.round_seconds
        return replace(self, passes=rounds / self.rounds, seconds=seconds)

    def sentence(self) -> str:
        """Say how long the trace is."""
        if self.round_seconds is None:
            return count(self.rounds, "round")
        whole = format_duration(self.rounds * self.round_seconds)
        return f"{whole}, in {count(self.rounds, 'round')} of {format_duration(self.round_seconds)}"

    def time_to_agree_text(self) -> str | None:
        """Say how long the nodes need, and whether the trace is long enough.

        Examples
        --------
        >>> Timeline(100, 300).with_rounds_to_agree(30).time_to_agree_text()
        '2.5 hours, within one pass through the trace'
        """
        if self.passes is None:
            return None
        words = "within one pass through the trace"
        if self.passes > 1:
            passes = "a little over one pass" if self.passes < 1.005 else f"{_format_three_digits(self.passes)} passes"
            words = f"{passes} through the trace, so its contacts would have to repeat"
            if self.seconds:
                words = f"or {words}"
        if self.seconds:
            return f"{format_duration(self.seconds)}, {words}"
        return words


def best_time_unit(seconds: float) -> str:
    """Return the largest of the `SECONDS_PER_UNIT` that fits at least twice into a time."""
    return next((unit for unit, size in SECONDS_PER_UNIT.items() if seconds >= 2 * size), "seconds")


def format_duration(seconds: float) -> str:
    """Format a time with three digits.

    Examples
    --------
    >>> format_duration(3600), format_duration(5400), format_duration(1e6)
    ('1 hour', '90 minutes', '11.6 days')
    """
    for unit, size in SECONDS_PER_UNIT.items():
        if seconds == size:
            return f"1 {unit.removesuffix('s')}"
    unit = best_time_unit(seconds)
    return f"{_format_three_digits(seconds / SECONDS_PER_UNIT[unit])} {unit}"


def _format_three_digits(value: float) -> str:
    return f"{value:.3g}" if value < 100 else f"{value:.0f}"
