"""How tables and plots show pairwise schedules: in steps, so that they can stand beside lockstep schedules."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import replace
from math import ceil
from typing import TYPE_CHECKING, Any, Literal

import numpy as np
from numpy.typing import ArrayLike

from topokit.convergence.pairwise.agreement import PairwiseAgreement
from topokit.convergence.pairwise.clocks import AcidPairs
from topokit.errors import InputError, count
from topokit.kinds import Pairwise
from topokit.matrix import FloatArray
from topokit.text.inexact import About, AtLeast, AtMost, Inexact, map_increasing

if TYPE_CHECKING:
    from topokit.schedule import Schedule

ACID_SUFFIX = ", A²CiD²"
COUNTS_OF_ROUNDS = ("worst_case_rounds", "rounds_to_agree", "simulated_rounds", "expected_rounds", "rounds_margin")
COSTS_PER_ROUND = ("messages_per_node_and_round", "bytes_per_node", "seconds_per_round")
KEYS_IN_STEPS = ("gap_per_round", *COUNTS_OF_ROUNDS, *COSTS_PER_ROUND)


def steps_note(rounds_per_step: int) -> str:
    """Say how pairs are compared with other schedules."""
    return (
        "Pairs average at random times (on Poisson clocks), so they are compared by gradient steps. Other schedules "
        f"have {count(rounds_per_step, 'round')} per step."
    )


def qualified(value: float, agreement: PairwiseAgreement, bound: type[Inexact] = AtMost) -> float:
    """Mark a number that follows from the rounds of an agreement, unless these are exact."""
    if agreement.method == "exact":
        return value
    if agreement.method == "bound":
        return bound(value)
    return About(float(f"{value:.3g}"))


def shown_steps(agreement: PairwiseAgreement) -> float:
    """Return the steps to agree, rounded up like the rounds of other schedules."""
    return qualified(ceil(round(agreement.steps, 9)), agreement)


def shown_gap_per_step(agreement: PairwiseAgreement) -> float:
    """Return the spectral gap per step."""
    return qualified(agreement.gap_per_step, agreement, AtLeast)


def factor_per_step(factor: ArrayLike, rate: float) -> FloatArray:
    """Convert the root mean square factor of one averaging to that of a step, which has a Poisson number of them."""
    return np.asarray(np.exp(rate * (np.square(factor) - 1) / 2))


def cell_in_steps(key: str, value: Any, report: Any) -> Any:
    """Convert the value of a column from rounds to steps, if the report is that of a pairwise schedule."""
    rate = report.averagings_per_step
    if rate is None:
        return value
    if key in ("worst_case_rounds", "rounds_to_agree"):
        return report.pairwise and shown_steps(report.pairwise)
    if value is None:
        return None
    if key == "simulated_rounds":
        return ceil(value / rate)
    if key == "contraction":
        return float(factor_per_step(value, rate))
    if key in COSTS_PER_ROUND:
        return value * rate
    return value


def lockstep_cell_in_steps(key: str, value: Any, rounds_per_step: int, report: Any = None) -> Any:
    """Convert the value of a column from rounds to steps, for a schedule with a fixed number of rounds per step.

    Only the contraction needs the `report`.
    """
    if value is None:
        return None
    if key == "contraction":  # the value is that of a period, which may be too small for its root to be accurate
        per_round = report.contraction_per_round
        return None if per_round is None else per_round**rounds_per_step
    if rounds_per_step == 1:
        return value
    if key == "gap_per_round":
        return map_increasing(lambda gap: 1 - (1 - gap) ** rounds_per_step, value)
    if key in COUNTS_OF_ROUNDS:
        return map_increasing(lambda rounds: ceil(rounds / rounds_per_step), value)
    if key in COSTS_PER_ROUND:
        return value * rounds_per_step
    return value


def heading_with_unit(key: str, heading: str, unit: Literal["round", "step"]) -> str:
    """Return the heading of a column in a table where rounds and steps could be confused.

    Examples
    --------
    >>> [heading_with_unit("simulated_rounds", heading, "step") for heading in ("rounds", "1000x, simulated")]
    ['steps', '1000x, simulated (steps)']
    """
    if key == "contraction" and unit == "step":  # otherwise, it is that of a period
        return f"{heading}/step"
    if key not in KEYS_IN_STEPS:
        return heading
    if "round" in heading:
        return heading.replace("round", unit)
    if key in COUNTS_OF_ROUNDS:
        return f"{heading} ({unit}s)"
    return f"{heading}/{unit}"


def check_has_pairs(schedules: Iterable[Schedule]) -> None:
    """Raise `InputError` if A²CiD² applies to none of the schedules."""
    if not any(schedule.kind == "pairwise" for schedule in schedules):
        raise InputError("A2CiD2 needs a pairwise schedule, but there is none; add one, such as 'pairwise:graph=ring'")


def acid_variants(schedule: Schedule) -> dict[str, Schedule]:
    """Return a schedule, and a pairwise one also with A²CiD², by the suffix of their labels."""
    rule = schedule.rule
    if not isinstance(rule, Pairwise) or isinstance(rule, AcidPairs):
        return {"": schedule}
    accelerated = AcidPairs(rule.nodes, rule.edges.tolist(), rule.rates, rule.seed)
    return {"": schedule, ACID_SUFFIX: replace(schedule, rule=accelerated)}


def with_acid_variants(named: Mapping[str, Schedule]) -> dict[str, Schedule]:
    """Follow each pairwise schedule by its variant with A²CiD²."""
    check_has_pairs(named.values())
    return {
        label + suffix: variant
        for label, schedule in named.items()
        for suffix, variant in acid_variants(schedule).items()
    }
