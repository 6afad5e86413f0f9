"""The rounds that the nodes need to agree: in the worst case, and in a simulation from random values."""

from __future__ import annotations

from topokit.analysis.notes import Notes
from topokit.analysis.period_rates import PeriodRates
from topokit.analysis.structure import is_one_sided
from topokit.convergence import ERROR_REDUCTION_FACTOR
from topokit.convergence.consensus import MAX_SIMULATED_ROUNDS, simulated_rounds, worst_case_rounds
from topokit.convergence.expectation import Expectation
from topokit.convergence.message_cost import expected_rounds
from topokit.convergence.pairwise.clocks import AcidPairs
from topokit.convergence.push_sum import rounds_to_agree
from topokit.kinds import Kind
from topokit.matrix.trace import stored_matrices
from topokit.spectral import DENSE_LIMIT
from topokit.spectral.periods import squared_fourier_moduli

# Limits for metrics that have no closed form or other shortcut. Beyond these limits, they would take minutes.
MAX_SIMULATED_WORK = 5e9  # multiplications
MAX_ASSUMED_ROUNDS = 20_000  # in the estimate of that work
MAX_NODES_WITH_TWO_COPIES = 1000  # for the worst case
# Pairs need at least half of their bound from one round, and random values about half of the worst case.
MAX_PAIRWISE_BOUND = 10 * MAX_SIMULATED_ROUNDS
SIMULATED_VECTOR_LENGTH = 64

NOT_SIMULATED_NOTE = "consensus is not simulated: it would take too many rounds at this size"


def worst_case_of_period(rates: PeriodRates) -> int | None:
    """Return the rounds that reduce the consensus error 1000-fold from the worst initial values."""
    structure = rates.structure
    notes = rates.notes
    if rates.rough_spectrum is not None:
        return None
    if structure.is_plain_averaging and not structure.connected:
        return None
    if structure.only_product_preserves_mean and _agrees_only_when_exact(rates):
        return rates.exact_after
    if is_one_sided(structure) or structure.only_product_preserves_mean:
        push_sum = structure.mixing == "column-stochastic"
        return notes.compute(
            "the worst case", rounds_to_agree, structure.matrices, ERROR_REDUCTION_FACTOR, push_sum=push_sum
        )
    if not structure.preserves_mean:
        return None
    if structure.copies > 1 and structure.nodes > MAX_NODES_WITH_TWO_COPIES:
        notes.add(
            f"the worst case of a schedule with two copies is not computed above {MAX_NODES_WITH_TWO_COPIES} nodes"
        )
        return None
    worst = notes.compute(
        "the worst case", worst_case_rounds, structure.matrices, ERROR_REDUCTION_FACTOR, copies=structure.copies
    )
    if worst is None and "the worst case" not in notes.unknown:
        notes.add(
            f"the worst-case consensus error did not drop {ERROR_REDUCTION_FACTOR}-fold in any number of rounds "
            "that was tried"
        )
    return worst


def _agrees_only_when_exact(rates: PeriodRates) -> bool:
    """Return whether even random values agree only when the mean is exact. This needs no dense product."""
    if rates.exact_after is None:
        return False
    return simulated_rounds(rates.structure.rule, ERROR_REDUCTION_FACTOR) == rates.exact_after


def simulate_period(rates: PeriodRates, worst_case: int | None, seed: int) -> int | None:
    """Return the rounds that reduce the consensus error 1000-fold from random values, given the worst case."""
    structure = rates.structure
    # Without doubly stochastic weights, there is no shortcut through many rounds.
    is_fast_one_sided = is_one_sided(structure) and (worst_case or MAX_SIMULATED_ROUNDS) < MAX_SIMULATED_ROUNDS
    if not (structure.preserves_mean or is_fast_one_sided):
        return None
    if structure.is_plain_averaging and not structure.connected:
        return None
    if _is_period_too_slow(rates, worst_case):
        rates.notes.add(NOT_SIMULATED_NOTE)
        return None
    rule = structure.rule_as_plain_averaging if structure.is_plain_averaging else structure.rule
    return simulated_rounds(rule, ERROR_REDUCTION_FACTOR, dim=SIMULATED_VECTOR_LENGTH, seed=seed)


def _is_period_too_slow(rates: PeriodRates, worst_case: int | None) -> bool:
    """Return whether simulating consensus round by round would exceed the work limit."""
    structure = rates.structure
    rounds = min(worst_case or MAX_ASSUMED_ROUNDS, MAX_ASSUMED_ROUNDS)
    period = len(structure.matrices)
    if rates.exact_averaging is not None and rates.exact_averaging.status != "false":
        rounds = min(rounds, period)
    # Circulant rounds and small symmetric matrices are simulated through their eigenvalues.
    if structure.is_plain_averaging and squared_fourier_moduli(structure.matrices) is not None:
        return False
    if period == 1 and structure.symmetric and structure.nodes <= DENSE_LIMIT:
        return False
    nonzeros_per_period = sum(W.nonzeros for W in stored_matrices(structure.matrices))
    return rounds * nonzeros_per_period / period * SIMULATED_VECTOR_LENGTH > MAX_SIMULATED_WORK


def simulate_random_rounds(rule: Kind, expectation: Expectation | None, seed: int, notes: Notes) -> int | None:
    """Return the random rounds that reduce the consensus error 1000-fold from random values."""
    if isinstance(rule, AcidPairs):
        return None  # its rounds lack the second copies
    if rule.name == "teleport":
        notes.add(
            "message counts include the hand-overs of models; consensus is simulated among the models of the "
            "first team of active nodes"
        )
    if expectation is not None and _are_random_rounds_too_slow(rule, expectation):
        notes.add(NOT_SIMULATED_NOTE)
        return None
    return simulated_rounds(rule, ERROR_REDUCTION_FACTOR, dim=SIMULATED_VECTOR_LENGTH, seed=seed)


def _are_random_rounds_too_slow(rule: Kind, expectation: Expectation) -> bool:
    """Return whether a simulation of random rounds would exceed the work limit, or stop far from agreement."""
    rounds = expected_rounds(expectation.value, ERROR_REDUCTION_FACTOR) or MAX_ASSUMED_ROUNDS
    if rule.name == "pairwise" and rounds > MAX_PAIRWISE_BOUND:
        return True
    work_per_round = rule.round(0).nonzeros * SIMULATED_VECTOR_LENGTH
    return min(rounds, MAX_ASSUMED_ROUNDS) * work_per_round > MAX_SIMULATED_WORK
