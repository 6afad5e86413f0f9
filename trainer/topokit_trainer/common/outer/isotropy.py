"""Isotropic outer gradients: each matrix G = U S Vᵀ becomes mean(S) U Vᵀ; vectors and embeddings stay.

That shortens a matrix by a factor that depends on the task, so the outer learning rate must be tuned. It also nearly
erases the few large directions in which a fine-tuning makes its progress. The halfway form avoids both: it replaces S
by S + rms(S), and scales the result back to the Frobenius norm of G. It also leaves the zeros of G unchanged, so that
pruned or masked weights do not move. `scaled_halfway_`, the step of ``auto``, adapts this form to unscaled data.

A convolution is one matrix with a row for each output channel. Stacked experts are one matrix each.

Singular values below `SINGULAR_VALUE_FLOOR` times the Frobenius norm are not raised all the way, and zeros stay zeros.
Their singular vectors are rounding noise, which replicas would not agree on. So on every device, U Vᵀ stands for U f(S
/ ||G||) Vᵀ, with f(s) = min(1, s / `SINGULAR_VALUE_FLOOR`).

IsoLoCo: arXiv:2607.03011.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable, Sequence
from functools import partial
from math import sqrt
from typing import Any

import torch
from torch import Tensor

from topokit_trainer.common.batches import (
    batches_of,
    cat_or_single,
    group_by,
    stack_column_ranges,
    unstack_column_ranges_,
)
from topokit_trainer.common.parameters.layout import Layout, ParameterEntry
from topokit_trainer.common.precision import full_precision

SINGULAR_VALUE_FLOOR = 1e-3  # errors are raised by up to its inverse, so products need `full_precision`
MIN_NORM = 1e-18  # of a row or column; the squares of smaller values underflow in float32
SMALL_NORM_FRACTION = 1 / 3  # of the mean norm; rows and columns below this keep their scale
MAX_THIN_MATRIX_ROWS = 16  # rows; a CPU transposes such matrices faster than it loops over their short columns
MAX_FLOAT32_ERROR = 0.005  # the relative error that is accepted from eigenvalues in float32

# The Newton-Schulz iterations:
# They raise `SINGULAR_VALUE_FLOOR` to about this value, with all smaller values in proportion.
LINEAR_PHASE_TARGET = 0.1
CORNER_RELATIVE_WIDTH = 0.04  # they round off the corner of f within this fraction of `SINGULAR_VALUE_FLOOR`
NEWTON_SCHULZ_TOLERANCE = 1e-3  # of the values that they raise to 1
MAX_SINGULAR_VALUE = 1.01  # they accept singular values up to this, because rounding can lift a value above 1


def make_isotropic_(
    gradients: list[Tensor], layout: Layout, momenta: Sequence[Tensor] = (), weights: Sequence[Tensor] = ()
) -> None:
    """Equalize the singular values of every matrix in `gradients`, in place and separately for each node.

    If a matrix is sharded, all ranks that hold its shards must call this.

    Parameters
    ----------
    momenta, weights : sequence of Tensor
        The outer momentum and the slow weights, in the shapes of `gradients`. With them, the step is `scaled_halfway_`,
        and not `isotropic`.
    """

    def batching_key(entry: ParameterEntry) -> Hashable:
        if gradients[entry.stack].device.type == "cpu":  # transposing would take longer than a second call
            return matrix_batch_key(entry)
        return entry.stack, entry.matrices, *sorted(matrix_shape(entry))

    for group in group_by((entry for entry in layout.entries if entry.matrices), batching_key):
        stack = gradients[group[0].stack]
        for entries in batches_of(group, group[0].parameter.numel(), stack):
            forms = list(group_by(entries, matrix_batch_key))
            step: Callable[[Tensor], Tensor] = isotropic
            if momenta:
                V = _wide_matrices(momenta[group[0].stack], forms)
                W = _wide_matrices(weights[group[0].stack], forms)
                step = partial(scaled_halfway_, V=V, W=W)
            _apply_to_batches_([MatrixBatch(stack, alike) for alike in forms], step)


def _wide_matrices(stack: Tensor, forms: Sequence[Sequence[ParameterEntry]]) -> Tensor:
    """Return the matrices of some parameters as one batch, in the order and shape of `_apply_to_batches_`."""
    return cat_or_single([_transpose_if_tall(MatrixBatch(stack, alike).matrices) for alike in forms])


def _apply_to_batches_(batches: Sequence[MatrixBatch], function: Callable[[Tensor], Tensor]) -> None:
    """Apply `function` to all batches in one call. Their matrices have the same shape, or its transpose."""
    wide = [_transpose_if_tall(batch.matrices) for batch in batches]
    results = function(cat_or_single(wide)).split_with_sizes([len(G) for G in wide])
    for batch, G, result in zip(batches, wide, results, strict=True):
        G.copy_(result)
        batch.write_back()


def _transpose_if_tall(G: Tensor) -> Tensor:
    """Return a view of the matrices that has no more rows than columns."""
    if G.shape[1] > G.shape[2]:
        return G.mT
    return G


def scaled_halfway_(G: Tensor, V: Tensor, W: Tensor) -> Tensor:
    """Return the directions of ``auto`` for wide outer gradients G, their momentum V and their slow weights W.

    G may be overwritten.

    Isotropy alone would move the weights of a large input as far as those of a small one. So the halfway form is taken
    after enlarging the small columns and then the small rows (see `SMALL_NORM_FRACTION`), and these are shrunk again
    afterwards. Scaling all rows and columns would keep the largest ones large, which makes the outer momentum unstable
    with SGD.

    A row or column that points against its momentum corrects an overshoot, and turning it can make the momentum
    unstable. One that points along it is steady progress, which turning would slow down. The change of each entry is
    therefore multiplied by a weight for its row and one for its column: 1 - cos² against the momentum, and 1 - cos⁴
    along it, because a slight alignment is usual where isotropy helps.

    The weights of a large input must stay small. Adam moves them as far as any others, so their outer gradient does not
    show this, and turning it adds noise where the loss is most sensitive. So the change also shrinks in the small rows
    and columns of W, with the square of their norm.

    Examples
    --------
    >>> G = torch.tensor([[[2.0, 0.01], [1.0, 0.02]]])
    >>> W = torch.ones_like(G)
    >>> scaled_halfway_(G.clone(), 0 * G, W)[0, 0], scaled_halfway_(G.clone(), -G, W)[0, 0]
    (tensor([ 2.0474, -0.0128]), tensor([2.0000, 0.0100]))
    """
    if G.is_cpu and G.shape[1] <= MAX_THIN_MATRIX_ROWS:
        G = G.contiguous()
        V = V.contiguous()
        W = W.contiguous()
    with torch.autocast("cuda" if G.is_cuda else "cpu", enabled=False), full_precision():
        norms = _row_and_column_dots(G, G).sqrt_()
        cosines = (
            _row_and_column_dots(G, V).div_(norms).div_(_row_and_column_dots(V, V).sqrt_()).nan_to_num_(0.0, 0.0, 0.0)
        )
        weights = (1 - torch.where(cosines < 0, cosines, cosines.square()).square_()).clamp_(min=0)
        row_weights, column_weights = weights.split_with_sizes(G.shape[1:], dim=2)
        row_weights.mul_(_smallness_factors(torch.linalg.vector_norm(W, dim=2).unsqueeze(1)))
        column_weights.mul_(_smallness_factors(torch.linalg.vector_norm(W, dim=1).unsqueeze(1)))
        columns = norms[..., G.shape[1] :]
        P = _scaled_polar_factor(G, _divisors_from_norms(columns))
        change = _scale_to_norm_(P.add_(G), torch.linalg.matrix_norm(columns, keepdim=True)).sub_(G)
        return G.addcmul_(change.mul_(row_weights.mT), column_weights)


def _smallness_factors(norms: Tensor) -> Tensor:
    """Return 1 for most rows or columns, and for a small one its squared norm relative to the limit of small norms."""
    limit = norms.mean((1, 2), keepdim=True).mul_(SMALL_NORM_FRACTION)
    return norms.div_(limit).nan_to_num_(1.0).clamp_(max=1).square_()  # in a matrix of zeros, none is small


def _row_and_column_dots(A: Tensor, B: Tensor) -> Tensor:
    """Return the inner products of the rows, followed by those of the columns; shape (matrices, 1, rows + columns)."""
    products = A * B
    return torch.cat([products.sum(2), products.sum(1)], dim=1).unsqueeze(1)


def _divisors_from_norms(norms: Tensor) -> Tensor:
    """Return the divisors of rows or columns: its own norm for a small one, and the same number for all others."""
    return torch.minimum(norms, norms.mean((1, 2), keepdim=True).mul_(SMALL_NORM_FRACTION)).clamp_(min=MIN_NORM)


def _scaled_polar_factor(G: Tensor, columns: Tensor) -> Tensor:
    """Write G as diag(rows) X diag(columns), where X has no small rows. Replace X by its polar factor of equal norm."""
    norms = (G / columns).square_().sum(2, keepdim=True).sqrt_()
    rows = _divisors_from_norms(norms)
    rows.mul_(torch.linalg.matrix_norm(norms.div_(rows), keepdim=True))  # the norm of X must be 1
    polar: Callable[[Tensor], Tensor] = polar_by_newton_schulz
    if G.is_cpu:
        polar = partial(polar_by_eigenvalues, transposed=G.stride(1) == 1)
    P = polar((G / columns).div_(rows).nan_to_num_(0.0, 0.0, 0.0))
    P.mul_(torch.ne(G, 0, out=torch.empty_like(G)))  # on a CPU, this is much faster than a Boolean mask
    return P.mul_(rows / torch.linalg.matrix_norm(P, keepdim=True).clamp_(min=MIN_NORM)).mul_(columns)


def isotropic(G: Tensor) -> Tensor:
    """Return mean(S) U Vᵀ for each matrix in a batch, where U S Vᵀ is the matrix's singular value decomposition.

    Examples
    --------
    >>> G = torch.tensor([[[7.0, 0.0], [0.0, 1.0]]])
    >>> isotropic(G)[0].diag()
    tensor([4., 4.])
    """
    if G.shape[1] > G.shape[2]:
        return isotropic(G.mT).mT
    with torch.autocast("cuda" if G.is_cuda else "cpu", enabled=False), full_precision():
        norm = torch.linalg.matrix_norm(G, keepdim=True)
        P = _polar_factor(G, norm)
    return P.mul_((P * G).sum((1, 2), keepdim=True) / G.shape[1])  # <U Vᵀ, G> is the sum of S


def _scale_to_norm_(X: Tensor, norm: Tensor) -> Tensor:
    """Scale each matrix to its Frobenius norm in `norm`, in place. A matrix of zeros is left unchanged."""
    current_norm = torch.linalg.matrix_norm(X, keepdim=True)
    return X.mul_(torch.where(current_norm > 0, norm / current_norm, 1.0))


def _polar_factor(G: Tensor, norm: Tensor) -> Tensor:
    X = (G / norm).nan_to_num_(0.0, 0.0, 0.0)
    return polar_by_eigenvalues(X) if G.is_cpu else polar_by_newton_schulz(X)


def polar_by_eigenvalues(X: Tensor, *, transposed: bool = False) -> Tensor:
    """Return U f(S) Vᵀ of wide matrices of norm 1 from the eigenvalues of X Xᵀ: the fastest way on a CPU.

    In float32, their errors can be as large as `SINGULAR_VALUE_FLOOR`². Where that matters, they are computed again in
    float64. With `transposed`, the result is stored by columns. If X is too, operations on both are several times
    faster.
    """
    squares, U = _gram_eigh(X)
    for index in torch.nonzero(_estimate_polar_errors(squares) > MAX_FLOAT32_ERROR).flatten().tolist():
        squares[index], U[index] = _gram_eigh(X[index].double())
    root = _inverse_square_root(squares, U)
    if transposed:
        return (X.mT @ root.mT).mT
    return root @ X


def _gram_eigh(X: Tensor) -> tuple[Tensor, Tensor]:
    """Return the ascending eigenvalues of X Xᵀ, and its eigenvectors."""
    squares, U = torch.linalg.eigh(X @ X.mT)
    return squares, U


def _estimate_polar_errors(squares: Tensor) -> Tensor:
    """Estimate the relative error of each polar factor, if each eigenvalue is off by a rounding of the largest one."""
    divisors = squares.clamp(min=SINGULAR_VALUE_FLOOR**2)
    weights = squares.clamp(min=0) / divisors  # f(s)²
    errors: Tensor = torch.finfo(squares.dtype).eps * squares[:, -1:] / divisors
    return ((weights * errors.square()).sum(1) / weights.sum(1)).sqrt()


def _inverse_square_root(squares: Tensor, U: Tensor) -> Tensor:
    """Return max(X Xᵀ, `SINGULAR_VALUE_FLOOR`²)^(-1/2), given the eigenvalues and eigenvectors of X Xᵀ."""
    return (U * squares.clamp(min=SINGULAR_VALUE_FLOOR**2).rsqrt().unsqueeze(1)) @ U.mT


def polar_by_newton_schulz(X: Tensor) -> Tensor:
    """Return U f(S) Vᵀ of wide matrices of norm 1, using only matrix products, which never wait for a GPU.

    The first iterations give Y, whose singular values are `floor` times s / `SINGULAR_VALUE_FLOOR` where s is below
    `SINGULAR_VALUE_FLOOR`, and at least `floor` elsewhere. The result is Y / `floor` in the first kind of directions,
    and the polar factor of Y in the second. The sign of Y Yᵀ - `floor`² I tells the two apart. It may be inexact near
    `floor`, where both agree.
    """
    Y, floor = _newton_schulz(X, SINGULAR_VALUE_FLOOR, LINEAR_PHASE_TARGET)
    del X  # as large as the largest matrix of a model
    polar, _ = _newton_schulz(Y, floor, 1 - NEWTON_SCHULZ_TOLERANCE)
    sign, _ = _newton_schulz(
        _add_to_diagonal_(Y @ Y.mT, -(floor**2)), 2 * CORNER_RELATIVE_WIDTH * floor**2, 1 - NEWTON_SCHULZ_TOLERANCE
    )
    _add_to_diagonal_(sign, 1)  # twice the projection onto the second kind
    return Y.baddbmm_(sign, polar.sub_(Y, alpha=1 / floor), beta=1 / floor, alpha=0.5)


def _add_to_diagonal_(A: Tensor, number: float) -> Tensor:
    """Add a multiple of the identity to each matrix, in place."""
    A.diagonal(dim1=1, dim2=2).add_(number)
    return A


def _newton_schulz(X: Tensor, least: float, goal: float) -> tuple[Tensor, float]:
    """Raise the singular values from `least` to 1 to at least `goal`. Also return the value that `least` has become.

    An iteration maps each singular value s to p(a s), where p(x) = (3 x - x³) / 2. The factor a is chosen so that both
    ends of the interval [`least`, `MAX_SINGULAR_VALUE`] map to the same value, which narrows the interval fastest.
    """
    while least < goal:
        a = sqrt(3 / (MAX_SINGULAR_VALUE**2 + MAX_SINGULAR_VALUE * least + least**2))
        X = torch.baddbmm(X, X @ X.mT, X, beta=1.5 * a, alpha=-0.5 * a**3)
        least = 1.5 * a * least - 0.5 * (a * least) ** 3
    return X, least


def matrix_batch_key(entry: ParameterEntry) -> Hashable:
    """Return what the parameters of a `MatrixBatch` must have in common. All ranks of a mesh get the same groups."""
    parameter = entry.parameter
    sharding = None
    if hasattr(parameter, "placements"):
        sharding = (parameter.device_mesh, parameter.placements)
    return entry.stack, entry.matrices, parameter.shape, parameter.stride(), parameter.is_complex(), sharding


def matrix_shape(entry: ParameterEntry) -> tuple[int, int]:
    """Return the rows and columns of each of a parameter's matrices. A complex number takes two columns."""
    parameter = entry.parameter
    if entry.matrices > 1:  # the first dimension counts the matrices
        rows = parameter.shape[1]
    else:
        rows = parameter.shape[0]
    numbers = parameter.numel()
    if parameter.is_complex():
        numbers *= 2
    return rows, numbers // (entry.matrices * rows)


