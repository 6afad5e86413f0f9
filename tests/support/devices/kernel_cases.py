"""Inputs for the Triton kernels of gossip."""

from itertools import accumulate, pairwise

import numpy as np
import torch

from topokit_trainer.common.mixing.operators import MixingOperator
from topokit_trainer.common.mixing.rounding import Int8Rounding
from topokit_trainer.common.mixing.rounds import RoundPlan, Route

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
        random_operator(np.random.default_rng(0), len(x), len(x))._mix_with_triton(kernels, x, x, x, add=True)


def random_plan(rows, others):
    return RoundPlan(random_operator(np.random.default_rng(0), rows, others), Route({}, {}), messages=0)


def difficult_rows(rows, dtype):
    """Return finite rows for 8-bit messages, and the sizes and columns of their parameters."""
    rng = np.random.default_rng(0)
    parts = [
        rng.normal(size=(rows, 601)),
        rng.normal(1, 1e-3, (rows, 70)),
        rng.choice([0.0, -0.0], (rows, 33)),
        rng.normal(size=(rows, 1)),
        rng.standard_cauchy((rows, 1027)).clip(-1e4, 1e4),
        rng.normal(size=(rows, 49)) - 1e4 * (rng.random(49) < 0.5),
        rng.normal(size=(rows, 256)) * (rng.random(256) < 0.03),
        rng.choice([0, torch.finfo(torch.float32 if dtype == torch.float64 else dtype).min], (rows, 9)),
        rng.integers(-254, 255, (rows, 256)) / 2,  # ties
        10 ** rng.uniform(-45, -34, (rows, 21)),  # subnormal numbers
    ]
    sizes = [part.shape[1] for part in parts]
    places = [slice(*ends) for ends in pairwise(accumulate(sizes, initial=0))]
    return torch.tensor(np.hstack(parts), dtype=dtype), sizes, places


def round_all_dtypes(kernels, device):
    for dtype, shape in zip(DTYPES, ((1, 4096), (1, 1), (3, 777), (2, 1)), strict=True):
        x = torch.zeros(shape, dtype=dtype, device=device)
        form = Int8Rounding(x, [])
        form._gpu_kernels = kernels
        form.mix_(random_plan(len(x), 0), x, None, form.encode(x))


def draw_masks_of_all_dtypes(kernels, device):
    """Launch the kernel of dropout, also with the size 1, which Triton turns into a constant."""
    starts = torch.zeros(2, dtype=torch.int64, device=device)
    for dtype in DTYPES:
        for position, size in ((0, 1), (2**33, 2051)):
            kernels.fill_masks(torch.empty(2, size, dtype=dtype, device=device), starts, position, 1, 1.5)
