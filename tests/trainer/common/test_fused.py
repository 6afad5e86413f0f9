"""The check of Triton kernels at their first use, and the fallback if they fail later."""

import math
from itertools import count
from unittest import mock

import pytest
import torch

from topokit_trainer.common import fused
from topokit_trainer.common.compression import four_bits
from topokit_trainer.common.fused import load_verified_kernels
from topokit_trainer.common.mixing import operators
from topokit_trainer.common.mixing.rounding import Int8Rounding

from support.devices.kernel_cases import assert_same, random_plan
from support.devices.triton_kernels import needs_triton

GPU = torch.device("cuda", 0)  # these trials never touch it


@pytest.fixture(autouse=True)
def forgotten_failures(monkeypatch):
    monkeypatch.setattr(fused, "_unusable_kernels", set())


def right(kernels, device, dtype):
    return [torch.tensor([1.0, torch.nan])]


def wrong_in_the_last_bit(kernels, device, dtype):
    return [torch.tensor([1.0 if kernels is None else 1 + 2**-23])]


def failing(kernels, device, dtype):
    raise RuntimeError("\nno C compiler\nand many more lines")


def test_kernels_that_agree_with_pytorch_are_used_on_gpus_only():
    assert load_verified_kernels("math", right, GPU, torch.float32, "mixing") is math
    assert load_verified_kernels("math", failing, torch.device("cpu"), torch.float32, "mixing") is None


@pytest.mark.parametrize(
    ("module", "trial", "reason"),
    [("math", wrong_in_the_last_bit, "differ"), ("math", failing, r"\(no C compiler\)"), ("absent", right, "absent")],
)
def test_other_kernels_are_refused_with_one_warning(module, trial, reason):
    with pytest.warns(RuntimeWarning, match=f"mixing on cuda:0 .*{reason}") as caught:
        assert [load_verified_kernels(module, trial, GPU, torch.float32, "mixing") for _ in range(2)] == [None, None]
    assert len(caught) == 1


def test_each_dtype_has_its_own_trial():
    def on_an_old_gpu(kernels, device, dtype):
        return (failing if dtype == torch.bfloat16 else right)(kernels, device, dtype)

    with pytest.warns(RuntimeWarning, match="bfloat16"):
        assert load_verified_kernels("math", on_an_old_gpu, GPU, torch.bfloat16, "mixing") is None
    assert load_verified_kernels("math", on_an_old_gpu, GPU, torch.float32, "mixing") is math


def mix_in_two_blocks(x):
    with mock.patch.object(operators, "TRITON_SCRATCH_VALUES", 1):
        return [random_plan(2, 1).operator.mix_(x[:2], x[2:])]


def correct_twice(x):
    return [random_plan(2, 1).operator.correction(x[:2, :size], x[2:, :size]) for size in (7, 16)]


def mix_in_8_bits(x):
    x = x[:, :300]
    rounding = Int8Rounding(x, [])
    rounding.mix_(random_plan(3, 0), x, None, rounding.encode(x))
    return [x]


def sum_in_4_bits(x):
    return four_bits._run_kernel_trial(four_bits.kernels_for(x.device, x.dtype), x.device, x.dtype)


@pytest.mark.gpu
@needs_triton
@pytest.mark.parametrize("successes", [0, 1])
@pytest.mark.parametrize("work", [mix_in_two_blocks, correct_twice, mix_in_8_bits, sum_in_4_bits])
def test_a_compilation_that_fails_after_the_trial_changes_no_bit(work, successes):
    from triton.runtime import JITFunction

    x = torch.randn(3, 5000).bfloat16()
    expected = work(x.cuda())
    launches = count()
    run = JITFunction.run

    def run_or_fail(*arguments, **options):
        if arguments[1].dtype == x.dtype and next(launches) >= successes:
            raise RuntimeError("ptxas failed")
        return run(*arguments, **options)

    with (
        mock.patch.object(JITFunction, "run", run_or_fail),
        mock.patch.object(fused, "_unusable_kernels", set()),
        pytest.warns(RuntimeWarning, match=r"bfloat16 \(ptxas failed\)") as caught,
    ):
        results = [work(x.cuda()) for _ in range(2)]
    for found in results:
        for part, wanted in zip(found, expected, strict=True):
            assert_same(part, wanted)
    assert len(caught) == 1
    assert next(launches) == successes + 1, "a failed compilation is not repeated"
