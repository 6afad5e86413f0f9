"""Refuse to resume a run, or to reuse its results, if the model's frozen weights are not those that it has trained on.

The nodes' states hold only what training changes, and the model's function creates the rest anew. The averaged model
that the run has stored is complete, so the two can be compared.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

from topokit.errors import InputError
from topokit_trainer.common.messages import warn
from topokit_trainer.common.saved_state import load_saved_state
from topokit_trainer.runner.local.stacks import NodeStacks, detect_model_traits
from topokit_trainer.runner.stored_run import StoredRun

# Processors round a seeded initialization differently. This fraction of the largest value allows for a QR or an SVD.
ROUNDING_TOLERANCE = 1e-4
MAX_OTHER_CODES = 0.01  # the fraction of a quantized weight's codes that such rounding may change
VALUES_PER_PIECE = 1 << 20  # values that are compared at a time
TRIAL_PASSES = 32  # forward passes that show whether training itself changes a tensor, as after a warm-up


def require_same_frozen_weights(stored: StoredRun, stacks: NodeStacks, inputs: Any) -> None:
    """Raise `InputError` if a frozen parameter or a constant buffer differs from that of the stored model.

    `inputs` are the inputs of one node's batch.
    """
    frozen = stacks.constants()
    file = _stored_model_file(stored)
    if not frozen or file is None:
        return
    try:
        differing = list(_differing_names(frozen, file))
    except Exception as error:  # the readers raise many types of exceptions for a damaged file
        reason = f"cannot be read ({error})" if file.exists() else "is missing"
        warn(
            f"cannot check whether the frozen weights changed since the run in {stored.folder}, because {file} "
            f"{reason}; if so, pass --overwrite"
        )
        return
    if not differing:
        return
    changing = detect_model_traits(stacks.template, inputs, stacks.copier, passes=TRIAL_PASSES).changing_buffers
    if names := [name for name in differing if name not in changing]:
        raise InputError(
            f"the frozen tensor {names[0]} differs from that of the run in {stored.folder}; load the pretrained "
            "weights that the run began with, and seed those that are random, or pass another --out or --overwrite. "
            f"If training itself has changed this tensor, remove {file} to resume with its initial value"
        )


def _stored_model_file(stored: StoredRun) -> Path | None:
    """Return the file of the run's most recent averaged model, or None if the run has not stored one yet."""
    if checkpoints := stored.checkpoints():
        pickled = sorted(checkpoints[-1].glob("model*.pt"))  # see `write_state_dict`
        return pickled[0] if pickled else checkpoints[-1] / "model.safetensors"
    result = stored.folder / "averaged-model.pt"
    # A run on a real clock has snapshots, which stay when it is extended. Otherwise the file may be a replaced run's.
    if stored.is_finished or (result.exists() and stored.has_node_states):
        return result
    return None


def _differing_names(frozen: Mapping[str, Tensor], file: Path) -> Iterator[str]:
    """Yield the names of the tensors that have other values in `file`, which is read one tensor at a time."""
    with ExitStack() as stack:
        read: Callable[[str], Tensor]
        if file.suffix == ".safetensors":
            from safetensors import safe_open

            content = stack.enter_context(safe_open(file, framework="pt"))
            read = content.get_tensor
        else:
            content = load_saved_state(file, mmap=True)
            read = content.__getitem__
        stored_names = set(content.keys())
        for name, tensor in frozen.items():
            # Another version of the model's library may use other names.
            if name in stored_names and _differs(tensor, read(name)):
                yield name


def _differs(tensor: Tensor, stored: Tensor) -> bool:
    """Return whether a tensor differs from the `stored` one by more than rounding."""
    is_parameter = isinstance(tensor, torch.nn.Parameter)
    if tensor.shape != stored.shape:
        return is_parameter  # a buffer is then a cache that has grown
    if not tensor.numel():
        return False
    pieces = list(zip(_pieces(tensor), _pieces(stored), strict=True))
    if tensor.is_floating_point() or tensor.is_complex():
        return not all(_are_close(own.cpu(), theirs) for own, theirs in pieces)
    unequal = sum(int((own.cpu() != theirs).sum()) for own, theirs in pieces)
    allowed = MAX_OTHER_CODES * tensor.numel() if is_parameter else 0
    return unequal > allowed


def _pieces(tensor: Tensor) -> tuple[Tensor, ...]:
    values = tensor.detach()
    if hasattr(values, "__tensor_flatten__"):  # a quantized subclass, as in torchao
        values = values.dequantize()
    pieces: tuple[Tensor, ...] = values.reshape(-1).split(VALUES_PER_PIECE)
    return pieces


def _are_close(own: Tensor, stored: Tensor) -> bool:
    last_bit = torch.finfo(own.dtype).eps  # a tiny difference can change it, if the values are cast to half precision
    dtype = torch.complex64 if own.is_complex() else torch.float32
    own = own.to(dtype)
    stored = stored.to(dtype)
    largest = float(stored.abs().nan_to_num(nan=0, posinf=0).max())
    return torch.allclose(own, stored, rtol=last_bit, atol=ROUNDING_TOLERANCE * largest, equal_nan=True)
