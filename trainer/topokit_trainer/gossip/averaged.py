"""Compute the averaged model: the mean of the parameters and buffers over all ranks."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager

import torch
from torch import Tensor

from topokit_trainer.common.mixing.consensus import blocks, node_mean
from topokit_trainer.common.mixing.finite import finite_rows
from topokit_trainer.common.parameters.rows import ParameterRows, real_values
from topokit_trainer.common.ranks.raw_bytes import fingerprint
from topokit_trainer.common.ranks.world import World
from topokit_trainer.gossip.broadcast import copy_from_first, find_differing


def _weight(world: World, stacks: Sequence[Tensor], left_out: bool) -> Tensor:
    """Return this rank's weight in the mean. A rank that is left out or not finite gets zero, unless all ranks do."""
    fine = finite_rows(stacks)[0].double() if stacks else torch.ones(1, dtype=torch.float64, device=world.device)
    if left_out:
        fine.zero_()
    ranks = float(world.sum(fine.clone()))
    return (fine / ranks if ranks else torch.full_like(fine, 1 / world.size)).cpu()


@contextmanager
def averaged(rows: ParameterRows, buffers: Sequence[Tensor], world: World, *, left_out: bool) -> Iterator[None]:
    """Replace the parameters and buffers by their means over all ranks, and restore them on exit.

    A rank whose values are not finite is left out of the mean, and keeps the mean on exit. A rank that passes
    `left_out` gets its own values back, for the next round to judge. See also `GossipMixer.averaged`.
    """
    stacks = rows.gather()
    # Skip buffers that are equal on all ranks, such as lookup tables and masks, which can be large.
    differing = find_differing(world, buffers)
    floating = [real_values(buffers[index]) for index in differing if _has_mean(buffers[index])]
    discrete = {index: ranks for index, ranks in differing.items() if not _has_mean(buffers[index])}
    weight = _weight(world, stacks, left_out)
    weight_of_buffers = _weight(world, [_as_row(buffer, world) for buffer in floating], left_out)
    restored = [x for index, x in enumerate(buffers) if weight_of_buffers or left_out or index not in differing]
    if weight or left_out:
        restored += stacks
    own = [tensor.clone() for tensor in restored]
    try:
        with torch.no_grad():
            for stack in _unequal(world, stacks):
                for columns in blocks(stack.shape[1]):
                    stack[:, columns] = node_mean([stack[:, columns]], weight, world)[0]
            for buffer in floating:
                mean = node_mean([_as_row(buffer, world)], weight_of_buffers, world)[0]
                buffer.copy_(mean.to(buffer.dtype).view(buffer.shape))
            copy_from_first(world, buffers, discrete)
            rows.scatter()
        yield
    finally:
        with torch.no_grad():
            for tensor, value in zip(restored, own, strict=True):
                tensor.copy_(value)
            rows.scatter()


def _unequal(world: World, stacks: Sequence[Tensor]) -> list[Tensor]:
    """Return the stacks that may differ between ranks.

    After an exact mean, all stacks are equal. Averaging them would send 14 times the bytes of a round in 4 bits.
    """
    everyone = world.gather([fingerprint(stack) for stack in stacks])
    if any(found != everyone[0] for found in everyone):
        return list(stacks)
    # The fast fingerprints can miss a difference, so a slower hash confirms that the stacks are equal.
    return [stacks[index] for index in find_differing(world, stacks)]


def _has_mean(buffer: Tensor) -> bool:
    return buffer.is_floating_point() or buffer.is_complex()


def _as_row(buffer: Tensor, world: World) -> Tensor:
    return buffer.to(world.device).reshape(1, -1)
