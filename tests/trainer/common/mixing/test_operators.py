"""The mixing operator against dense products in float64, bit for bit across ranks, and its drift over many rounds."""

from __future__ import annotations

import multiprocessing
import sys
import warnings

import numpy as np
import pytest
import torch
from numpy.typing import NDArray

from topokit_trainer.common.mixing import cpu_kernels as mixing_kernel
from topokit_trainer.common.mixing import operators as mixing
from topokit_trainer.common.mixing.operators import MixingOperator

from support.oracles.compressors import normal

Matrix = NDArray[np.float64]


def circulant(n: int, *offsets: int) -> Matrix:
    return sum(np.roll(np.eye(n), o, axis=1) for o in (0, *offsets)) / (len(offsets) + 1)


def random_weights(n: int) -> Matrix:
    rng = np.random.default_rng(7)
    W = np.where(rng.random((n, n)) < 0.4, rng.uniform(-1, 1, (n, n)) / n, 0)
    W[n // 2] = W[n - 1] = 0  # isolated rows
    np.fill_diagonal(W, 0)
    return W + np.diag(1 - W.sum(axis=1))


STAR = np.eye(20) + np.outer(np.eye(20)[0], np.ones(20)) / 20 + np.outer(np.ones(20), np.eye(20)[0]) / 20
MATRICES = {
    "isolated": np.eye(8),
    "pairs": np.kron(np.eye(4), np.full((2, 2), 0.5)),
    "ring": circulant(16, 1, -1),
    "exponential": circulant(64, 1, 2, 4, 8, 16, 32),
    "star": STAR + np.diag(1 - STAR.sum(axis=1)),
    "random": random_weights(24),
}
RING = MATRICES["ring"]
# Sums are kept in float32 where rows are narrower, and the result is rounded once.
ROUNDING = {torch.float64: 0, torch.float32: 0, torch.bfloat16: 2**-8, torch.float16: 2**-11}


def operator(W: Matrix, local: slice = slice(None), needed: NDArray[np.int64] | None = None) -> MixingOperator:
    """Build the operator of a rank that holds the rows `local`, and receives the rows `needed`."""
    rows = np.arange(len(W))[local]
    place = {int(node): k for k, node in enumerate([*rows, *([] if needed is None else needed)])}
    neighbours = [[j for j in np.flatnonzero(W[i]) if j != i] for i in rows]
    indptr = np.cumsum([0, *map(len, neighbours)])
    index = [place[int(j)] for near in neighbours for j in near]
    weight = [W[i, j] for i, near in zip(rows, neighbours, strict=True) for j in near]
    return MixingOperator(len(rows), indptr, np.array(index, dtype=int), np.array(weight))


@pytest.fixture(params=["kernel", "torch"])
def path(request, monkeypatch):
    if request.param == "torch":
        monkeypatch.setattr(mixing, "cpu_kernels", lambda: None)
    return request.param


@pytest.mark.parametrize("dtype", ROUNDING)
@pytest.mark.parametrize("name", MATRICES)
def test_all_implementations_give_the_matrix_product_with_the_same_bits(name, dtype, monkeypatch):
    W = MATRICES[name]
    x = normal(len(W), 777, dtype=dtype)
    mixed = operator(W).mix_(x.clone())
    expected, smallest = W @ x.double().numpy(), 1e-14 if dtype == torch.float64 else 1e-6
    allowed = ROUNDING[dtype] * np.abs(expected) + smallest * x.double().abs().max().item()
    assert np.all(np.abs(mixed.double().numpy() - expected) <= allowed)
    change, later = operator(W).correction(x), x + 1
    assert torch.equal(mixed, x.clone().add_(change))
    assert torch.equal(operator(W).mix_(later.clone(), start=x), later.add_(change))
    share = len(W) // 4
    for rank in range(4):
        local = slice(rank * share, (rank + 1) * share)
        outside = np.setdiff1d(np.arange(len(W)), np.arange(len(W))[local])
        needed = outside[np.any(W[local][:, outside] != 0, axis=0)]
        apart = operator(W, local, needed).mix_(x[local].clone(), x[torch.from_numpy(needed)])
        assert torch.equal(apart, mixed[local])
    monkeypatch.setattr(mixing, "cpu_kernels", lambda: None)
    assert torch.equal(mixed, operator(W).mix_(x.clone()))


def test_blocks_and_pieces_of_several_threads_fit_together(path):
    W, before, results = MATRICES["exponential"], torch.get_num_threads(), []
    for columns in (0, 1, 1025, 13 * mixing_kernel.block_columns(64, 4) + 5):
        x = normal(64, columns, dtype=torch.float32)
        try:
            for threads in (1, 2, 3):
                torch.set_num_threads(threads)
                results.append(operator(W).mix_(x.clone()))
        finally:
            torch.set_num_threads(before)
        assert np.allclose(results[-3].numpy(), W @ x.double().numpy(), rtol=0, atol=3e-6)
        assert torch.equal(results[-3], results[-2])
        assert torch.equal(results[-3], results[-1])


def test_views_and_strided_tensors_are_mixed_in_place(path):
    stack, strided = normal(16, 500), normal(200, 16).T
    before, part = stack.clone(), stack[:, 100:307]
    expected = operator(RING).mix_(part.clone())
    assert operator(RING).mix_(part) is part
    assert torch.equal(part, expected)
    assert torch.equal(stack[:, :100], before[:, :100])
    assert torch.equal(stack[:, 307:], before[:, 307:])
    assert torch.equal(operator(RING).mix_(strided.contiguous()), operator(RING).mix_(strided))
    assert MixingOperator(0, [0], [], []).mix_(torch.zeros(0, 5)).shape == (0, 5)


@pytest.mark.parametrize("rows", [1, 4])
def test_local_and_received_rows_with_different_strides(path, rows):
    W, x = MATRICES["exponential"], normal(64, 70)
    # With the stride of the local rows, a kernel would still read within this memory, but find other values.
    received = normal(64, 200)[rows:, 10:80].copy_(x[rows:])
    mixed = operator(W, slice(rows), np.arange(rows, 64)).mix_(x[:rows].clone(), received)
    assert np.allclose(mixed.numpy(), W[:rows] @ x.numpy(), rtol=0, atol=1e-14)


def test_parameters_are_mixed_outside_autograd(path):
    x, op = torch.nn.Parameter(normal(16, 10)), operator(RING)
    assert not op.correction(x).requires_grad
    loss = (x * x).sum()
    op.mix_(x)
    with pytest.raises(RuntimeError, match="modified by an inplace operation"):
        loss.backward()
    with torch.inference_mode():
        values = normal(16, 10)
        assert torch.equal(op.mix_(values), x)


@pytest.mark.parametrize(
    ("dtype", "most", "better"), [(torch.float32, 5e-8, 20), (torch.bfloat16, 0.005, 5), (torch.float16, 0.0005, 5)]
)
def test_rounding_moves_the_mean_less_than_the_plain_product_does(dtype, most, better):
    x, op, W = normal(16, 250, dtype=dtype), operator(RING), torch.from_numpy(RING).to(dtype)
    mean, plain = x.double().mean(dim=0), x.clone()
    for _ in range(1000):
        op.mix_(x)
        plain = W @ plain
    drift, plain_drift = ((y.double().mean(dim=0) - mean).abs().mean().item() for y in (x, plain))
    assert drift < most
    assert plain_drift > better * drift


def test_mixing_works_without_numba(monkeypatch):
    monkeypatch.delattr("topokit_trainer.common.mixing.cpu_kernels")
    monkeypatch.setitem(sys.modules, "topokit_trainer.common.mixing.cpu_kernels", None)
    mixing.cpu_kernels.cache_clear()
    try:
        op, x = operator(RING), normal(16, 10)
        with pytest.warns(RuntimeWarning, match=r'pip install -e "\.\[train\]"'):
            mixed = op.mix_(x.clone())
        with warnings.catch_warnings():
            warnings.simplefilter("error")
            op.mix_(x.clone())  # once is enough
    finally:
        mixing.cpu_kernels.cache_clear()
    assert np.allclose(mixed.numpy(), RING @ x.numpy(), rtol=0, atol=1e-14)


def test_kernels_compile_without_a_writable_cache(monkeypatch):
    compile_ = mixing_kernel.numba.njit

    def njit(*args, cache=False, **options):
        if cache:
            raise RuntimeError("cannot cache function: no locator available")
        return compile_(*args, cache=True, **options)  # as without, but read from where it is cached after all

    monkeypatch.setattr(mixing_kernel.numba, "njit", njit)
    mixing_kernel._compile_mix_kernel.cache_clear()
    x = normal(16, 10)
    try:
        mixed = operator(RING).mix_(x.clone())
    finally:
        mixing_kernel._compile_mix_kernel.cache_clear()
    assert np.allclose(mixed.numpy(), RING @ x.numpy(), rtol=0, atol=1e-14)


@pytest.mark.skipif("fork" not in multiprocessing.get_all_start_methods(), reason="needs fork")
def test_a_forked_child_gets_its_own_thread_pool():
    """The threads of the pool stay in the parent; a child must not wait for them."""
    assert mixing_kernel._thread_pool(1).submit(int).result() == 0
    with warnings.catch_warnings():
        warnings.simplefilter("ignore", DeprecationWarning)  # forking a process with threads
        child = multiprocessing.get_context("fork").Process(target=_use_pool)
        child.start()
    child.join(20)
    assert child.exitcode == 0


def _use_pool() -> None:
    assert mixing_kernel._thread_pool(1).submit(int).result(10) == 0


@pytest.mark.gpu
@pytest.mark.slow
def test_cuda_equals_cpu():
    for name, W in MATRICES.items():
        for dtype in (torch.float64, torch.float32, torch.bfloat16):
            x = normal(len(W), 1000, dtype=dtype)
            on_cpu, on_gpu = operator(W).mix_(x.clone()), operator(W).mix_(x.cuda()).cpu()
            assert torch.equal(on_gpu, on_cpu), name
