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

from topokit.kinds.faults import mixing_fault
from topokit.kinds.kind import Mixing, is_matrix, rounds_of
from topokit.matrix import MixingMatrix
from topokit.matrix.trace import Trace

SUM_ERROR = 2e-3  # the largest error of a sum that counts as rounding: enough for three decimals in a sparse row
ENTRY_ERROR = 5e-5  # the error of four decimals, which long rows may have in each entry
MAX_SUM_ERROR = 2e-2  # even in the longest rows, a larger error is a mistake
MAX_CG_STEPS = 5000
AXES: dict[Mixing, tuple[str, ...]] = {
    "doubly-stochastic": ("target", "source"),
    "column-stochastic": ("source",),
    "row-stochastic": ("target",),
}


def mixing_of(rounds: Sequence[MixingMatrix]) -> Mixing | None:
    """Return which sums are 1 up to rounding in all rounds, or None if neither rows nor columns are."""
    is_exact = all(W.is_exact for W in rounds)
    for mixing in AXES:
        if is_exact:  # fractions have no rounding errors
            sums_fit = all(mixing_fault(W, mixing) is None for W in rounds)
        else:
            sums_fit = all(_sum_error(W, mixing) is not None for W in rounds)
        if sums_fit:
            return mixing
    return None


def notes_on_sums(mixing: Mixing) -> list[str]:
    """Return the note for a user's weights of which only the rows or only the columns sum to 1."""
    if mixing == "doubly-stochastic":
        return []
    return [f"only the {mixing.partition('-')[0]}s sum to 1, so the weights were read as {mixing}"]


def repaired(W: MixingMatrix, mixing: Mixing) -> MixingMatrix:
    """Return W with its sums repaired if they are off by rounding, and otherwise W itself."""
    if mixing not in AXES or mixing_fault(W, mixing) is None:
        return W
    return unrounded(W, mixing)


def unrounded(W: MixingMatrix, mixing: Mixing) -> MixingMatrix:
    """Return the matrix that W is a rounded copy of, with a `note` on what changed; W itself if there is none.

    Examples
    --------
    >>> unrounded(MixingMatrix.from_matrix(np.full((3, 3), 0.3333)), "doubly-stochastic").note
    'weights were read as fractions, such as 0.3333 as 1/3'
    """
    if W.is_exact:
        return W
    error = _sum_error(W, mixing)
    if error is None:
        return W
    kept = _without_noise(W, mixing, error)
    found = _as_fractions(kept, mixing, error) or _with_exact_sums(kept, mixing)
    if found is None:
        return W
    dropped = W.nonzeros - kept.nonzeros
    notes = []
    if dropped:
        notes.append(f"{dropped} weights that were nearly 0 were set to 0")
    if found.note:
        notes.append(found.note)
    return replace(found, note="; ".join(notes))


