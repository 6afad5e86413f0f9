"""Decide whether one period of rounds gives every node the exact mean, for all initial values."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from decimal import Decimal
from fractions import Fraction
from math import lcm
from typing import Any, Literal

import numpy as np

from topokit.convergence.proofs.exact import CirculantProducts, ExactProducts, as_exact_rounds, provably_wrong_column
from topokit.convergence.proofs.numerical import (
    EXACT_AVERAGING_TOLERANCE,
    Contraction,
    contraction_of,
    error_vanishes,
    first_column_beyond_tolerance,
    rounds_until_error_vanishes,
)
from topokit.errors import ConvergenceError, InputError, by_name, count
from topokit.kinds import Cyclic
from topokit.kinds.rounding import convert_user_rounds
from topokit.matrix import MixingMatrix
from topokit.spectral.periods import apply_rounds, transposed_rounds
from topokit.spectral.products import apply_error_matrix, clamped_exp, sums_are_one
from topokit.system.integers import converts_numpy_arguments
from topokit.text.inexact import format_contraction_bound

NUM_PROBED_COLUMNS = 32
MAX_WITNESS_BITS = 10_000  # Python does not print integers of more than 4,300 digits


@dataclass(frozen=True)
class Witness:
    """A pair of nodes that shows that a period does not average exactly.

    Attributes
    ----------
    target, source
        Row and column of an entry of the product that differs from J.
    value
        Weight of the source's initial value in the target's final value. It is a Fraction if the weights are exact and
        computing it stays within the work limit.
    expected
        1/n, or 0 if the value comes from a second copy.
    copy
        Which copy of the source the value comes from: 0, or 1 if nodes keep two copies.
    """

    target: int
    source: int
    value: Fraction | float
    expected: Fraction
    copy: int = 0

    def sentence(self) -> str:
        """Say what the target holds, in a way that shows even a tiny difference from the expected weight."""
        value_name = "second value" if self.copy else "value"
        whose = f"of node {self.source}'s {value_name}"
        is_exact = isinstance(self.value, Fraction)
        difference = Fraction(self.value) - self.expected
        if not is_exact and abs(difference) < 1e-14:
            return f"node {self.target} holds almost, but not exactly, {self.expected} {whose}"
        if is_exact and len(str(self.value)) <= 40:  # a longer fraction would make the sentence unreadable
            value = str(self.value)
        elif abs(difference) < 1e-5 * self.expected:
            sign = "+" if difference > 0 else "-"
            value = f"{self.expected} {sign} {_format_significant_digits(abs(difference), 2)}"
        else:
            value = _format_significant_digits(Fraction(self.value), 6)
        return f"node {self.target} holds {value} {whose} instead of {self.expected}"


def _format_significant_digits(value: Fraction, digits: int) -> str:
    """Format a fraction, which may be beyond the range of floats."""
    if 1e-300 < abs(value) < 1e300:
        return f"{float(value):.{digits}g}"
    return f"{Decimal(value.numerator) / value.denominator:.{digits}g}"


@dataclass(frozen=True)
class AveragingProof:
    """The result of checking W^(tau-1) ... W^(0) = J. With two copies, the first block row must be [J, 0].

    Attributes
    ----------
    status : {"proved", "numerical", "false"}
        "proved" in exact arithmetic; "numerical" if floating-point weights are exact up to rounding; or "false".
    nodes, period : int
        Number of nodes, and of rounds in the period.
    witness : Witness or None
        If the status is "false", an entry of the product that differs from J, chosen deterministically. It is normally
        the first such entry, ordered by copy, source and target; in contrived cases the random probes miss that entry
        and a later one is returned. For irrational or floating-point weights, it is an entry that is clearly wrong.
    contraction : float or None
        ||W^(tau-1) ... W^(0) - J||_2, exactly 0 if proved; see `contraction_norm`. None if it would take too long to
        compute.
    closed_form : float or None
        The contraction from the closed form r(n), if the rounds are those of the one-peer exponential.
    labels : tuple of int and str, or None
        Names of the nodes, if the rounds have them.
    norm : Contraction or None
        The contraction with its value per round, which stays accurate where `contraction` stops at 1e-300.
    """

    status: Literal["proved", "numerical", "false"]
    nodes: int
    period: int
    witness: Witness | None
    contraction: float | None
    closed_form: float | None = None
    labels: tuple[int | str, ...] | None = None
    norm: Contraction | None = field(default=None, repr=False, compare=False)

    def __bool__(self) -> bool:
        """Return whether a period averages exactly, by proof or up to rounding."""
        return self.status != "false"

    def __str__(self) -> str:
        return self.sentence()

    def sentence(self) -> str:
        """Summarise the result in one sentence.

        Examples
        --------
        >>> from topokit.topologies import one_peer_exponential
        >>> prove_exact_averaging(one_peer_exponential(16)).sentence()
        'exact after 4 rounds, proved'
        """
        after = f"after {count(self.period, 'round')}"
        if self.status == "proved":
            return f"exact {after}, proved"
        if self.status == "numerical":
            return f"exact {after} up to rounding (numerical: the weights are not fractions, so there is no proof)"
        assert self.witness is not None
        text = f"not exact {after}: {by_name(self.witness.sentence(), self.labels)}"
        if self.contraction is not None:
            text += f"; {describe_contraction(self.contraction)}"
        return text


def describe_contraction(contraction: float) -> str:
    """Describe the worst-case contraction of a period. A factor above 1 is reported as divergence."""
    if contraction > 1 + 1e-9:
        return f"a period can multiply the error by {contraction:.4g}, so the values may diverge"
    return f"each period multiplies the error by at most {format_contraction_bound(contraction)}"


def prove_exact_averaging(
    rounds: Sequence[MixingMatrix], *, copies: int = 1, max_work: float | None = None
) -> AveragingProof:
    """Decide whether one period averages exactly, in exact arithmetic if the weights are known exactly.

    Parameters
    ----------
    rounds : sequence of MixingMatrix or of arrays
        The rounds of one period, each with copies * n rows. Round 0 is applied first. No other property is assumed. In
        arrays, weights such as 1/3 are recognised as fractions.
    copies : {1, 2}, default 1
        Number of values that each node keeps: row c * n + i is copy c of node i. With two copies a period is exact if
        the first copies end as the mean of the first copies, regardless of the initial second copies.
    max_work : float, optional
        Approximate maximum number of multiplications (1e9 take seconds). A period that is not exact is nearly always
        refuted in the time of a few simulated periods. Its contraction is omitted if it would exceed the limit.

    Raises
    ------
    InputError
        If there are no rounds, rounds of different sizes, or a number of rows that does not fit the copies.
    ConvergenceError
        If a proof would take more than `max_work`.

    Notes
    -----
    Weights count as exact if the matrices hold fractions, if all floats are multiples of 2^-20, or if all rounds are
    circulant and those with irrational weights are null filters (`topokit.convergence.proofs.exact`). A tolerance is
    used only for other floating-point weights, and the status is then never "proved".

    Examples
    --------
    >>> from topokit.topologies import one_peer_exponential
    >>> proof = prove_exact_averaging(one_peer_exponential(12))
    >>> proof.status, round(proof.contraction, 4), round(proof.closed_form, 4)
    ('false', 0.2091, 0.2091)
    >>> proof.witness
    Witness(target=0, source=0, value=Fraction(1, 8), expected=Fraction(1, 12), copy=0)
    """
    rounds = convert_user_rounds(rounds)
    nodes = Cyclic(rounds, copies=copies).nodes
    exact = as_exact_rounds(rounds)
    circulant = None
    if exact is None and copies == 1:
        circulant = CirculantProducts.of(rounds)
    if exact is not None:
        witness = _find_exact_witness(exact, copies, max_work)
        proved = witness is None
    elif circulant is not None:
        proved = circulant.averages_exactly()
        witness = None if proved else _float_witness_in_column(rounds, copies, 0)
    else:
        proved = False
        witness = None
        wrong_column = first_column_beyond_tolerance(rounds, EXACT_AVERAGING_TOLERANCE / nodes, copies=copies)
        if wrong_column is not None:
            witness = _float_witness_in_column(rounds, copies, wrong_column)
        elif not _error_vanishes_abruptly(rounds, copies):
            witness = _float_witness_in_column(rounds, copies, _slowest_converging_column(rounds, copies))
    closed_form = _closed_form_contraction(rounds)
    if proved:
        return AveragingProof("proved", nodes, len(rounds), None, 0.0, closed_form, norm=Contraction(0.0, 0.0))
    norm = contraction_of(exact or rounds, copies=copies, max_work=max_work)
    return AveragingProof(
        status="numerical" if witness is None else "false",
        nodes=nodes,
        period=len(rounds),
        witness=witness,
        contraction=None if norm is None else norm.value,
        closed_form=closed_form,
        labels=rounds[0].labels,
        norm=norm,
    )


def _error_vanishes_abruptly(rounds: Sequence[MixingMatrix], copies: int) -> bool:
    """Return whether the error of some probed columns drops to zero in one round, instead of decaying gradually."""
    if copies == 1 and sums_are_one(rounds):
        return error_vanishes(rounds)
    nodes = rounds[0].nodes // copies
    state = np.eye(nodes * copies, min(nodes, NUM_PROBED_COLUMNS))
    errors = []
    for matrix in rounds:
        state = matrix @ state
        errors.append(float(np.abs(state[:nodes] - 1 / nodes).max()) * nodes)
    return rounds_until_error_vanishes(errors) is not None


def _slowest_converging_column(rounds: Sequence[MixingMatrix], copies: int) -> int:
    """Return a column that differs from J, in a product that has come close to J gradually."""
    if copies > 1:
        return first_column_beyond_tolerance(rounds, 0.0, copies=copies) or 0
    probe = np.random.default_rng(0).standard_normal(rounds[0].nodes)
    return int(np.abs(apply_error_matrix(transposed_rounds(rounds), probe).values).argmax())


def _find_exact_witness(rounds: Sequence[MixingMatrix], copies: int, max_work: float | None) -> Witness | None:
    """Return an entry in which the exact product differs from J. Its value is a float if a fraction is too long."""
    if copies == 1:
        column = provably_wrong_column(rounds)
        if column is not None:
            return _float_witness_in_column(rounds, copies, column)
    products = ExactProducts(rounds, copies, max_work)
    period = range(len(rounds))
    column = products.wrong_column(period)
    if column is None:
        return None
    if sum(lcm(*W.denominators).bit_length() for W in rounds) <= MAX_WITNESS_BITS:
        with suppress(ConvergenceError):
            return _pick_witness_entry(products.nodes, column, products.column(period, column)[: products.nodes])
    return _float_witness_in_column(rounds, copies, column)


def _float_witness_in_column(rounds: Sequence[MixingMatrix], copies: int, column: int) -> Witness:
    """Return a wrong entry of a column that is known to differ from J."""
    nodes = rounds[0].nodes // copies
    unit = np.eye(1, rounds[0].nodes, column)[0]
    values = apply_rounds(rounds, unit)[:nodes]
    is_error_visible = EXACT_AVERAGING_TOLERANCE / nodes < np.abs(values - 1 / nodes).max() < np.inf
    if is_error_visible or copies > 1 or not sums_are_one(rounds):
        return _pick_witness_entry(nodes, column, np.nan_to_num(values, nan=1e300).tolist())
    # The error is too small or too large for a plain product.
    errors, scale, _ = apply_error_matrix(rounds, unit)
    target = int(np.abs(errors).argmax())
    return Witness(target, column, 1 / nodes + float(errors[target, 0]) * clamped_exp(scale), Fraction(1, nodes))


def _pick_witness_entry(nodes: int, column: int, values: Sequence[Fraction | float]) -> Witness:
    """Return the first entry of a column that exceeds the tolerance, or else the entry with the largest error."""
    copy, source = divmod(column, nodes)
    expected = Fraction(1, nodes) if copy == 0 else Fraction(0)

    def error(node: int) -> Any:
        return abs(values[node] - expected)  # exact if the values are fractions

    tolerance = 0 if isinstance(values[0], Fraction) else EXACT_AVERAGING_TOLERANCE / nodes
    target = next((node for node in range(len(values)) if error(node) > tolerance), None)
    if target is None:
        target = max(range(len(values)), key=error)
    return Witness(target, source, values[target], expected, copy)


@converts_numpy_arguments
def one_peer_exponential_contraction(nodes: int) -> float:
    """Contraction of one period of the one-peer exponential, in closed form.

    r(n) = max over 0 < i < n of |sin(pi i 2^tau / n) / (2^tau sin(pi i / n))|, tau = ceil(log2 n): the norm of the
    product of the rounds minus J. It is 0 if and only if n is a power of two.

    Examples
    --------
    >>> round(one_peer_exponential_contraction(12), 4), one_peer_exponential_contraction(16)
    (0.2091, 0.0)
    """
    if nodes < 2:
        raise InputError(f"the one-peer exponential needs at least 2 nodes, got {nodes}")
    power = 1 << (nodes - 1).bit_length()
    if power == nodes:
        return 0.0
    i = np.arange(1, nodes)
    # Reducing i 2^tau modulo n in integers keeps the sine accurate for large angles.
    reduced_angles = i * (power % nodes) % nodes
    return float(np.max(np.abs(np.sin(np.pi * reduced_angles / nodes) / (power * np.sin(np.pi * i / nodes)))))


def _closed_form_contraction(rounds: Sequence[MixingMatrix]) -> float | None:
    """Return r(n) if the rounds are I/2 + P^(2^t)/2, or their transposes, each once and in any order."""
    nodes = rounds[0].nodes
    if any(W.nonzeros != 2 * nodes or (W.weight != 0.5).any() for W in rounds):
        return None
    shifts = sorted(np.unique((W.source - W.target) % nodes).tolist() for W in rounds)
    powers = [1 << t for t in range((nodes - 1).bit_length())]
    forward_shifts = [[0, p] for p in powers]
    backward_shifts = sorted([0, nodes - p] for p in powers)
    if shifts not in (forward_shifts, backward_shifts):
        return None
    return one_peer_exponential_contraction(nodes)
