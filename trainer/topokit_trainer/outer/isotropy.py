"""Isotropic outer gradients: each matrix G = U S Vᵀ becomes mean(S) U Vᵀ; vectors and embeddings stay.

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

from topokit_trainer.parameters.layout import Layout

FLOOR = 1e-3
TOLERANCE = 0.02  # of singular values after Newton-Schulz iterations


def make_isotropic_(gradients: list[Tensor], layout: Layout) -> None:
    """Equalize the singular values of every matrix in `gradients`, in place and separately for each node.

    If a matrix is sharded, all ranks that hold its shards must call this.
    """
    for entry in layout.entries:
        if entry.matrices:
            entry.transform_(gradients, partial(_each_matrix, count=entry.matrices))


def _each_matrix(whole: Tensor, count: int) -> Tensor:
    """Make each of the `count` matrices in each row of a tensor isotropic."""
    batch = whole.flatten(0, 1) if count > 1 else whole
    return isotropic(batch.flatten(2)).reshape(whole.shape)


def isotropic(G: Tensor) -> Tensor:
    """Return mean(S) U Vᵀ for each matrix in a batch, where U S Vᵀ is the matrix's singular value decomposition."""
    if G.shape[1] > G.shape[2]:
        return isotropic(G.mT).mT
    polar = polar_by_eigenvalues if G.device.type == "cpu" else polar_by_newton_schulz
    with torch.autocast("cuda" if G.is_cuda else "cpu", enabled=False):
        P = polar((G / torch.linalg.matrix_norm(G, keepdim=True)).nan_to_num_(0.0, 0.0, 0.0))
    return P.mul_((P * G).sum((1, 2), keepdim=True) / G.shape[1])  # <U Vᵀ, G> is the sum of S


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
