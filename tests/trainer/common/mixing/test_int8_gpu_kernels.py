"""8-bit messages on a GPU, with Triton's kernels and without, against those of the CPU."""

import pytest
import torch

from topokit_trainer.common.mixing.rounding import Int8Rounding

from support.devices.kernel_cases import DTYPES, assert_same, difficult_rows, random_plan, round_all_dtypes
from support.devices.triton_kernels import ARCHITECTURES, WIDE_TILES, compiled, most, needs_triton, without_triton
from support.processes.ranks import run_ranks

pytestmark = [pytest.mark.integration, needs_triton]


def one_round(values, places, rows):
    """Return the finite messages, all decoded ones, and the mixed rows, which are a view of a wider tensor."""
    wider = torch.nn.functional.pad(values, (1, 2))
    x = wider[:, 1:-2]
    form = Int8Rounding(x, places)
    messages = form.encode(x)
    form.mix_(random_plan(rows, len(x) - rows), x[:rows], messages[rows:] if rows < len(x) else None, messages[:rows])
    return messages[:-1].view(torch.uint8), form.decode(messages), wider


@pytest.mark.gpu
def test_the_kernels_and_pytorchs_operations_give_the_bits_of_the_cpu():
    WIDE_TILES.close()
    assert Int8Rounding(torch.zeros(1, 1, device="cuda"), [])._gpu_kernels is not None
    for dtype, rows in zip(DTYPES, (2, 4, 1, 3), strict=True):
        x, _, places = difficult_rows(4, dtype)
        x[-1, [0, 300, 600, 704]] = torch.tensor([torch.nan, torch.inf, -torch.inf, torch.nan], dtype=dtype)
        with without_triton():
            unfused = one_round(x.cuda(), places, rows)
        for found in (one_round(x.cuda(), places, rows), unfused):
            for part, expected in zip(found, one_round(x, places, rows), strict=True):
                assert_same(part, expected)
    empty = torch.zeros(2, 0, device="cuda")
    assert Int8Rounding(empty, []).encode(empty).shape == (2, 0)


@pytest.mark.dist
def test_the_kernels_compile_with_few_registers():
    (codes,) = run_ranks(compiled, 1, "topokit_trainer.common.mixing.int8_gpu_kernels", round_all_dtypes)
    assert set(codes) == {(name, gpu) for name in ("_encode_int8", "_mix_int8") for gpu in ARCHITECTURES}
    assert most("registers", codes) <= 80
    assert most("barriers", codes) == most("stack", codes) == 0
