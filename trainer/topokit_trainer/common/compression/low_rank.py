"""Low-rank compression: project a matrix onto a subspace that one power iteration finds from a random start.

A tensor of shape (a, ...) is a matrix X of a rows and b columns. P is an orthonormal basis of the range of X Omega,
where Omega has r Gaussian columns, and C(X) = P P^T X = P Q^T. Only P and Q are sent, which takes r (a + b) values
instead of a b.

Proof of the contraction: let s_1 >= ... >= s_m be the singular values of X, where m = min(a, b), and let U hold the
left singular vectors. Let p_k be the squared norm of the projection of the k-th of these vectors onto the range of
X Omega, so that E ||C(X)||^2 = sum_k E[p_k] s_k^2. Row k of U^T X Omega is s_k g_k, where the g_k are independent
Gaussian vectors. If s_k grows, p_k grows and every other p_j shrinks, and rows with equal s_k are exchangeable. Hence
E[p_1] >= ... >= E[p_m]. The p_k sum to r (if X has a rank below r, C(X) = X). By Chebyshev's sum inequality,
E ||C(X)||^2 >= (r / m) ||X||^2, with equality if all s_k are equal.
"""

from __future__ import annotations

from collections.abc import Sequence
from math import sqrt

import torch
from torch import Tensor

from topokit_trainer.common.batches import to_device
from topokit_trainer.common.compression.compressor import Compressor, CompressorFactory, on_cpu


def shape_as_matrix(shape: Sequence[int]) -> tuple[int, int]:
    """Return the (rows, columns) of a tensor viewed as a matrix. A vector or a scalar is a single row."""
    if len(shape) < 2:
        return 1, torch.Size(shape).numel()
    return shape[0], torch.Size(shape[1:]).numel()


def orthonormal_basis(block: Tensor) -> Tensor:
    """Return an orthonormal basis of the columns of each matrix. A matrix of one zero column stays zero."""
    block = block.double()
    if block.shape[-1] > 1:
        # QR uses Householder reflections, so Q is orthonormal even if the columns are linearly dependent.
        basis: Tensor = torch.linalg.qr(block).Q
        return basis
    norm = torch.linalg.vector_norm(block, dim=-2, keepdim=True)
    return block / torch.where(norm == 0, 1.0, norm)


class LowRank(Compressor):
    """Approximates a matrix by C(X) = P Q^T, where the factors P and Q have `rank` columns each.

    Vectors are not factorized, and neither are matrices whose factors would take at least as many bytes as the matrix.

    T. Vogels, S. P. Karimireddy, M. Jaggi, PowerSGD: Practical low-rank gradient compression for distributed
    optimization, NeurIPS 2019.
    """

    needs_matrices = True

    def __init__(self, shape: Sequence[int], dtype: torch.dtype, rank: int, values: CompressorFactory) -> None:
        super().__init__(shape, dtype)
        self.rank = rank
        self.matrix_shape = shape_as_matrix(self.shape)
        whole = values(shape, dtype)
        self._factor_compressors: tuple[Compressor, Compressor] | None = None
        # The tensor is sent whole, unless its factors turn out to be smaller.
        self._unfactorized = whole
        self.size = whole.size
        self.contraction = whole.contraction
        self.random = whole.random
        if min(self.matrix_shape) <= rank:
            return
        left, right = (values((rank, side), dtype) for side in self.matrix_shape)
        if left.size + right.size >= whole.size:
            return
        self._factor_compressors = left, right
        self.size = left.size + right.size
        self.random = True
        self.contraction = _contraction_after_rounding(rank / min(self.matrix_shape), rank, left, right)

    def encode(self, x: Tensor, draws: Sequence[int]) -> Tensor:
        """Return, for each row, the factor P followed by the factor Q. Both are encoded by the compressor `values`."""
        if self._factor_compressors is None:
            return self._unfactorized.encode(x, draws)
        matrices = x.unflatten(1, self.matrix_shape)
        starts = torch.empty((len(x), self.matrix_shape[1], self.rank), dtype=torch.float64, device="cpu")
        for start, draw in zip(starts, draws, strict=True):
            start.normal_(generator=torch.Generator().manual_seed(draw))
        starts = to_device(starts.to(self._compute_dtype), x.device)
        if len(x) and not on_cpu(x):
            return self._encode_factors(matrices, starts, draws)
        # A CPU encodes the rows one by one, because the rounding of a batched product depends on the batch size.
        packed = x.new_empty((len(x), self.size), dtype=torch.uint8)
        for row, draw in enumerate(draws):
            packed[row] = self._encode_factors(matrices[row], starts[row].clone(), [draw])[0]
        return packed

    def _encode_factors(self, matrices: Tensor, starts: Tensor, draws: Sequence[int]) -> Tensor:
        """Return the encoded factors of a matrix, or of a batch of matrices, with one row of bytes for each."""
        assert self._factor_compressors is not None
        left, right = self._factor_compressors
        values = matrices.to(self._compute_dtype)
        basis = orthonormal_basis(values @ starts).mT
        sent = left.encode(basis.reshape(len(draws), -1).to(self.dtype), draws)
        # Fit Q to the basis as the receivers will decode it, so that rounding the basis costs little.
        basis = left.decode(sent, draws).reshape(basis.shape).double()
        coefficients = _solve_linear_system(basis @ basis.mT, (basis.to(self._compute_dtype) @ values).double())
        return torch.cat([sent, right.encode(coefficients.reshape(len(draws), -1).to(self.dtype), draws)], dim=1)

    def decode(self, packed: Tensor, draws: Sequence[int]) -> Tensor:
        """Return P Q^T, computed as a sum of outer products in a fixed order."""
        if self._factor_compressors is None:
            return self._unfactorized.decode(packed, draws)
        left, right = self._factor_compressors
        p = (
            left.decode(packed[:, : left.size], draws)
            .to(self._compute_dtype)
            .view(len(packed), self.rank, self.matrix_shape[0], 1)
        )
        q = (
            right.decode(packed[:, left.size :], draws)
            .to(self._compute_dtype)
            .view(len(packed), self.rank, 1, self.matrix_shape[1])
        )
        total = p[:, 0] * q[:, 0]
        for k in range(1, self.rank):
            total += p[:, k] * q[:, k]  # two operations, each rounded
        return total.view(len(packed), self.columns).to(self.dtype)


def _solve_linear_system(square: Tensor, right: Tensor) -> Tensor:
    """Solve ``square @ x = right``, where `square` is close to the identity or is zero. NaN raises no error.

    The matrix can contain NaN after training has diverged.
    """
    if square.shape[-1] == 1:
        return right / torch.where(square == 0, 1.0, square)
    solved: Tensor = torch.linalg.solve_ex(square, right).result
    return solved


def _contraction_after_rounding(share: float, rank: int, left: Compressor, right: Compressor) -> float:
    """Return the contraction, reduced by the largest error that rounding the factors can add.

    The rounded basis P' differs from P by at most e, which is sqrt(r) times the relative error. The part of X outside
    the range of P' is then at most sqrt(1 - c) + e sqrt(c), where c is the fraction of ||X||^2 in the range of P. The
    rounding error of Q lies in the range of P', so it is orthogonal to the part of X outside that range.
    """
    e = sqrt(max(1 - left.contraction, 0) * rank)
    f = sqrt(max(1 - right.contraction, 0))  # the relative rounding error of Q
    if e >= 1:
        return 0.0
    lost = 2 * e * sqrt(share * (1 - share)) + e * e * share + (f * (1 + e) / (1 - e)) ** 2
    return max(share - lost, 0.0)
