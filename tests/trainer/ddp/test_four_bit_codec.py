"""The hook's 4-bit codec in PyTorch's operations, numba and Triton."""

from functools import partial
from unittest import mock

import numpy as np
import pytest
import torch

from topokit_trainer.common.compression import four_bits
from topokit_trainer.common.compression.four_bits import cpu_kernels, operations, tile_layout
from topokit_trainer.common.compression.four_bits.tile_layout import TileBatch, TileRun, message_bytes, tiles_of

from support.devices.triton_kernels import ARCHITECTURES, compiled, most, needs_triton
from support.oracles.four_bits import rounded
from support.processes.ranks import run_ranks

pytestmark = pytest.mark.integration

MATRICES = [(65, 67), (1, 1), (1, 33), (5, 2)]
DTYPES = [torch.float32, torch.bfloat16, torch.float16, torch.float64]


def round_trip(x):
    tiles = tiles_of([x.shape])
    values = torch.tensor(x).float().flatten()
    messages = torch.empty(message_bytes(tiles).sum(), dtype=torch.uint8)
    batch = TileBatch([TileRun(tiles, 0)], values.device)
    operations.encode(values, torch.zeros_like(values), messages, batch)
    operations.decode(values, messages, batch, 1.0)
    return values.view(x.shape).numpy()


def awkward_values():
    generator = torch.Generator().manual_seed(0)
    x, exponents = torch.randn(2, sum(rows * columns for rows, columns in MATRICES), generator=generator)
    overflow = x.clone()
    overflow[[70, 66, -1]] = torch.tensor([torch.nan, torch.inf, -torch.inf])
    return [x, overflow, x * (15 * exponents).exp(), x * (exponents > 2), 1e-41 * x, 8e37 * x, 0 * x, x.round()]


def results_of(kernels, x):
    """Encode twice, then add both messages to some tiles and one to the others, and decode these sums."""
    tiles = tiles_of(MATRICES)
    head, size = int(message_bytes(tiles[:2]).sum()), int(message_bytes(tiles).sum())
    errors = torch.zeros_like(x, dtype=torch.float32)
    messages = torch.randint(256, (3 * size,), dtype=torch.uint8).to(x.device)
    sums = [TileRun(tiles[:2], 2 * size, [0, size]), TileRun(tiles[2:], 2 * size + head, [head])]
    for runs in ([TileRun(tiles, 0)], [TileRun(tiles, size)], sums):
        kernels.encode(x, errors, messages, TileBatch(runs, x.device))
    mean = torch.empty_like(x)
    kernels.decode(mean, messages, TileBatch(sums, x.device), 1 / 3)
    # The bits of NaN depend on the processor.
    return mean.cpu(), errors.cpu(), messages.cpu() if mean.isfinite().all() else None


def assert_same(found, expected):
    torch.testing.assert_close(found, expected, rtol=0, atol=0, equal_nan=True)


@pytest.mark.parametrize("shape", [(64, 64), (1, 1), (1, 63), (17, 5)])
def test_a_tile_follows_the_equations(shape):
    x = np.random.default_rng(0).standard_cauchy(shape)
    np.testing.assert_allclose(round_trip(x), rounded(x, np.zeros(shape)), rtol=1e-6)


@pytest.mark.parametrize("axis", [0, 1])
@pytest.mark.parametrize("sizes", [np.logspace(-8, 0, 64), np.r_[1e6, np.ones(63)]], ids=["spread", "one large"])
def test_small_rows_and_columns_are_as_exact_as_large_ones(axis, sizes):
    x = np.random.default_rng(0).standard_normal((64, 64)) * np.expand_dims(sizes, axis)
    assert (np.linalg.norm(round_trip(x) - x, axis=axis) < 0.2 * np.linalg.norm(x, axis=axis)).all()


@pytest.mark.parametrize("shape", [(), (7,), (70_001,), (30_001, 3), (2, 40_000), (5, 1, 70, 3), (130, 200)])
def test_blocks_and_shares_cover_each_value_once(shape):
    covered = 0
    for block in tile_layout.group_matrices_into_blocks(
        tile_layout.matrices_of(torch.empty(shape)) + tile_layout.matrices_of(torch.empty(0, 5)), 9999
    ):
        tiles = tiles_of(block)
        shares = tile_layout.split_tiles(tiles, [message_bytes(tiles).sum() * k // 7 for k in range(1, 7)])
        places = [
            start + row * stride + column
            for start, stride, height, width in np.vstack(shares).tolist()
            for row, column in np.ndindex(height, width)
        ]
        assert sorted(places) == list(range(len(places)))
        assert np.ptp([message_bytes(share).sum() for share in shares]) < 300
        covered += len(places)
    assert covered == np.prod(shape)


def test_rows_follow_the_memory_format():
    assert tile_layout.matrices_of(torch.empty(10, 70).T) == [(10, 70)]
    assert tile_layout.matrices_of(torch.empty(8, 64, 3, 3, memory_format=torch.channels_last)) == [(72, 64)]


def test_pytorch_pads_only_some_tiles_at_a_time_with_the_same_bits():
    x = awkward_values()[0]
    expected = results_of(operations, x)
    with (
        mock.patch.object(tile_layout, "MAX_PADDED_TILES", 2),
        mock.patch.object(operations, "_quantization_steps", wraps=operations._quantization_steps) as steps,
    ):
        assert_same(results_of(operations, x), expected)
    assert max(call.args[0].numel() for call in steps.call_args_list) == 2


def test_numba_gives_the_bits_of_pytorch():
    for x in awkward_values():
        assert_same(results_of(cpu_kernels, x), results_of(operations, x))


@pytest.mark.gpu
@needs_triton
@pytest.mark.parametrize("dtype", DTYPES, ids=str)
def test_a_gpu_gives_the_bits_of_the_cpu(dtype):
    fused = four_bits.kernels_for(torch.device("cuda", 0), dtype)
    assert fused is not operations
    for x in awkward_values()[: None if dtype == torch.float32 else 2]:
        mean, *rest = results_of(cpu_kernels, x.to(dtype).float())
        for kernels in (fused, operations):
            assert_same(results_of(kernels, x.to("cuda", dtype)), (mean.to(dtype), *rest))


def replaces_a_wrong_kernel():
    with mock.patch(f"{four_bits.__name__}.gpu_kernels.decode"), pytest.warns(RuntimeWarning, match="4-bit"):
        assert four_bits.kernels_for(torch.device("cuda", 0), torch.float32) is operations


@pytest.mark.gpu
@pytest.mark.dist
@needs_triton
def test_a_wrong_kernel_is_replaced_with_a_warning():
    run_ranks(replaces_a_wrong_kernel, 1, gpus=1)


@pytest.mark.dist
@needs_triton
@pytest.mark.parametrize(
    "dtype", [*DTYPES[:2], *(pytest.param(d, marks=pytest.mark.slow) for d in DTYPES[2:])], ids=str
)
def test_the_kernels_compile_with_few_registers(dtype):
    trial = partial(four_bits._run_kernel_trial, dtype=dtype)
    (codes,) = run_ranks(compiled, 1, f"{four_bits.__name__}.gpu_kernels", trial)
    assert set(codes) == {(kernel, gpu) for kernel in ("_encode_tiles", "_decode_tiles") for gpu in ARCHITECTURES}
    assert most("registers", codes) <= 128
    assert most("stack", codes) == 0
