"""The averaged model: the mean over ranks of what each of them trains."""

from __future__ import annotations

import warnings
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn

from topokit.files import replacing
from topokit_trainer.gossip.consensus import blocks, node_mean
from topokit_trainer.gossip.finite import finite_rows
from topokit_trainer.gossip.parameters import ParameterRows
from topokit_trainer.ranks.world import World


def _weight(world: World, stacks: Sequence[Tensor]) -> Tensor:
    """Return the weight of this rank in the mean: zero if its values are not finite, and those of another rank are."""
    fine = finite_rows(stacks)[0].double() if stacks else torch.ones(1, dtype=torch.float64, device=world.device)
    ranks = float(world.sum(fine.clone()))
    return (fine / ranks if ranks else torch.full_like(fine, 1 / world.size)).cpu()


@contextmanager
def averaged(rows: ParameterRows, buffers: Sequence[Tensor], world: World) -> Iterator[None]:
    """Inside, parameters and buffers are the means over all ranks, as `GossipMixer.averaged` describes them.

    A rank whose values are not finite has no part in the mean, and keeps the mean afterwards.
    """
    tensors, part = [*rows.gather(), *buffers], _weight(world, rows.stacks)
    part_of_buffers = _weight(world, [x.reshape(1, -1) for x in buffers if x.is_floating_point()])
    parts = [part] * len(rows.stacks) + [part_of_buffers] * len(buffers)
    own = [tensor.clone() for tensor in tensors]
    try:
        with torch.no_grad():
            for stack in rows.stacks:
                for columns in blocks(stack.shape[1]):
                    stack[:, columns] = node_mean([stack[:, columns]], part, world)[0]
            for buffer in buffers:
                if buffer.is_floating_point():
                    buffer.copy_(node_mean([buffer.reshape(1, -1)], part_of_buffers, world)[0].view(buffer.shape))
                else:
                    buffer.copy_(world.first(buffer.cpu()))
            rows.scatter()
            for tensor, value, has_part in zip(tensors, own, parts, strict=True):
                if not has_part:
                    value.copy_(tensor)
        yield
    finally:
        with torch.no_grad():
            for tensor, value in zip(tensors, own, strict=True):
                tensor.copy_(value)
            rows.scatter()


def full_state_dict(model: nn.Module) -> dict[str, Any]:
    """Return a copy of the state dict on the CPU; ranks that hold shards of FSDP put them together."""
    if any(hasattr(parameter, "to_local") for parameter in model.parameters()):
        from torch.distributed.checkpoint.state_dict import StateDictOptions, get_model_state_dict

        state: dict[str, Any] = get_model_state_dict(model, options=StateDictOptions(full_state_dict=True))
    else:
        state = model.state_dict()
    return {name: value.detach().to("cpu", copy=True).contiguous() for name, value in state.items()}


def write_state_dict(path: str | Path, state: dict[str, Any]) -> None:
    """Write safetensors by that suffix, else as ``torch.save`` does; without safetensors, fall back to ``.pt``."""
    safe = Path(path).suffix == ".safetensors"
    if safe and find_spec("safetensors") is None:
        needing, path, safe = path, f"{path}.pt", False
        warnings.warn(
            f"{needing} needs safetensors: pip install safetensors; the model is in {path}, for torch.load",
            RuntimeWarning,
            stacklevel=3,
        )
    with replacing(path) as file:
        if safe:
            from safetensors.torch import save

            file.write(save(state))
        else:
            torch.save(state, file)
