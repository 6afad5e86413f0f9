"""Isotropic outer gradients: each matrix G = U S Vᵀ becomes mean(S) U Vᵀ; vectors and embeddings stay.

That shortens a matrix by a factor that depends on the task, so the outer learning rate must be tuned. It also nearly
erases the few large directions in which a fine-tuning makes its progress. The `halfway` form avoids both: it replaces S
by S + rms(S), and scales the result back to the Frobenius norm of G. It also leaves the zeros of G unchanged, so that
pruned or masked weights do not move.

A convolution is one matrix with a row for each output channel. Stacked experts are one matrix each.

Singular values below `FLOOR` times the Frobenius norm are not raised all the way, and zeros stay zeros. Their singular
vectors are rounding noise, which replicas would not agree on.

IsoLoCo: arXiv:2607.03011.
"""

from __future__ import annotations

from functools import partial
from math import sqrt

import torch
from torch import Tensor

from topokit_trainer.common.parameters.layout import Layout

FLOOR = 1e-3
TOLERANCE = 0.02  # of singular values after Newton-Schulz iterations


def make_isotropic_(gradients: list[Tensor], layout: Layout, *, halfway: bool = False) -> None:
    """Equalize the singular values of every matrix in `gradients`, in place and separately for each node.

    If a matrix is sharded, all ranks that hold its shards must call this.
    """
    for entry in layout.entries:
        if entry.matrices:
            entry.transform_(gradients, partial(_each_matrix, count=entry.matrices, halfway=halfway))


def _each_matrix(whole: Tensor, count: int, halfway: bool) -> Tensor:
    """Make each of the `count` matrices in each row of a tensor isotropic."""
    batch = whole.flatten(0, 1) if count > 1 else whole
    return isotropic(batch.flatten(2), halfway=halfway).reshape(whole.shape)


def isotropic(G: Tensor, *, halfway: bool = False) -> Tensor:
    """Return mean(S) U Vᵀ for each matrix in a batch, where U S Vᵀ is the matrix's singular value decomposition.

    With `halfway`, return the matrix that has the norm of G, and points halfway between G and U Vᵀ.

    Examples
    --------
    >>> G = torch.tensor([[[7.0, 0.0], [0.0, 1.0]]])
    >>> isotropic(G)[0].diag(), isotropic(G, halfway=True)[0].diag()
    (tensor([4., 4.]), tensor([6.3246, 3.1623]))
    """
    if G.shape[1] > G.shape[2]:
        return isotropic(G.mT, halfway=halfway).mT
    polar = polar_by_eigenvalues if G.device.type == "cpu" else polar_by_newton_schulz
    with torch.autocast("cuda" if G.is_cuda else "cpu", enabled=False):
        norm = torch.linalg.matrix_norm(G, keepdim=True)
        P = polar((G / norm).nan_to_num_(0.0, 0.0, 0.0))
    if halfway:
        P.masked_fill_(G == 0, 0.0)
        return _scale_(_scale_(P, norm).add_(G), norm)
    return P.mul_((P * G).sum((1, 2), keepdim=True) / G.shape[1])  # <U Vᵀ, G> is the sum of S


def _scale_(X: Tensor, norm: Tensor) -> Tensor:
    """Scale each matrix to its Frobenius norm in `norm`, in place. A matrix of zeros is left unchanged."""
    present = torch.linalg.matrix_norm(X, keepdim=True)
    return X.mul_(torch.where(present > 0, norm / present, 1.0))


def polar_by_eigenvalues(X: Tensor) -> Tensor:
    """Return U Vᵀ = (X Xᵀ)^(-1/2) X of wide matrices of norm 1: the fastest way on a CPU."""
    squares, U = torch.linalg.eigh(X @ X.mT)
    polar: Tensor = (U * squares.clamp(min=FLOOR**2).rsqrt().unsqueeze(1)) @ U.mT @ X
    return polar


def polar_by_newton_schulz(X: Tensor) -> Tensor:
    """Return the polar factor U Vᵀ of wide matrices of norm 1, using only matrix products, which suits GPUs.

    An iteration maps each singular value s to p(a s), where p(x) = (3 x - x³) / 2. The factor a is chosen so that both
    ends of the interval [`least`, 1] map to the same value, which narrows the interval fastest.
    """
    least = FLOOR
    while least < 1 - TOLERANCE:
        a = sqrt(3 / (1 + least + least**2))
        X = torch.baddbmm(X, X @ X.mT, X, beta=1.5 * a, alpha=-0.5 * a**3)
        least = 1.5 * a * least - 0.5 * (a * least) ** 3
    return X