class MatrixBatch:
    """The matrices of parameters with the same `matrix_batch_key`. All ranks that hold their shards must create it.

    Attributes
    ----------
    matrices : Tensor
        The unsharded matrices of all parameters and nodes, shape (count, rows, columns). Change them in place, and then
        call `write_back`.
    """

    def __init__(self, stack: Tensor, entries: Sequence[ParameterEntry]) -> None:
        first = entries[0]
        self._stack = stack
        self._ranges = [entry.columns for entry in entries]
        self._template = first.parameter
        self._is_sharded = hasattr(self._template, "placements")
        self._flat = stack_column_ranges(stack, self._ranges)
        strides = (self._flat.stride(0), *first.local.stride())
        self._local = self._flat.as_strided((len(self._flat), *first.local.shape), strides)
        if self._is_sharded:
            self._whole = _gather_shards(self._local, self._template)
        else:
            self._whole = self._local
        self.matrices = self._whole.reshape(-1, *matrix_shape(first))

    def write_back(self) -> None:
        """Write `matrices` to the stack."""
        whole = self.matrices.view(self._whole.shape)
        if self._is_sharded:
            self._local.copy_(_take_local_shards(whole, self._template))
        elif whole.data_ptr() != self._local.data_ptr():  # reshaping has copied it, as for channels_last
            self._local.copy_(whole)
        unstack_column_ranges_(self._stack, self._ranges, self._flat)


# In these two functions, the batch becomes the last dimension, so that the parameter's placements apply unchanged.


def _gather_shards(shards: Tensor, like: Any) -> Tensor:
    """Return a batch of whole tensors from this rank's shards, which are placed like the distributed tensor `like`."""
    from torch.distributed.tensor import DTensor  # imported here because the import takes a second

    outline = torch.empty((*like.shape, len(shards)), device="meta")
    local = shards.movedim(0, -1).contiguous()
    batch = DTensor.from_local(local, like.device_mesh, like.placements, shape=outline.shape, stride=outline.stride())
    return batch.full_tensor().movedim(-1, 0).contiguous()


def _take_local_shards(whole: Tensor, like: Any) -> Tensor:
    """Invert `_gather_shards`, without communicating."""
    from torch.distributed.tensor import DTensor

    batch = DTensor.from_local(whole.movedim(0, -1).contiguous(), like.device_mesh)
    return batch.redistribute(like.device_mesh, like.placements).to_local().movedim(-1, 0)
