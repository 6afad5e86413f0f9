"""The GPU's kernel in Triton's interpreter, which needs no GPU; skipped where Triton is not installed."""

import os
from importlib import import_module, reload
from importlib.util import find_spec

import numpy as np
import pytest
import torch

from topokit_trainer.common.mixing import operators as mixing
from topokit_trainer.common.mixing.operators import MixingOperator

from support.processes.ranks import run_ranks


def interpreted():
    os.environ["TRITON_INTERPRET"] = "1"
    for name in ("triton.language.standard", "triton.language"):  # PyTorch has loaded their functions for a GPU
        reload(import_module(name))
    device = torch.device("cpu")
    assert mixing._gpu_kernel(device) is not None
    rng = np.random.default_rng(0)
    for dtype in (torch.float32, torch.float64, torch.bfloat16):
        for rows, others, columns in ((4, 0, 10), (3, 2, 2500), (1, 3, 1024), (9, 0, 5)):
            W = rng.random((rows, rows + others)) * (rng.random((rows, rows + others)) < 0.6) * 0.1
            W[np.arange(rows), np.arange(rows)] = 0
            target, source = np.nonzero(W)
            indptr = np.concatenate(([0], np.cumsum(np.bincount(target, minlength=rows))))
            operator = MixingOperator(rows, indptr, source, W[target, source])
            x = torch.from_numpy(rng.standard_normal((rows, columns))).to(dtype)
            received = torch.from_numpy(rng.standard_normal((others, columns))).to(dtype)
            expected, found = x.clone(), x.clone()
            operator._in_blocks(expected, received, expected, add=True)
            assert operator._on_gpu(found, received, found, add=True)
            change = torch.empty(x.shape, dtype=mixing.sum_type(dtype))
            operator._on_gpu(x, received, change, add=False)
            # The interpreter fuses no multiplication with an addition, so that the order of sums is all that counts.
            assert torch.equal(found, expected)
            assert torch.equal(x.clone().add_(change), expected)


@pytest.mark.slow
@pytest.mark.dist
@pytest.mark.integration
@pytest.mark.skipif(find_spec("triton") is None, reason="needs Triton, which comes with PyTorch's CUDA builds")
def test_the_kernel_does_what_pytorchs_operations_do():
    run_ranks(interpreted, 1)


def compiled(folder):
    """Compile the kernel for real GPUs, as Triton specializes it: integers that equal 1 become constants."""
    os.environ["TRITON_CACHE_DIR"] = str(folder)
    import triton
    import triton.language as tl
    from triton.backends.compiler import GPUTarget
    from triton.compiler import ASTSource

    from topokit_trainer.common.mixing.gpu_kernel import OPTIONS, _change_of_rows

    codes = []
    for architecture, values, sums, ones in ((80, "bf16", "fp32", ()), (90, "fp64", "fp64", ("rows",))):
        signature = {"x": f"*{values}", "x_stride": "i64", "received": f"*{values}", "received_stride": "i64"}
        signature |= {"out": f"*{sums}", "out_stride": "i64", "indptr": "*i64", "index": "*i64", "weight": f"*{sums}"}
        signature |= {"rows": "i32", "columns": "i64"}
        constants = {"KIND": tl.float64 if sums == "fp64" else tl.float32, "WIDTH": 1024} | dict.fromkeys(ones, 1)
        source = ASTSource(_change_of_rows, signature | dict.fromkeys(constants, "constexpr"), constants)
        target = GPUTarget("cuda", architecture, 32)
        codes += [triton.compile(source, target, options).asm["ptx"] for options in (OPTIONS, {})]
    return codes


@pytest.mark.slow
@pytest.mark.dist
@pytest.mark.integration
@pytest.mark.skipif(find_spec("triton") is None, reason="needs Triton, which comes with PyTorch's CUDA builds")
def test_the_kernel_compiles_for_sm_80_and_sm_90_without_the_fused_multiply_adds_of_the_default(tmp_path):
    (codes,) = run_ranks(compiled, 1, tmp_path)
    assert ["fma.rn" in code for code in codes] == [False, True, False, True]
