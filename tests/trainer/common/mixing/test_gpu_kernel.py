"""The Triton kernel for mixing against the CPU's: on a GPU, or in Triton's interpreter on the emulated device."""

import numpy as np
import pytest
import torch

from topokit_trainer.common.mixing.consensus import accumulation_dtype
from topokit_trainer.common.mixing.operators import gpu_kernel

from support.devices.kernel_cases import DTYPES, assert_same, mix_all_dtypes, random_operator
from support.devices.triton_kernels import ARCHITECTURES, compiled, most, needs_triton
from support.processes.ranks import run_ranks

pytestmark = [pytest.mark.integration, needs_triton]


@pytest.mark.gpu
def test_the_kernel_gives_the_bits_of_the_cpu():
    rng = np.random.default_rng(0)
    for dtype in DTYPES:
        assert gpu_kernel(torch.device("cuda", 0), dtype) is not None
        for rows, others, columns in ((4, 0, 10), (3, 2, 2501), (1, 3, 1024), (9, 0, 5)):
            operator = random_operator(rng, rows, others)
            values = torch.from_numpy(rng.standard_normal((rows + others, columns))).to(dtype)
            values[:, 0] = 0
            values[-1, 1:3] = torch.tensor([torch.nan, torch.inf])
            x, received = values[:rows], values[rows:]
            change = operator.correction(x.cuda(), received.cuda())
            assert change.dtype == accumulation_dtype(dtype)
            assert_same(change, operator.correction(x, received))
            assert_same(operator.mix_(x.cuda(), received.cuda()), operator.mix_(x, received))


@pytest.mark.dist
def test_the_kernel_compiles_with_few_registers():
    (codes,) = run_ranks(compiled, 1, "topokit_trainer.common.mixing.gpu_kernel", mix_all_dtypes)
    assert set(codes) == {("_change_of_rows", gpu) for gpu in ARCHITECTURES}
    assert most("registers", codes) <= 128
