"""The properties that a schedule claims to have, and their verification."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import asdict, dataclass
from typing import Any
from weakref import WeakKeyDictionary

import numpy as np

from topokit.convergence.acid import acid_constants
from topokit.convergence.averaging import AveragingProof, prove_exact_averaging
from topokit.convergence.expectation import expected_contraction
from topokit.convergence.proofs.exact import LONG_PERIOD_ROUNDS
from topokit.convergence.steps import rounds_to_preserve_mean
from topokit.errors import ConvergenceError, ScheduleError
from topokit.kinds import Cyclic, Drawn, Kind, Pairwise, Sampled, Teleport
from topokit.kinds.failing import Failing
from topokit.kinds.faults import EXPECTED_TEXT_BY_PROPERTY, find_property_violation
from topokit.matrix import MixingMatrix
from topokit.matrix.trace import Trace
from topokit.spectral.periods import squared_fourier_moduli

CLAIM_TOLERANCE = 1e-9  # tolerance on numeric claims: absolute up to 1, and relative above 1
MAX_PROOF_WORK = 2e9  # limit on the multiplications of a proof, which then takes a few seconds
MAX_ITERATED_ROWS = 10_000  # above this, the norm of rounds without a symmetry takes more than a few seconds
MAX_ACID_NODES = 3000  # above this, effective resistances take more than a few seconds
# Exactness that holds only up to rounding is not claimed.
EXACTNESS_BY_PROOF_STATUS = {"proved": True, "numerical": None, "false": False}
ACID_CLAIM_NAMES = ("chi1", "chi2", "eta", "alpha", "alpha_tilde")

# The proofs of long periods, which a report would otherwise repeat.
PROOF_CACHE: WeakKeyDictionary[Kind, AveragingProof] = WeakKeyDictionary()


@dataclass(frozen=True)
class Claims:
    """The properties that a schedule claims to have. None means that no claim is made.

    Attributes
    ----------
    symmetric, doubly_stochastic, nonnegative : bool or None
        In every round: W = W^T; rows and columns sum to one; no weight is negative.
    period : int or None
        Number of rounds after which the schedule repeats.
    exact_averaging : bool or None
        The product of one period is J = 11^T/n (with two copies: its first block row is [J, 0]).
    period_contraction : float or None
        ||W^(tau-1) ... W^(0) - J||_2.
    expected_contraction : float or None
        For random schedules: the largest eigenvalue of E[W^T W] - J.
    chi1, chi2 : float or None
        For pairwise averaging: 1 / mu_2 of the rates' Laplacian, and half the largest effective resistance of an edge.
    eta, alpha, alpha_tilde : float or None
        The parameters of A²CiD² that follow from chi1 and chi2.
    """

    symmetric: bool | None = None
    doubly_stochastic: bool | None = None
    nonnegative: bool | None = None
    period: int | None = None
    exact_averaging: bool | None = None
    period_contraction: float | None = None
    expected_contraction: float | None = None
    chi1: float | None = None
    chi2: float | None = None
    eta: float | None = None
    alpha: float | None = None
    alpha_tilde: float | None = None

    def to_dict(self) -> dict[str, bool | int | float]:
        """Return the claims as a dict, without those that are None.

        Examples
        --------
        >>> Claims(symmetric=False, period=3).to_dict()
        {'symmetric': False, 'period': 3}
        """
        return {name: value for name, value in asdict(self).items() if value is not None}


def compute_claims(kind: Kind, *, proves: bool = True) -> Claims:
    """Compute the claims of a schedule. Properties that would take more than seconds to compute are not claimed.

    If `proves` is false, the product of a period is not computed.
    """
    claims: dict[str, Any] = _compute_matrix_claims(kind) | _compute_acid_claims(kind)
    if isinstance(kind, Cyclic):
        claims["period"] = kind.period
        if proves and is_plain_averaging(kind):
            proof = _try_averaging_proof(kind)
            if proof is not None:
                claims["exact_averaging"] = EXACTNESS_BY_PROOF_STATUS[proof.status]
                claims["period_contraction"] = proof.contraction
    elif not kind.is_black_box:  # an estimate is no claim
        expected = expected_contraction(kind)
        if expected is not None:
            claims["expected_contraction"] = expected.value
    return Claims(**claims)


def _compute_matrix_claims(kind: Kind) -> dict[str, Any]:
    if isinstance(kind, Failing):  # failures keep symmetry and signs, but not the column sums of directed rounds
        properties = _compute_matrix_claims(kind.base)
        properties["doubly_stochastic"] = kind.mixing == "doubly-stochastic" or properties["symmetric"] is True
        return properties
    if isinstance(kind, Drawn):
        # These properties follow from the sampler's definition, so no rounds need to be drawn.
        return {
            "symmetric": True if kind.sampler.symmetric else None,
            "doubly_stochastic": kind.mixing == "doubly-stochastic",
            "nonnegative": True,
        }
    if kind.is_black_box:  # every round's sums are checked, but other properties can only be refuted
        refuted = {name: False if kind.violates(name) else None for name in EXPECTED_TEXT_BY_PROPERTY}
        if kind.mixing == "doubly-stochastic":
            return refuted | {"doubly_stochastic": True}
        return refuted
    rounds = _representative_rounds(kind)
    return {what: find_property_violation(rounds, what) is None for what in EXPECTED_TEXT_BY_PROPERTY}


def _representative_rounds(kind: Kind) -> Sequence[MixingMatrix]:
    """Return matrices that are symmetric, doubly stochastic or nonnegative exactly if all possible rounds are."""
    if isinstance(kind, (Cyclic, Sampled)):
        return kind.rounds
    if isinstance(kind, Teleport):
        return [W for team in kind.teams for W in team.rounds]
    # For matchings, the round with all of them active, which has the smallest self weights.
    return kind.connections() or ()


def _compute_acid_claims(kind: Kind) -> dict[str, float]:
    if not isinstance(kind, Pairwise) or kind.nodes > MAX_ACID_NODES:
        return {}
    try:
        constants = acid_constants(kind.nodes, kind.edges, np.array([float(rate) for rate in kind.rates]))
    except ConvergenceError:  # rates of very different magnitudes, for instance
        return {}
    if not constants.exact:
        return {}
    return {name: getattr(constants, name) for name in ACID_CLAIM_NAMES}


def check_claims(kind: Kind, claims: Claims) -> tuple[str, ...]:
    """Verify the claims, and return the names of those that were skipped because they take more than seconds."""
    claimed_values = claims.to_dict()
    if not claimed_values:
        return ()
    for name in claimed_values:
        if name not in _applicable_claim_names(kind):
            raise ScheduleError(f"claims {name}, which does not apply to this {kind.name} schedule; remove the claim")
    needs_product = "exact_averaging" in claimed_values or "period_contraction" in claimed_values
    actual_values = compute_claims(kind, proves=needs_product).to_dict()
    for name, claimed in claimed_values.items():
        actual = actual_values.get(name, claimed)
        if abs(actual - claimed) > CLAIM_TOLERANCE * max(1.0, abs(actual)):
            raise ScheduleError(
                f"claims {name} = {_format_claim_value(claimed)}; found {_format_claim_value(actual)}"
                f"{_describe_violation(kind, name)}"
            )
    return tuple(name for name in claimed_values if name not in actual_values)


def _applicable_claim_names(kind: Kind) -> set[str]:
    """Return the names of the claims that apply to this kind of schedule."""
    names = set(EXPECTED_TEXT_BY_PROPERTY)
    if isinstance(kind, Cyclic):
        names.add("period")
        if is_plain_averaging(kind):
            names.update(("exact_averaging", "period_contraction"))
    else:
        names.add("expected_contraction")
        if isinstance(kind, Pairwise):
            names.update(ACID_CLAIM_NAMES)
    return names


def _format_claim_value(value: float) -> str:
    if isinstance(value, bool):
        return str(value).lower()
    return f"{value:.12g}"


def _describe_violation(kind: Kind, name: str) -> str:
    """Describe where a schedule violates a claimed property, as a suffix for an error message."""
    if name in EXPECTED_TEXT_BY_PROPERTY and not isinstance(kind, Drawn):
        fault = find_property_violation(_representative_rounds(kind), name)
        if fault is None:
            return ""
        return f": {fault}; expected {EXPECTED_TEXT_BY_PROPERTY[name]}"
    if name != "exact_averaging" or not isinstance(kind, Cyclic):
        return ""
    proof = _try_averaging_proof(kind)
    if proof is None or proof.witness is None:
        return ""
    entry = proof.witness
    return (
        f": in a period's product, row {entry.target} gives node {entry.source} the weight {entry.value}; "
        f"expected {entry.expected}"
    )


def is_plain_averaging(kind: Kind) -> bool:
    """Return whether a schedule is meant for plain averaging, x <- W x. With two copies, the first is the result.

    With one copy, rounds whose columns do not sum to 1 count if their period preserves the mean.
    """
    if kind.mixing != "row-stochastic":
        return kind.mixing == "doubly-stochastic"
    return kind.copies == 2 or rounds_to_preserve_mean(kind) is not None


def _try_averaging_proof(kind: Cyclic) -> AveragingProof | None:
    """Check exact averaging and compute the contraction. Return None if that would take more than seconds."""
    rows = kind.nodes * kind.copies
    if (
        rows > MAX_ITERATED_ROWS
        and _has_too_few_messages_to_average(kind)
        and squared_fourier_moduli(kind.rounds) is None
    ):
        return AveragingProof("false", kind.nodes, kind.period, witness=None, contraction=None)
    try:
        proof = prove_exact_averaging(kind.rounds, copies=kind.copies, max_work=MAX_PROOF_WORK)
    except ConvergenceError:
        return None
    is_long = kind.period > LONG_PERIOD_ROUNDS or isinstance(kind.rounds, Trace)
    if is_long and proof.norm is not None and proof.norm.accurate:
        PROOF_CACHE[kind] = proof
    return proof


def _has_too_few_messages_to_average(kind: Cyclic) -> bool:
    """Return whether too few messages reach some node to combine all values in a period. This refutes exactness.

    A node's value combines at most as many initial values as its senders' values did together. Computing this bound
    takes one pass.
    """
    rows = kind.nodes * kind.copies
    values_reached = np.ones(rows)
    for W in kind.rounds:
        values_reached = np.minimum(np.bincount(W.target, weights=values_reached[W.source], minlength=rows), rows)
    return bool((values_reached[: kind.nodes] < kind.nodes).any())
