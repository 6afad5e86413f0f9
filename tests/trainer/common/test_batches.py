"""Batches are bounded, and copies from a GPU share their waits."""

import pytest
import torch

from topokit_trainer.common.batches import MAX_BATCH_VALUES, MAX_CPU_BATCH_VALUES, batches_of, copies_on_cpu

from support.devices.emulated_cuda import counted
from support.devices.gpus import needs_emulator


@pytest.mark.parametrize(("device", "most"), [("cpu", MAX_CPU_BATCH_VALUES), ("meta", MAX_BATCH_VALUES)])
@pytest.mark.parametrize(("size", "rows"), [(1, 1), (8192, 1), (1000, 7), (8192, 300), (MAX_BATCH_VALUES + 1, 1)])
def test_a_batch_of_several_tensors_is_bounded(device, most, size, rows):
    batches = list(batches_of(range(400), size, torch.empty((rows, 0), device=device)))
    assert [number for batch in batches for number in batch] == list(range(400))
    assert all(len(batch) == 1 or len(batch) * size * rows <= most for batch in batches)


@pytest.mark.gpu
@needs_emulator
def test_small_tensors_of_one_dtype_reach_the_cpu_with_one_wait():
    tensors = [torch.full((2, 3), float(k), device="cuda").T for k in range(50)]
    tensors += [torch.tensor(7, device="cuda"), torch.ones(0, device="cuda"), torch.arange(3.0)]
    with counted() as counts:
        copies = copies_on_cpu(tensors)
    assert counts.synchronizations.total() == 2
    for copy, tensor in zip(copies, tensors, strict=True):
        assert copy.is_cpu
        assert torch.equal(copy, tensor.cpu())
    assert copies[-1].data_ptr() != tensors[-1].data_ptr()
