"""Translation-invariant matrices on a product of cyclic groups: a Fourier transform gives all eigenvalues.

Circulant matrices are those of one cycle. Tori and hypercubes are those of products: W[i, j] depends on the difference
of i and j in mixed radix, digit by digit. That is read off the matrix, so that nothing rests on a name.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import islice
from typing import Any

import numpy as np
from scipy import sparse

from topokit.matrix import FloatArray
from topokit.matrix.factors import divisors

MAX_RADIXES = 4000  # sizes of digits that are tried on a few rows
MAX_SHAPES = 8  # shapes that are compared with the whole matrix


def group_shape(W: sparse.csr_array) -> tuple[int, ...] | None:
    """Find sizes (a, b, ...) such that W is invariant under a shift of any digit of the node's number.

    Node i has the digits ``np.unravel_index(i, shape)``. It is one cycle, (n,), where that is possible. Weights must
    agree exactly. W has sorted rows; with stored zeros no shape is found.
    """
    n = W.shape[0]
    if n < 2 or W.nnz == 0 or not W.data.all() or (np.diff(W.indptr) != W.nnz // n).any():
        return None
    return next((shape for shape in islice(_candidates(W), MAX_SHAPES) if _invariant(W, shape)), None)


def _row(W: sparse.csr_array, i: int) -> tuple[Any, Any]:
    own = slice(int(W.indptr[i]), int(W.indptr[i + 1]))
    return W.indices[own].astype(np.int64), W.data[own]


def _first_row(W: sparse.csr_array) -> FloatArray:
    return np.bincount(*_row(W, 0), minlength=W.shape[0]).astype(np.float64)


def _candidates(W: sparse.csr_array) -> Iterator[tuple[int, ...]]:
    """Build shapes from the last digit on: a shift of it has to turn row 0 into row 1, and so forth."""
    n = W.shape[0]
    first = _row(W, 0)
    left = MAX_RADIXES

    def fits(stride: int, size: int) -> bool:
        columns, values = first
        for turn in {1, size - 1}:
            digit = columns // stride % size
            moved = columns + ((digit + turn) % size - digit) * stride
            order = np.argsort(moved)
            others, weights = _row(W, turn * stride)
            if not (np.array_equal(moved[order], others) and np.array_equal(values[order], weights)):
                return False
        return True

    def extend(stride: int, shape: tuple[int, ...]) -> Iterator[tuple[int, ...]]:
        nonlocal left
        if stride == n:
            yield shape
            return
        for size in reversed(divisors(n // stride)):
            left -= 1
            if left < 0:
                return
            if fits(stride, size):
                yield from extend(stride * size, (size, *shape))

    return extend(1, ())


def _invariant(W: sparse.csr_array, shape: tuple[int, ...]) -> bool:
    """Compare every entry with that of row 0 at the same difference."""
    n = W.shape[0]
    width = W.nnz // n
    expected = _first_row(W)
    for start in range(0, n, block := max(1, 1_000_000 // width)):
        own = slice(start * width, min(start + block, n) * width)
        source = W.indices[own].astype(np.int64)
        target = start + np.arange(source.size) // width
        difference = np.zeros_like(source)
        stride = 1
        for size in reversed(shape):
            difference += (source // stride - target // stride) % size * stride
            stride *= size
        if not np.array_equal(expected[difference], W.data[own]):
            return False
    return True


def group_symbol(W: sparse.csr_array, shape: tuple[int, ...]) -> Any:
    """Return the eigenvalues of an invariant matrix at all Fourier modes, an array of the given shape."""
    return np.fft.fftn(_first_row(W).reshape(shape))


def turns(modes: Any, nodes: Any, shape: tuple[int, ...]) -> FloatArray:
    """Return the angles of Fourier modes at nodes, as parts of a whole turn from -1/2 to 1/2, shape (modes, nodes)."""
    result = np.zeros((len(modes), len(nodes)))
    digits = (np.unravel_index(numbers, shape) for numbers in (modes, nodes))
    for size, i, j in zip(shape, *digits, strict=True):
        result += i[:, None] * j % size / size
    return np.asarray(result - np.round(result), dtype=np.float64)


def laplacian_modes(W: sparse.csr_array, shape: tuple[int, ...], modes: Any = None) -> FloatArray:
    """Return the row sum less the eigenvalue of all or some modes of a symmetric matrix, accurate where it is tiny."""
    chosen = np.arange(W.shape[0]) if modes is None else np.atleast_1d(modes)
    gaps = np.zeros(chosen.size)
    for column, weight in zip(*_row(W, 0), strict=True):
        gaps += 2 * weight * np.sin(np.pi * turns(chosen, [column], shape)[:, 0]) ** 2
    return gaps
