"""Undo the rounding in a user's mixing matrices: recognise fractions, and repair sums that are nearly 1.

Solvers, float32 and printed decimals all give sums that are slightly off. Used as they are, such weights would scale
the model a little in every round.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace
from fractions import Fraction
from functools import lru_cache
from typing import Any

import numpy as np
from scipy import sparse
from scipy.sparse import csgraph
from scipy.sparse.linalg import cg

from topokit.kinds.faults import Mixing, find_mixing_violation
from topokit.kinds.kind import is_matrix, rounds_of
from topokit.matrix import MixingMatrix
from topokit.matrix.trace import Trace

# The largest error of a sum that counts as rounding: enough for three decimals in a sparse row.
SHORT_ROW_SUM_TOLERANCE = 2e-3
ENTRY_ROUNDING_ERROR = 5e-5  # the error of four decimals, which long rows may have in each entry
MAX_SUM_ERROR = 2e-2  # even in the longest rows, a larger error is a mistake
MAX_CG_STEPS = 5000
SUMMED_AXES: dict[Mixing, tuple[str, ...]] = {
    "doubly-stochastic": ("target", "source"),
    "column-stochastic": ("source",),
    "row-stochastic": ("target",),
}


def detect_mixing(rounds: Sequence[MixingMatrix]) -> Mixing | None:
    """Return which sums are 1 up to rounding in all rounds, or None if neither rows nor columns are."""
    is_exact = all(W.is_exact for W in rounds)
    for mixing in SUMMED_AXES:
        if is_exact:  # fractions have no rounding errors
            sums_fit = all(find_mixing_violation(W, mixing) is None for W in rounds)
        else:
            sums_fit = all(_sum_rounding_error(W, mixing) is not None for W in rounds)
        if sums_fit:
            return mixing
    return None


def notes_on_sums(mixing: Mixing) -> list[str]:
    """Return the note for a user's weights of which only the rows or only the columns sum to 1."""
    if mixing == "doubly-stochastic":
        return []
    return [f"only the {mixing.partition('-')[0]}s sum to 1, so the weights were read as {mixing}"]


def repair_if_sums_differ(W: MixingMatrix, mixing: Mixing) -> MixingMatrix:
    """Return W with its sums repaired if they are off by rounding, and otherwise W itself."""
    if mixing not in SUMMED_AXES or find_mixing_violation(W, mixing) is None:
        return W
    return undo_rounding(W, mixing)


def undo_rounding(W: MixingMatrix, mixing: Mixing) -> MixingMatrix:
    """Return the matrix that W is a rounded copy of, with a `note` on what changed; W itself if there is none.

    Examples
    --------
    >>> undo_rounding(MixingMatrix.from_matrix(np.full((3, 3), 0.3333)), "doubly-stochastic").note
    'weights were read as fractions, such as 0.3333 as 1/3'
    """
    if W.is_exact:
        return W
    error = _sum_rounding_error(W, mixing)
    if error is None:
        return W
    pruned = _drop_tiny_weights(W, mixing, error)
    corrected = _snap_to_fractions(pruned, mixing, error) or _repair_sums(pruned, mixing)
    if corrected is None:
        return W
    num_dropped = W.nonzeros - pruned.nonzeros
    notes = []
    if num_dropped:
        notes.append(f"{num_dropped} weights that were nearly 0 were set to 0")
    if corrected.note:
        notes.append(corrected.note)
    return replace(corrected, note="; ".join(notes))


def convert_user_rounds(
    rounds: Any,
    change: Callable[[MixingMatrix, Mixing], MixingMatrix] = undo_rounding,
    mixing: Mixing = "doubly-stochastic",
) -> Sequence[MixingMatrix]:
    """Convert one matrix or several to rounds, and apply `change` to the arrays. A `MixingMatrix` is used as it is."""
    if isinstance(rounds, Trace):
        return rounds
    given = [rounds] if is_matrix(rounds) else list(rounds)
    matrices = []
    for original, W in zip(given, rounds_of(given), strict=True):
        if W is original:
            matrices.append(W)
        else:
            matrices.append(change(W, mixing))
    return matrices


def notes_on_rounding(rounds: Sequence[MixingMatrix]) -> list[str]:
    """Return the notes of the first few rounds that were changed."""
    if isinstance(rounds, Trace):
        return []
    if len(rounds) == 1:
        return [W.note for W in rounds if W.note]
    notes = [f"round {t}: {W.note}" for t, W in enumerate(rounds) if W.note]
    if len(notes) <= 3:
        return notes
    return [*notes[:2], f"{len(notes) - 2} more rounds were changed in these ways"]


def _sum_rounding_error(W: MixingMatrix, mixing: Mixing) -> float | None:
    """Return the largest error of a sum, or None if it is too large for rounding."""
    if W.nonzeros < W.nodes:
        return None
    if (
        mixing == "doubly-stochastic" and max(W.sum_errors) <= SHORT_ROW_SUM_TOLERANCE
    ):  # the usual case, from cached sums
        return max(W.sum_errors)
    largest = 0.0
    for axis in SUMMED_AXES[mixing]:
        ids = getattr(W, axis)
        errors = np.abs(np.bincount(ids, weights=W.weight, minlength=W.nodes) - 1)
        allowed = np.clip(
            ENTRY_ROUNDING_ERROR * np.bincount(ids, minlength=W.nodes), SHORT_ROW_SUM_TOLERANCE, MAX_SUM_ERROR
        )
        if not (errors <= allowed).all():
            return None
        largest = max(largest, float(errors.max()))
    return largest


