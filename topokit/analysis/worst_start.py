"""How tables show schedules with failures: from the worst initial values, like the schedules without failures.

The released keys of CSV and JSON count from random values, which need fewer rounds, so failures would look faster.
"""

from __future__ import annotations

from typing import Any

from topokit.text.bounds import AtLeast

KEYS_OF_ROUNDS = ("expected_rounds", "rounds_to_agree", "worst_case_rounds")
KEYS_FROM_WORST_START = (*KEYS_OF_ROUNDS, "messages_to_shrink", "seconds_to_shrink")
LOWER_BOUND_NOTE = (
    'with failures, "at least" marks what random initial values need, because the worst case is not computed for '
    "random topologies, push-sum or large schedules"
)
LOWER_BOUND_CAVEAT = "From the worst start, another schedule may be faster."


def cell_from_worst_start(key: str, value: Any, report: Any) -> Any:
    """Convert the value of a column from random to the worst initial values, or else mark it as a lower bound."""
    if key not in KEYS_FROM_WORST_START or value is None or report.failures is None:
        return value
    failures = report.failures
    if failures.worst_case is None:
        return AtLeast(value)
    if key in KEYS_OF_ROUNDS:
        return failures.worst_case
    if key == "seconds_to_shrink":
        return failures.worst_case * report.prediction.round.seconds
    return failures.worst_case_messages
