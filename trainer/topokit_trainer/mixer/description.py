"""Describe a model, so that sites and ranks can compare their models without sending them."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

import torch
from torch import Tensor, nn

from topokit_trainer.common.parameters.rows import local_part
from topokit_trainer.mixer.agreement import Description, short_hash
from topokit_trainer.mixer.fingerprints import digests, plain_tensors
from topokit_trainer.mixer.model_tensors import ModelTensors, unwrapped

# The attributes by which the layers of peft and loralib multiply an adapter's output.
ADAPTER_SCALES = ("lora_alpha", "scaling")


def describe_model(tensors: ModelTensors) -> Description:
    """Describe the parameters and the saved buffers, the scaling of adapters, and the quantized weights."""
    frozen = set(tensors.frozen)
    forms = {}
    for name, parameter in tensors.named_parameters().items():
        forms[f"parameter {name}"] = (
            f"frozen {form_of(parameter)}" if parameter in frozen else trained_form_of(parameter)
        )
    forms |= quantized_forms(tensors)
    for name, buffer in tensors.named_buffers(saved=True).items():
        forms[f"buffer {name}"] = form_of(buffer)
    description = Description(tensors=forms, quantized=quantized_fingerprints(tensors))
    return description.with_settings(adapter_settings(tensors.owner))


def form_of(tensor: Tensor) -> str:
    """Describe the dtype and shape of a tensor."""
    return f"{str(tensor.dtype).removeprefix('torch.')} of shape {tuple(tensor.shape)}"


def trained_form_of(tensor: Tensor) -> str:
    """Describe a tensor that is mixed. Its values are sent in the order in which they lie in memory."""
    dense = torch.empty_like(local_part(tensor), device="meta")
    return form_of(tensor) if dense.is_contiguous() else f"{form_of(tensor)} with strides {dense.stride()}"


def quantized_forms(tensors: ModelTensors) -> dict[str, str]:
    """Describe how bitsandbytes has quantized each 4-bit parameter."""
    forms = {}
    for name, parameter in tensors.named_parameters().items():
        if (state := getattr(parameter, "quant_state", None)) is not None:
            blocks = f"blocks of {state.blocksize}{' with quantized scales' if state.nested else ''}"
            forms[f"parameter {name}"] = f"{state.quant_type} of shape {tuple(state.shape)} in {blocks}"
    return forms


def adapter_settings(model: nn.Module | None) -> dict[str, Any]:
    """Return the `ADAPTER_SCALES` of each module that has any."""
    settings = {}
    for name, module in () if model is None else model.named_modules():
        for attribute in ADAPTER_SCALES:
            value = vars(module).get(attribute)
            if isinstance(value, Mapping) and len(value) == 1:  # peft has one value for each adapter
                (value,) = value.values()
            if isinstance(value, int | float | Mapping):
                settings[f"{attribute} of {unwrapped(name) or 'the model'}"] = value
    return settings


def quantized_fingerprints(tensors: ModelTensors) -> dict[str, str]:
    """Return a fingerprint of each parameter of bitsandbytes, which keeps the scales outside of the tensor."""
    # An 8-bit layer moves the scales from its weight to its own state in the first forward pass.
    modules: Iterable[Any] = () if tensors.owner is None else tensors.owner.modules()
    moved = {module.weight: module.state.SCB for module in modules if _holds_scales(module)}
    fingerprints = {}
    for name, parameter in tensors.named_parameters().items():
        state = getattr(parameter, "quant_state", None)
        parts = [moved.get(parameter, getattr(parameter, "SCB", None))] if state is None else state.as_dict().values()
        if scales := [part for part in parts if isinstance(part, Tensor)]:
            fingerprints[name] = fingerprint_of_all([parameter.data, *scales])
    return fingerprints


def _holds_scales(module: nn.Module) -> bool:
    return getattr(vars(module).get("state"), "SCB", None) is not None


def fingerprint_of_all(tensors: Iterable[Tensor]) -> str:
    """Return 16 hexadecimal digits that depend on all bytes of the tensors, or of this rank's shards."""
    return short_hash(b"".join(digests(plain_tensors(tensors))))