def _drop_tiny_weights(W: MixingMatrix, mixing: Mixing, error: float) -> MixingMatrix:
    """Drop the tiny weights that solvers leave where there is no edge, since each of them would be a message."""
    keep = np.abs(W.weight) >= np.clip(100 * error, 1e-8, 1e-4)
    if keep.all():
        return W
    pruned = W.between(W.nodes, W.target[keep], W.source[keep], keep)
    # Small weights are real if together they matter, or if they are the only link between two parts of the graph.
    if _sum_rounding_error(pruned, mixing) is None:
        return W
    if error < 1e-12 and _count_components(pruned) > 1 and _count_components(W) == 1:
        return W
    return pruned


def _count_components(W: MixingMatrix) -> int:
    return int(csgraph.connected_components(W.to_csr(), connection="strong")[0])


def _snap_to_fractions(W: MixingMatrix, mixing: Mixing, error: float) -> MixingMatrix | None:
    """Return W in simple fractions, if each weight is close to one and their sums are exactly 1."""
    # The coarser the rounding, the simpler a fraction must be to be credible.
    if error < 1e-12:
        max_denominator, tolerance = 10_000, 1e-14
    elif error < 1e-5:
        max_denominator, tolerance = 1000, 1e-6
    else:
        max_denominator, tolerance = 100, max(error, ENTRY_ROUNDING_ERROR)
    values, value_index = np.unique(W.weight, return_inverse=True)
    fractions = []
    for value in values.tolist():
        fraction = _nearest_fraction(value, max_denominator)
        if not fraction or abs(value) > max_denominator or abs(float(fraction) - value) > tolerance:
            return None
        fractions.append(fraction)
    numerators, denominators = np.array([fraction.as_integer_ratio() for fraction in fractions])[value_index].T
    exact = MixingMatrix.from_quotients(W.nodes, W.target, W.source, numerators, denominators)
    if find_mixing_violation(exact, mixing) is not None:
        return None
    pairs = zip(values.tolist(), fractions, strict=True)
    changes = [f"{value:.8g} as {fraction}" for value, fraction in pairs if _decimal_as_fraction(value) != fraction]
    if not changes:
        return exact
    return replace(exact, note=f"weights were read as fractions, such as {changes[0]}")


@lru_cache(maxsize=4096)  # the rounds of a long sequence repeat a few weights
def _nearest_fraction(value: float, largest_denominator: int) -> Fraction:
    return Fraction(value).limit_denominator(largest_denominator)


@lru_cache(maxsize=4096)
def _decimal_as_fraction(value: float) -> Fraction:
    return Fraction(f"{value:.12g}")


def _repair_sums(W: MixingMatrix, mixing: Mixing) -> MixingMatrix | None:
    """Change the weights slightly so that the sums are 1, without adding a message. Return None if that fails."""
    if find_mixing_violation(W, mixing) is None:
        return W
    if mixing == "doubly-stochastic":
        corrected = MixingMatrix.from_matrix(_make_doubly_stochastic(W.to_csr()))
    else:
        ids = getattr(W, SUMMED_AXES[mixing][0])
        corrected = MixingMatrix.from_entries(W.nodes, W.target, W.source, W.weight / np.bincount(ids, W.weight)[ids])
    change = float(abs(corrected.to_csr() - W.to_csr()).max())
    if find_mixing_violation(corrected, mixing) is not None or change > MAX_SUM_ERROR:
        return None
    return replace(corrected, note=f"weights were changed by at most {change:.1e}, so that they sum to 1")


def _make_doubly_stochastic(W: Any) -> Any:
    """Make each node send as much weight as it receives, and fill the rows up with self weights."""
    off_diagonal: Any = sparse.csr_array(W - sparse.diags_array(W.diagonal()))
    one_way = ((off_diagonal != 0) != (off_diagonal.T != 0)).nnz
    symmetric = not one_way and abs(off_diagonal - off_diagonal.T).max() < 3 * ENTRY_ROUNDING_ERROR
    off_diagonal = (off_diagonal + off_diagonal.T) / 2 if symmetric else _balance_row_and_column_sums(off_diagonal)
    if W.min() >= 0:  # nonnegative weights must stay so, also where the self weight is 0
        off_diagonal = off_diagonal / max(1.0, off_diagonal.sum(axis=1).max())
        return off_diagonal + sparse.diags_array(np.maximum(1 - off_diagonal.sum(axis=1), 0))
    return off_diagonal + sparse.diags_array(1 - off_diagonal.sum(axis=1))


def _balance_row_and_column_sums(off_diagonal: Any) -> Any:
    """Make row sums equal to column sums by the least change: add |w_ij| (p_i - p_j), where p solves a Laplacian."""
    magnitudes = abs(off_diagonal)
    surplus = off_diagonal.sum(axis=0) - off_diagonal.sum(axis=1)
    laplacian: Any = csgraph.laplacian(magnitudes + magnitudes.T)
    solution, _ = cg(laplacian, surplus, rtol=0, atol=1e-13, maxiter=MAX_CG_STEPS)
    potential = sparse.diags_array(np.nan_to_num(solution))
    return off_diagonal + potential @ magnitudes - magnitudes @ potential
