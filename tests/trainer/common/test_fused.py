"""The check of Triton kernels at their first use."""

import math

import pytest
import torch

from topokit_trainer.common.fused import checked_kernels

GPU = torch.device("cuda", 0)  # these trials never touch it


def right(kernels, device):
    return [torch.tensor([1.0, torch.nan])]


def wrong_in_the_last_bit(kernels, device):
    return [torch.tensor([1.0 if kernels is None else 1 + 2**-23])]


def failing(kernels, device):
    raise RuntimeError("\nno C compiler\nand many more lines")


def test_kernels_that_agree_with_pytorch_are_used_on_gpus_only():
    assert checked_kernels("math", right, GPU, "mixing") is math
    assert checked_kernels("math", failing, torch.device("cpu"), "mixing") is None


@pytest.mark.parametrize(
    ("module", "trial", "reason"),
    [("math", wrong_in_the_last_bit, "differ"), ("math", failing, r"\(no C compiler\)"), ("absent", right, "absent")],
)
def test_other_kernels_are_refused_with_one_warning(module, trial, reason):
    with pytest.warns(RuntimeWarning, match=f"mixing on cuda:0 .*{reason}") as caught:
        assert [checked_kernels(module, trial, GPU, "mixing") for _ in range(2)] == [None, None]
    assert len(caught) == 1