def given_rounds(
    rounds: Any,
    change: Callable[[MixingMatrix, Mixing], MixingMatrix] = unrounded,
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


def _sum_error(W: MixingMatrix, mixing: Mixing) -> float | None:
    """Return the largest error of a sum, or None if it is too large for rounding."""
    if W.nonzeros < W.nodes:
        return None
    if mixing == "doubly-stochastic" and max(W.sum_errors) <= SUM_ERROR:  # the usual case, from cached sums
        return max(W.sum_errors)
    largest = 0.0
    for axis in AXES[mixing]:
        ids = getattr(W, axis)
        errors = np.abs(np.bincount(ids, weights=W.weight, minlength=W.nodes) - 1)
        allowed = np.clip(ENTRY_ERROR * np.bincount(ids, minlength=W.nodes), SUM_ERROR, MAX_SUM_ERROR)
        if not (errors <= allowed).all():
            return None
        largest = max(largest, float(errors.max()))
    return largest


def _without_noise(W: MixingMatrix, mixing: Mixing, error: float) -> MixingMatrix:
    """Drop the tiny weights that solvers leave where there is no edge, since each of them would be a message."""
    keep = np.abs(W.weight) >= np.clip(100 * error, 1e-8, 1e-4)
    if keep.all():
        return W
    kept = W.between(W.nodes, W.target[keep], W.source[keep], keep)
    # Small weights are real if together they matter, or if they are the only link between two parts of the graph.
    if _sum_error(kept, mixing) is None:
        return W
    if error < 1e-12 and _parts(kept) > 1 and _parts(W) == 1:
        return W
    return kept


def _parts(W: MixingMatrix) -> int:
    return int(csgraph.connected_components(W.to_csr(), connection="strong")[0])


def _as_fractions(W: MixingMatrix, mixing: Mixing, error: float) -> MixingMatrix | None:
    """Return W in simple fractions, if each weight is close to one and their sums are exactly 1."""
    # The coarser the rounding, the simpler a fraction must be to be credible.
    if error < 1e-12:
        largest, tolerance = 10_000, 1e-14
    elif error < 1e-5:
        largest, tolerance = 1000, 1e-6
    else:
        largest, tolerance = 100, max(error, ENTRY_ERROR)
    values, where = np.unique(W.weight, return_inverse=True)
    fractions = []
    for value in values.tolist():
        fraction = _nearest_fraction(value, largest)
        if not fraction or abs(value) > largest or abs(float(fraction) - value) > tolerance:
            return None
        fractions.append(fraction)
    over, under = np.array([fraction.as_integer_ratio() for fraction in fractions])[where].T
    exact = MixingMatrix.from_quotients(W.nodes, W.target, W.source, over, under)
    if mixing_fault(exact, mixing) is not None:
        return None
    pairs = zip(values.tolist(), fractions, strict=True)
    changed = [f"{value:.8g} as {fraction}" for value, fraction in pairs if _as_typed(value) != fraction]
    if not changed:
        return exact
    return replace(exact, note=f"weights were read as fractions, such as {changed[0]}")


@lru_cache(maxsize=4096)  # the rounds of a long sequence repeat a few weights
def _nearest_fraction(value: float, largest_denominator: int) -> Fraction:
    return Fraction(value).limit_denominator(largest_denominator)


@lru_cache(maxsize=4096)
def _as_typed(value: float) -> Fraction:
    return Fraction(f"{value:.12g}")


def _with_exact_sums(W: MixingMatrix, mixing: Mixing) -> MixingMatrix | None:
    """Change the weights slightly so that the sums are 1, without adding a message. Return None if that fails."""
    if mixing_fault(W, mixing) is None:
        return W
    if mixing == "doubly-stochastic":
        found = MixingMatrix.from_matrix(_doubly_stochastic(W.to_csr()))
    else:
        ids = getattr(W, AXES[mixing][0])
        found = MixingMatrix.from_entries(W.nodes, W.target, W.source, W.weight / np.bincount(ids, W.weight)[ids])
    change = float(abs(found.to_csr() - W.to_csr()).max())
    if mixing_fault(found, mixing) is not None or change > MAX_SUM_ERROR:
        return None
    return replace(found, note=f"weights were changed by at most {change:.1e}, so that they sum to 1")


def _doubly_stochastic(W: Any) -> Any:
    """Make each node send as much weight as it receives, and fill the rows up with self weights."""
    sent: Any = sparse.csr_array(W - sparse.diags_array(W.diagonal()))
    one_way = ((sent != 0) != (sent.T != 0)).nnz
    symmetric = not one_way and abs(sent - sent.T).max() < 3 * ENTRY_ERROR
    sent = (sent + sent.T) / 2 if symmetric else _balanced(sent)
    if W.min() >= 0:  # nonnegative weights must stay so, also where the self weight is 0
        sent = sent / max(1.0, sent.sum(axis=1).max())
        return sent + sparse.diags_array(np.maximum(1 - sent.sum(axis=1), 0))
    return sent + sparse.diags_array(1 - sent.sum(axis=1))


def _balanced(sent: Any) -> Any:
    """Make row sums equal to column sums by the least change: add |w_ij| (p_i - p_j), where p solves a Laplacian."""
    sizes = abs(sent)
    surplus = sent.sum(axis=0) - sent.sum(axis=1)
    laplacian: Any = csgraph.laplacian(sizes + sizes.T)
    solution, _ = cg(laplacian, surplus, rtol=0, atol=1e-13, maxiter=MAX_CG_STEPS)
    potential = sparse.diags_array(np.nan_to_num(solution))
    return sent + potential @ sizes - sizes @ potential
