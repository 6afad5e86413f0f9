"""Find the first place where rounds violate a required property, and the value found there.

Exact weights are summed in integers, without any tolerance. Floating-point sums get `FLOAT_TOLERANCE` per summed entry.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from fractions import Fraction
from typing import Any, Literal

import numpy as np

from topokit.errors import GraphError, ScheduleError
from topokit.graphs.message_lists import require_connected
from topokit.matrix import MixingMatrix
from topokit.matrix.trace import Trace, union_adjacency

Mixing = Literal["doubly-stochastic", "column-stochastic", "row-stochastic", "push-pull"]

FLOAT_TOLERANCE = 1e-12
SMALL_MATRIX_ENTRIES = 2000  # below this many entries, the fixed costs of SciPy and np.unique dominate


def find_mixing_violation(W: MixingMatrix, mixing: Mixing, copies: int = 1) -> str | None:
    """Describe a row or column of a round whose sum differs from what `mixing` requires, or return None."""
    if mixing == "push-pull":
        return _push_pull_fault(W, copies)
    for axis in ("row", "column"):
        if mixing not in ("doubly-stochastic", f"{axis}-stochastic"):
            continue
        fault = find_wrong_sum(W, axis)
        if fault is not None:
            index, total = fault
            return f"{axis} {index} sums to {total}, expected 1"
    return None


def _push_pull_fault(W: MixingMatrix, copies: int) -> str | None:
    if copies != 2:
        return f"push-pull mixing needs 2 copies, found {copies}"
    n = W.nodes // 2
    cross_entries = np.flatnonzero((W.target < n) != (W.source < n))
    if cross_entries.size:
        k = int(cross_entries[0])
        return f"W[{W.target[k]}, {W.source[k]}] mixes the two copies, expected 0"
    for part, axis in (("pull", "row"), ("push", "column")):
        fault = find_wrong_sum(push_pull_block(W, part), axis)
        if fault is not None:
            index, total = fault
            return f"{axis} {index} of the {part} part sums to {total}, expected 1"
    return None


def push_pull_block(W: MixingMatrix, part: str) -> MixingMatrix:
    """Return the diagonal block of a round that acts on the "pull" copies, or on the "push" copies."""
    n = W.nodes // 2
    is_pull = W.target < n
    chosen = is_pull if part == "pull" else ~is_pull
    return W.between(n, W.target[chosen] % n, W.source[chosen] % n, chosen)


def find_wrong_sum(W: MixingMatrix, axis: str) -> tuple[int, Fraction | float] | None:
    """Return the index and the sum of a row or column that does not sum to 1, or None.

    `axis` is "row" or "column". The result is the first such line for fractions, and the worst for floats.
    """
    if axis == "row":
        ids, error_index = W.target, 0
    else:
        ids, error_index = W.source, 1
    if ids.size < W.nodes:
        # Handle this case before allocating an array of length n, because a file may declare any number of nodes.
        present = np.unique(ids)
        gaps = np.flatnonzero(present != np.arange(present.size))
        first_empty = int(gaps[0]) if gaps.size else present.size
        return first_empty, Fraction(0)
    if W.numerator is None or W.denominator is None:
        if W.sum_errors[error_index] <= FLOAT_TOLERANCE:
            return None
        sums = np.bincount(ids, weights=W.weight, minlength=W.nodes)
        entries = np.bincount(ids, minlength=W.nodes)
        errors = np.abs(sums - 1.0)
        bad = np.flatnonzero(~(errors <= FLOAT_TOLERANCE * entries))
        if not bad.size:
            return None
        worst = int(bad[errors[bad].round(9).argmax()])  # a typo, rather than an earlier row with rounded weights
        return worst, float(sums[worst])
    common_denominator = math.lcm(*W.denominators)
    # A wrong sum is off by at least 1 / common. With few and small weights, that is far above the rounding of floats.
    floats_suffice = (
        ids.size < SMALL_MATRIX_ENTRIES and common_denominator < 10**8 and W.weight @ W.weight < SMALL_MATRIX_ENTRIES
    )
    if floats_suffice and W.sum_errors[error_index] <= FLOAT_TOLERANCE:
        return None
    # Use Python's abs, because NumPy's overflows for the smallest int64.
    max_numerator = max(abs(int(W.numerator.min())), int(W.numerator.max()))
    max_scaled_sum = max_numerator * common_denominator * ids.size
    # Python's integers are slow but never overflow. They are needed if one matrix has many different denominators.
    dtype: Any = np.int64 if max_scaled_sum < 2**62 else object
    scaled_sums = np.zeros(W.nodes, dtype=dtype)
    np.add.at(scaled_sums, ids, W.numerator.astype(dtype) * (common_denominator // W.denominator.astype(dtype)))
    (bad,) = (scaled_sums != common_denominator).nonzero()
    if not bad.size:
        return None
    first = int(bad[0])
    return first, Fraction(int(scaled_sums[first]), common_denominator)


def find_asymmetry(W: MixingMatrix) -> str | None:
    """Describe the first pair with W[i, j] != W[j, i], or return None if W is symmetric."""
    if W.nonzeros < SMALL_MATRIX_ENTRIES:
        order = np.argsort(W.source, kind="stable")  # the entries of the transpose, in their order
        pairs = ((W.source, W.target), (W.target, W.source), (W.weight, W.weight))
        if all((one[order] == other).all() for one, other in pairs):
            return None
    csr = W.to_csr()
    difference = csr - csr.T
    # Equal fractions are equal floats, so exact weights get no tolerance.
    tolerance = 0.0 if W.is_exact else FLOAT_TOLERANCE
    bad = np.abs(difference.data) > tolerance
    if not bad.any():
        return None
    rows, columns = difference.tocoo().coords
    i, j = min(zip(rows[bad].tolist(), columns[bad].tolist(), strict=True))
    return f"W[{i}, {j}] is {_format_entry(W, i, j)} and W[{j}, {i}] is {_format_entry(W, j, i)}"


def _format_entry(W: MixingMatrix, row: int, column: int) -> str:
    matches = np.flatnonzero((W.target == row) & (W.source == column))
    if not matches.size:
        return "0"
    return str(W.value(int(matches[0])))


def _doubly_stochastic_fault(W: MixingMatrix) -> str | None:
    fault = find_mixing_violation(W, "doubly-stochastic")
    if fault is None:
        return None
    return fault.removesuffix(", expected 1")


def find_negative_weight(W: MixingMatrix) -> str | None:
    """Describe the first negative weight, or return None if there is none."""
    bad = np.flatnonzero(W.weight < 0)
    if not bad.size:
        return None
    k = int(bad[0])
    return f"W[{W.target[k]}, {W.source[k]}] is {W.value(k)}"


FAULT_FINDERS = {
    "symmetric": find_asymmetry,
    "doubly_stochastic": _doubly_stochastic_fault,
    "nonnegative": find_negative_weight,
}
EXPECTED_TEXT_BY_PROPERTY = {"symmetric": "the same", "doubly_stochastic": "1", "nonnegative": "at least 0"}


def find_property_violation(rounds: Sequence[MixingMatrix], what: str) -> str | None:
    """Describe the first violation of a property in any round, or return None.

    `what` is "symmetric", "doubly_stochastic" or "nonnegative".
    """
    if isinstance(rounds, Trace) and not any(map(FAULT_FINDERS[what], rounds.blocks)):
        return None
    for t, W in enumerate(rounds):
        fault = FAULT_FINDERS[what](W)
        if fault is not None:
            return f"in round {t} {fault}"
    return None


def check_connected(rounds: Sequence[MixingMatrix], copies: int = 1) -> None:
    """Raise `ScheduleError` if some node's value can never reach another node, however often the rounds repeat."""
    try:
        require_connected(union_adjacency(rounds, rounds[0].nodes // copies))
    except GraphError as error:
        message = str(error)
        if len(rounds) != 1:
            message += f" in any of the {len(rounds)} rounds"
        raise ScheduleError(message) from None
