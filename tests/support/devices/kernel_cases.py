"""Inputs for the Triton kernels of gossip."""

import numpy as np
import torch

from topokit_trainer.common.mixing.operators import MixingOperator

DTYPES = (torch.float32, torch.float64, torch.bfloat16, torch.float16)


def assert_same(found, expected):
    torch.testing.assert_close(found.cpu(), expected.cpu(), rtol=0, atol=0, equal_nan=True)


def random_operator(rng, rows, others):
    W = rng.random((rows, rows + others)) * (rng.random((rows, rows + others)) < 0.6) * 0.1
    W[np.arange(rows), np.arange(rows)] = 0
    target, source = np.nonzero(W)
    indptr = np.concatenate(([0], np.cumsum(np.bincount(target, minlength=rows))))
    return MixingOperator(rows, indptr, source, W[target, source])


def mix_all_dtypes(kernels, device):
    """Triton compiles another kernel if an integer is 1, so some sizes are."""
    for dtype, shape in zip(DTYPES, ((1, 32), (1, 1), (3, 7), (2, 1)), strict=True):
        x = torch.zeros(shape, dtype=dtype, device=device)
        random_operator(np.random.default_rng(0), len(x), len(x))._on_gpu(kernels, x, x, x, add=True)
