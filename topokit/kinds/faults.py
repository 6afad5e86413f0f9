"""Find the first place where rounds violate a required property, and the value found there.

Exact weights are summed in integers, without any tolerance. Floating-point sums get `TOLERANCE` per summed entry.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from fractions import Fraction
from typing import Any

import numpy as np

from topokit.errors import GraphError, ScheduleError
from topokit.graphs.messages import require_connected
from topokit.kinds import Mixing
from topokit.matrix import MixingMatrix
from topokit.matrix.trace import Trace, union_of

TOLERANCE = 1e-12
SMALL = 2000  # below this many entries, the fixed costs of SciPy and np.unique dominate


def mixing_fault(W: MixingMatrix, mixing: Mixing, copies: int = 1) -> str | None:
    """Describe a row or column of a round whose sum differs from what `mixing` requires, or return None."""
    if mixing == "push-pull":
        return _push_pull_fault(W, copies)
    for axis in ("row", "column"):
        if mixing in ("doubly-stochastic", f"{axis}-stochastic") and (fault := sum_fault(W, axis)) is not None:
            return f"{axis} {fault[0]} sums to {fault[1]}, expected 1"
    return None


def _push_pull_fault(W: MixingMatrix, copies: int) -> str | None:
    if copies != 2:
        return f"push-pull mixing needs 2 copies, found {copies}"
    n = W.nodes // 2
    across = np.flatnonzero((W.target < n) != (W.source < n))
    if across.size:
        k = int(across[0])
        return f"W[{W.target[k]}, {W.source[k]}] mixes the two copies, expected 0"
    for part, axis in (("pull", "row"), ("push", "column")):
        if (fault := sum_fault(push_pull_block(W, part), axis)) is not None:
            return f"{axis} {fault[0]} of the {part} part sums to {fault[1]}, expected 1"
    return None


def push_pull_block(W: MixingMatrix, part: str) -> MixingMatrix:
    """Return the diagonal block of a round that acts on the "pull" copies, or on the "push" copies."""
    n = W.nodes // 2
    chosen = (W.target < n) == (part == "pull")
    return W.between(n, W.target[chosen] % n, W.source[chosen] % n, chosen)


def sum_fault(W: MixingMatrix, axis: str) -> tuple[int, Fraction | float] | None:
    """Return the index and the sum of a row or column that does not sum to 1, or None.

    `axis` is "row" or "column". The result is the first such line for fractions, and the worst for floats.
    """
    ids = W.target if axis == "row" else W.source
    if ids.size < W.nodes:
        # Handle this case before allocating an array of length n, because a file may declare any number of nodes.
        present = np.unique(ids)
        gaps = np.flatnonzero(present != np.arange(present.size))
        return int(gaps[0]) if gaps.size else present.size, Fraction(0)
    if W.numerator is None or W.denominator is None:
        if W.sum_errors[axis != "row"] <= TOLERANCE:
            return None
        sums = np.bincount(ids, weights=W.weight, minlength=W.nodes)
        entries = np.bincount(ids, minlength=W.nodes)
        errors = np.abs(sums - 1.0)
        bad = np.flatnonzero(~(errors <= TOLERANCE * entries))
        if not bad.size:
            return None
        worst = int(bad[errors[bad].round(9).argmax()])  # a typo, rather than an earlier row with rounded weights
        return worst, float(sums[worst])
    common = math.lcm(*W.denominators)
    # A wrong sum is off by at least 1 / common. With few and small weights, that is far above the rounding of floats.
    floats_decide = ids.size < SMALL and common < 10**8 and W.weight @ W.weight < SMALL
    if floats_decide and W.sum_errors[axis != "row"] <= TOLERANCE:
        return None
    # Use Python's abs, because NumPy's overflows for the smallest int64.
    most = max(abs(int(W.numerator.min())), int(W.numerator.max())) * common * ids.size
    # Python's integers are slow but never overflow. They are needed if one matrix has many different denominators.
    dtype: Any = np.int64 if most < 2**62 else object
    exact = np.zeros(W.nodes, dtype=dtype)
    np.add.at(exact, ids, W.numerator.astype(dtype) * (common // W.denominator.astype(dtype)))
    (bad,) = (exact != common).nonzero()
    return (int(bad[0]), Fraction(int(exact[bad[0]]), common)) if bad.size else None


def symmetry_fault(W: MixingMatrix) -> str | None:
    """Describe the first pair with W[i, j] != W[j, i], or return None if W is symmetric."""
    if W.nonzeros < SMALL:
        order = np.argsort(W.source, kind="stable")  # the entries of the transpose, in their order
        pairs = ((W.source, W.target), (W.target, W.source), (W.weight, W.weight))
        if all((one[order] == other).all() for one, other in pairs):
            return None
    csr = W.to_csr()
    difference = csr - csr.T
    # Equal fractions are equal floats, so exact weights get no tolerance.
    bad = np.abs(difference.data) > (0.0 if W.is_exact else TOLERANCE)
    if not bad.any():
        return None
    i, j = min(zip(*(ids[bad].tolist() for ids in difference.tocoo().coords), strict=True))
    one, other = (np.flatnonzero((W.target == u) & (W.source == v)) for u, v in ((i, j), (j, i)))
    values = [str(W.value(int(at[0]))) if at.size else "0" for at in (one, other)]
    return f"W[{i}, {j}] is {values[0]} and W[{j}, {i}] is {values[1]}"


def _wrong_sum(W: MixingMatrix) -> str | None:
    fault = mixing_fault(W, "doubly-stochastic")
    return None if fault is None else fault.removesuffix(", expected 1")


def sign_fault(W: MixingMatrix) -> str | None:
    """Describe the first negative weight, or return None if there is none."""
    bad = np.flatnonzero(W.weight < 0)
    return f"W[{W.target[bad[0]]}, {W.source[bad[0]]}] is {W.value(int(bad[0]))}" if bad.size else None


PROPERTIES = {"symmetric": symmetry_fault, "doubly_stochastic": _wrong_sum, "nonnegative": sign_fault}
EXPECTED = {"symmetric": "the same", "doubly_stochastic": "1", "nonnegative": "at least 0"}


def first_fault(rounds: Sequence[MixingMatrix], what: str) -> str | None:
    """Describe the first violation of a property in any round, or return None.

    `what` is "symmetric", "doubly_stochastic" or "nonnegative".
    """
    if isinstance(rounds, Trace) and not any(map(PROPERTIES[what], rounds.blocks)):
        return None
    found = (f"in round {t} {fault}" for t, W in enumerate(rounds) if (fault := PROPERTIES[what](W)) is not None)
    return next(found, None)


def check_connected(rounds: Sequence[MixingMatrix], copies: int = 1) -> None:
    """Raise `ScheduleError` if some node's value can never reach another node, however often the rounds repeat."""
    try:
        require_connected(union_of(rounds, rounds[0].nodes // copies))
    except GraphError as error:
        over = "" if len(rounds) == 1 else f" in any of the {len(rounds)} rounds"
        raise ScheduleError(f"{error}{over}") from None
