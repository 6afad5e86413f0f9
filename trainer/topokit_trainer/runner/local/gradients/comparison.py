"""Decide whether a node's gradients equal those of the loop up to rounding, in the precision in which it trains.

No fixed tolerance can do that alone: a rounding error may switch a ReLU or a max-pooling, and normalization may magnify
it. If the results are not close, the loop therefore repeats its pass with weights that are off by a few rounding
errors. An engine agrees if it differs from the loop by little more than these passes do.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, NamedTuple

import torch
from torch import Tensor

from topokit_trainer.common.mixing.consensus import accumulation_dtype
from topokit_trainer.common.precision import product_epsilon
from topokit_trainer.runner.local.calls import clone_tensors
from topokit_trainer.runner.local.gradients.engines import LoopGradients
from topokit_trainer.runner.local.models.stacks import NodeStacks

SHIFT_PATTERNS = 2  # each is tried with both signs
NOISE_FACTOR = 4  # an engine may differ by this multiple of what the shifted weights change
MAX_TOLERANCE = 0.1  # with TF32 or bfloat16, the results of two kernels differ by several percent
FLOAT32_EPSILON = torch.finfo(torch.float32).eps


class NodePass(NamedTuple):
    """The forward and backward pass of one row on its batch."""

    row: int
    inputs: Any
    targets: Tensor
    step: int


def results_of_row(stacks: NodeStacks, row: int, loss: Tensor, buffers: list[Tensor] | None = None) -> list[Tensor]:
    """Return copies of what a pass has computed for a row: its loss, its gradients and its buffers.

    Pass `buffers`, copies of the stacks of buffers, if those have been restored since the pass.
    """
    if buffers is None:
        buffers = list(stacks.buffers.values())
    results = [loss, *(rows[row] for rows in (*stacks.all_gradients, *buffers))]
    return [x.to(accumulation_dtype(x.dtype), copy=True) for x in results]


def results_of_loop(loop: LoopGradients, node_pass: NodePass, shifts: list[Tensor] | None = None) -> list[Tensor]:
    """Return the `results_of_row` in the loop, and leave the row as it was. `shifts` are factors on its weights."""
    row, inputs, targets, step = node_pass
    stacks = loop.stacks
    with stacks.restoring_rows(slice(row, row + 1)), stacks.attributes(row).restoring():
        for stack, factors in zip(stacks.all_stacks, shifts or (), strict=False):
            stack.detach()[row].mul_(factors)
        loss = loop.compute(row, clone_tensors(inputs), clone_tensors(targets), step)
        return results_of_row(stacks, row, loss)


def agrees_with_loop(found: list[Tensor], expected: list[Tensor], loop: LoopGradients, node_pass: NodePass) -> bool:
    """Return whether the results `found` differ from those of the loop, `expected`, only by rounding."""
    stacks = loop.stacks
    epsilon = max(product_epsilon(stack, loop.autocast) for stack in stacks.all_stacks)
    sizes = _norms(expected)
    if not sizes.isfinite().all():  # the node has diverged, in any engine
        return True
    # The gradient of a fitted batch is nothing but rounding errors, so its own size cannot be the only measure.
    weights = _norms([stack.detach()[node_pass.row] for stack in stacks.all_stacks]).sum()
    tolerance = min(3 * epsilon**0.5, MAX_TOLERANCE)  # a thousandth in float32
    allowed = tolerance * sizes + NOISE_FACTOR * FLOAT32_EPSILON * weights
    differences = _distances(found, expected)
    is_explained = differences <= allowed
    if is_explained.all():
        return True
    for shifts in _shifts_of_weights(stacks, epsilon**0.75):
        noise = _distances(results_of_loop(loop, node_pass, shifts), expected)
        is_explained |= differences <= allowed + NOISE_FACTOR * noise
        if is_explained.all():
            return True
    return False


def _shifts_of_weights(stacks: NodeStacks, size: float) -> Iterator[list[Tensor]]:
    """Yield factors of 1 ± `size` for a row of each stack. One of two opposite shifts crosses a kink that is near."""
    generator = torch.Generator().manual_seed(0)
    for _ in range(SHIFT_PATTERNS):
        shifts = []
        for stack in stacks.all_stacks:
            bits = torch.randint(2, stack.shape[1:], generator=generator, dtype=stack.dtype, device="cpu")
            shifts.append(bits.to(stack.device).sub_(0.5).mul_(2 * size))
        yield [1 + shift for shift in shifts]
        yield [1 - shift for shift in shifts]


def _distances(some: list[Tensor], others: list[Tensor]) -> Tensor:
    return _norms([one - other for one, other in zip(some, others, strict=True)])


def _norms(tensors: list[Tensor]) -> Tensor:
    norms = [torch.linalg.vector_norm(x, dtype=accumulation_dtype(x.dtype)) for x in tensors]
    return torch.stack(norms).cpu()
