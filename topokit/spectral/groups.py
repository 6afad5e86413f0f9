"""Translation-invariant matrices on a product of cyclic groups: a Fourier transform gives all eigenvalues.

Circulant matrices are invariant on a single cycle. Tori and hypercubes are invariant on products of cycles: W[i, j]
depends on the difference of i and j in mixed radix, digit by digit. This structure is detected from the matrix, not
from the name of the topology.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import islice
from math import prod
from typing import Any

import numpy as np
from scipy import sparse

from topokit.matrix import FloatArray, IntArray
from topokit.matrix.factors import divisors

MAX_PARTIAL_SHAPES = 4000  # maximum number of partial shapes that are tested on a few rows
MAX_SHAPES_TESTED = 8  # maximum number of shapes that are tested on the whole matrix


def translation_group_shape(W: sparse.csr_array) -> tuple[int, ...] | None:
    """Find sizes (a, b, ...) such that W is invariant under a shift of any digit of the node's number.

    Node i has the digits ``np.unravel_index(i, shape)``. A single cycle, (n,), is preferred. Weights must agree
    exactly. W must have sorted rows and no stored zeros.
    """
    n = W.shape[0]
    if n < 2 or W.nnz == 0 or not W.data.all():
        return None
    entries_per_row = W.nnz // n
    if (np.diff(W.indptr) != entries_per_row).any():
        return None
    first_row = _dense_first_row(W)
    block_size = max(1, 1_000_000 // entries_per_row)  # rows are compared in blocks to save memory
    for shape in islice(_candidate_group_shapes(W, first_row), MAX_SHAPES_TESTED):
        row_blocks = (np.arange(start, min(start + block_size, n)) for start in range(0, n, block_size))
        if all(_rows_are_shifts_of_first(W, first_row, shape, rows) for rows in row_blocks):
            return shape
    return None


def _dense_first_row(W: sparse.csr_array) -> FloatArray:
    return np.bincount(W.indices[: W.indptr[1]], W.data[: W.indptr[1]], W.shape[0]).astype(np.float64)


def _candidate_group_shapes(W: sparse.csr_array, first_row: FloatArray) -> Iterator[tuple[int, ...]]:
    """Yield candidate shapes, built depth first from the last digit to the first.

    A digit is accepted if shifting it by 1 and by -1 maps row 0 to the corresponding rows of W.
    """
    partial_shapes: list[tuple[int, ...]] = [(size,) for size in divisors(first_row.size)]
    for _ in range(MAX_PARTIAL_SHAPES):
        if not partial_shapes:
            return
        shape = partial_shapes.pop()
        size = shape[0]
        stride = prod(shape[1:])
        rest = first_row.size // prod(shape)
        if _rows_are_shifts_of_first(W, first_row, (rest, size, stride), stride * np.array([1, size - 1])):
            if rest == 1:
                yield shape
            partial_shapes += [(size, *shape) for size in divisors(rest)]


def _rows_are_shifts_of_first(
    W: sparse.csr_array, first_row: FloatArray, shape: tuple[int, ...], rows: IntArray
) -> bool:
    """Return whether the given rows equal row 0, shifted digit by digit according to `shape`."""
    columns, values = (entries.reshape(first_row.size, -1)[rows] for entries in (W.indices, W.data))
    difference = np.zeros(columns.shape, dtype=np.int64)
    stride = 1
    for size in reversed(shape):
        difference += (columns // stride - rows[:, None] // stride) % size * stride
        stride *= size
    return np.array_equal(first_row[difference], values)


def fourier_eigenvalues(W: sparse.csr_array, shape: tuple[int, ...]) -> Any:
    """Return the eigenvalue of each Fourier mode of a translation-invariant matrix, as an array of shape `shape`."""
    return np.fft.fftn(_dense_first_row(W).reshape(shape))


def fourier_phases(modes: Any, nodes: Any, shape: tuple[int, ...]) -> FloatArray:
    """Return the phase of each Fourier mode at each node, divided by 2 pi, shape (modes, nodes).

    The values lie between -1/2 and 1/2.
    """
    phases = np.zeros((len(modes), len(nodes)))
    digits = (np.unravel_index(numbers, shape) for numbers in (modes, nodes))
    for size, i, j in zip(shape, *digits, strict=True):
        phases += i[:, None] * j % size / size
    return np.asarray(phases - np.round(phases), dtype=np.float64)


def laplacian_fourier_eigenvalues(W: sparse.csr_array, shape: tuple[int, ...], modes: Any = None) -> FloatArray:
    """Return the Laplacian eigenvalues of a symmetric translation-invariant matrix, for the given Fourier modes.

    Each value is the row sum of W minus the mode's eigenvalue, computed without cancellation. Default: all modes.
    """
    mode_indices = np.arange(W.shape[0]) if modes is None else np.atleast_1d(modes)
    gaps = np.zeros(mode_indices.size)
    for column, weight in zip(W.indices[: W.indptr[1]], W.data, strict=False):
        gaps += 2 * weight * np.sin(np.pi * fourier_phases(mode_indices, [column], shape)[:, 0]) ** 2
    return gaps
