"""Checksums of the initial model, to check that a run resumes with the one that it began with."""

from __future__ import annotations

from collections.abc import Collection
from contextlib import suppress
from typing import Any

import torch
from torch import Tensor, nn

from topokit_trainer.common.checksums import Checksum, Checksums, checksum_of
from topokit_trainer.common.seeding import seeded_global_rngs
from topokit_trainer.runner.local.calls import clone_tensors, run_forward, tensors_in
from topokit_trainer.runner.local.copies import ModelCopier

QUANTIZED_TOLERANCE = 0.02  # another processor rounds a few weights to the next code


def model_checksums(model: nn.Module) -> Checksums:
    """Return a checksum of each parameter and buffer, whether it is trained, frozen or non-persistent."""
    checksums = {}
    for name, tensor in [*model.named_parameters(), *model.named_buffers()]:
        with suppress(RuntimeError, TypeError, ValueError):  # a subclass may hide its values, and a lazy one has none
            checksums[name] = _checksum_of_tensor(tensor)
    return checksums


def _checksum_of_tensor(tensor: Tensor) -> Checksum:
    values = tensor.detach()
    if hasattr(values, "__tensor_flatten__"):  # a quantized subclass, as in torchao
        return checksum_of([values.dequantize()], QUANTIZED_TOLERANCE)
    if values.layout != torch.strided:
        entries = values.to_sparse_coo().coalesce()
        return checksum_of([entries.indices(), entries.values()])
    if isinstance(tensor, nn.Parameter) and values.dtype in (torch.int8, torch.uint8):
        return checksum_of([values], QUANTIZED_TOLERANCE)
    return checksum_of([values])


def unused_buffers(
    copier: ModelCopier, inputs: Any, device: torch.device, autocast: bool, names: Collection[str]
) -> set[str]:
    """Return the buffers among `names`, if the model's outputs depend on none of them, and otherwise nothing.

    Such a buffer may come from ``torch.empty``, and have other values at each start.
    """
    buffers = {name for name, _ in copier.template.named_buffers() if name in names}
    if not buffers:
        return set()
    try:
        expected = _outputs_with_spoilt_buffers(copier, inputs, device, autocast, ())
        found = _outputs_with_spoilt_buffers(copier, inputs, device, autocast, buffers)
        torch.testing.assert_close(found, expected)
    except Exception:  # the model may also fail on the spoilt values, with any error
        return set()
    return buffers if expected else set()


@torch.no_grad()
def _outputs_with_spoilt_buffers(
    copier: ModelCopier, inputs: Any, device: torch.device, autocast: bool, names: Collection[str]
) -> list[Tensor]:
    """Return the outputs of a copy of the model in evaluation and in training, with NaN or other values in `names`."""
    model = copier.independent_copy()
    for name in names:
        buffer = model.get_buffer(name)
        if buffer.is_floating_point() or buffer.is_complex():
            buffer.fill_(torch.nan)
        else:
            buffer.copy_(buffer == 0)  # a valid index, because an invalid one would end a GPU's process
    outputs = []
    for is_training in (False, True):
        model.train(is_training)
        with seeded_global_rngs(0, device):
            outputs += tensors_in(run_forward(model, clone_tensors(inputs), device, autocast))
    return outputs
