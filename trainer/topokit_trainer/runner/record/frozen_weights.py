"""Refuse to resume a run, or to reuse its results, if the model's frozen weights are not those that it has trained on.

The nodes' states hold only what training changes, and the model's function creates the rest anew. The averaged model
that the run has stored is complete, so the two can be compared, with a tolerance for other processors. But training
may have changed a frozen tensor at any step. The hashes of the initial values, in the run's fingerprint, show that.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, suppress
from hashlib import sha256
from pathlib import Path

import torch
from torch import Tensor

from topokit.errors import InputError
from topokit_trainer.common.messages import warn
from topokit_trainer.common.ranks.raw_bytes import as_bytes, as_memoryview
from topokit_trainer.common.saved_state import load_saved_state
from topokit_trainer.runner.local.fingerprint import FROZEN_PART
from topokit_trainer.runner.stored_run import StoredRun

# Processors round a seeded initialization differently. This fraction of the largest value allows for a QR or an SVD.
ROUNDING_TOLERANCE = 1e-4
MAX_OTHER_CODES = 0.01  # the fraction of a quantized weight's codes that such rounding may change
VALUES_PER_PIECE = 1 << 20  # values that are compared at a time
HASH_DIGITS = 16


def hashes_of(frozen: Mapping[str, Tensor]) -> dict[str, str]:
    """Return a hash of each tensor's values. Those of a type that hides its values are left out."""
    hashes = {}
    for name, tensor in frozen.items():
        with suppress(RuntimeError, TypeError):
            hashes[name] = _hash(tensor)
    return hashes


def require_same_frozen_weights(stored: StoredRun, frozen: Mapping[str, Tensor], hashes: Mapping[str, str]) -> None:
    """Raise `InputError` if a `frozen` tensor is not the one that the run began with, and warn if it may not be.

    `hashes` is the result of `hashes_of` for these tensors.
    """
    initial: dict[str, str] = {}  # topokit 0.15 and earlier stored none
    with suppress(InputError):  # a run resumes with damaged settings, and reports a damaged checkpoint itself
        initial = stored.data_fingerprint().get(FROZEN_PART, {})
    doubtful = {
        name: tensor for name, tensor in frozen.items() if name not in initial or initial[name] != hashes.get(name)
    }
    if not doubtful:
        return
    file = _stored_model_file(stored)
    if file is None:
        names = [name for name in doubtful if name in initial]
        if names and stored.has_node_states:  # an unfinished run on a real clock
            _warn_of_difference(names[0], stored, "another processor has rounded it differently")
        return
    try:
        differing = dict(_differing_tensors(doubtful, file))
    except Exception as error:  # the readers raise many types of exceptions for a damaged file
        reason = f"cannot be read ({error})" if file.exists() else "is missing"
        warn(
            f"cannot check whether the frozen weights changed since the run in {stored.folder}, because {file} "
            f"{reason}; if so, pass --overwrite"
        )
        return
    never_changed = [name for name, stored_hash in differing.items() if stored_hash == initial.get(name)]
    if weights := [name for name in never_changed if not _may_be_marker(frozen[name])]:
        raise InputError(
            f"the frozen tensor {weights[0]} differs from that of the run in {stored.folder}; load the "
            "pretrained weights that the run began with, and seed those that are random, or pass another --out or "
            "--overwrite"
        )
    if changed := [name for name in differing if name not in never_changed]:
        _warn_of_difference(changed[0], stored, "training has changed it, and it starts again from its initial value")
    elif never_changed:
        _warn_of_difference(never_changed[0], stored, "it is unused and was never initialized")


def _may_be_marker(tensor: Tensor) -> bool:
    """Return whether this is a buffer of one value. Some models leave one uninitialized, and use only its dtype."""
    return tensor.numel() == 1 and not isinstance(tensor, torch.nn.Parameter)


def _warn_of_difference(name: str, stored: StoredRun, other_cause: str) -> None:
    warn(
        f"the frozen tensor {name} differs from that of the run in {stored.folder}. Either {other_cause}, or the "
        "model has other pretrained weights; in that case, the result is wrong, so load those that the run began with"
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


def _differing_tensors(frozen: Mapping[str, Tensor], file: Path) -> Iterator[tuple[str, str]]:
    """Yield the name and the hash of each tensor that has other values in `file`, reading one tensor at a time."""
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
                yield name, _hash(read(name))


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


def _hash(tensor: Tensor) -> str:
    digest = sha256()
    for piece in _pieces(tensor):
        digest.update(as_memoryview(as_bytes(piece.cpu().contiguous())))
    return digest.hexdigest()[:HASH_DIGITS]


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
