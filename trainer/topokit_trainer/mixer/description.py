"""Describe a model, so that sites and ranks can compare their models without sending them."""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping
from typing import Any

import torch
from torch import Tensor, nn

from topokit_trainer.common.parameters.rows import local_part
from topokit_trainer.common.ranks.raw_bytes import as_bytes
from topokit_trainer.mixer.agreement import SKETCH_TOLERANCE, Description, short_hash
from topokit_trainer.mixer.fingerprints import digests, plain_tensors
from topokit_trainer.mixer.model_tensors import ModelTensors, unwrapped

# The attributes by which the layers of peft and loralib multiply an adapter's output.
ADAPTER_SCALES = ("lora_alpha", "scaling")
# The relative differences up to which quantized weights count as equal.
SCALES_TOLERANCE = 1e-5
CODES_TOLERANCE = 0.03
SAMPLED_CODES = 1 << 16  # bytes of each quantized parameter
SKETCH_PARTS = 5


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
    return description.with_settings(adapter_settings(tensors.model))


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
    """Return a sketch of the scales and the codes of each parameter of bitsandbytes.

    A hash would not do, because kernels round differently: they choose other codes for a few values, and double
    quantization subtracts a mean whose last bits depend on the order of the sum. The scales, which are maxima, are
    otherwise equal on all hardware, and any training changes them. They are therefore compared closely.
    """
    scales = quantized_parameters(tensors)
    fingerprints = {}
    for name, parameter in tensors.named_parameters().items():
        if parameter in scales:
            numbers = sketch(scales[parameter], SCALES_TOLERANCE) + sketch(_some_levels(parameter), CODES_TOLERANCE)
            fingerprints[name] = " ".join(map(str, numbers))
    return fingerprints


def quantized_parameters(tensors: ModelTensors) -> dict[nn.Parameter, Tensor]:
    """Map each parameter of bitsandbytes to its scales, which are outside of the tensor.

    With double quantization, the result has the scales of the scales, plus the mean that was subtracted from those.
    """
    # An 8-bit layer moves the scales from its weight to its own state in the first forward pass.
    modules: Iterable[Any] = () if tensors.model is None else tensors.model.modules()
    moved = {module.weight: module.state.SCB for module in modules if _holds_scales(module)}
    found = {}
    for parameter in tensors.parameters:
        state = getattr(parameter, "quant_state", None)
        if state is not None:
            found[parameter] = state.state2.absmax + state.offset if state.nested else state.absmax
        elif (scales := moved.get(parameter, getattr(parameter, "SCB", None))) is not None:
            found[parameter] = scales
    return found


def _some_levels(parameter: nn.Parameter) -> Tensor:
    """Return the levels that evenly spaced bytes of a quantized parameter, or of this rank's shard, stand for."""
    codes = as_bytes(local_part(parameter.data).contiguous())
    codes = codes[:: len(codes) // SAMPLED_CODES + 1].cpu()
    state = getattr(parameter, "quant_state", None)
    if state is None:
        return codes.view(torch.int8)
    # Compare levels and not codes, because fp4 has two codes for zero, and neighbouring levels with distant codes.
    levels: Tensor = state.code.cpu()
    return levels[torch.cat([codes >> 4, codes & 15]).long()]


def sketch(values: Tensor, tolerance: float) -> list[int]:
    """Return a few integers that change by about `SKETCH_TOLERANCE` if `values` change by the relative `tolerance`.

    They hold the logarithm of the norm, and the sums of interleaved parts, divided by the norm. The mean of those sums
    is subtracted, so that errors of one sign do not add up. Checkpoints store sketches, so they must not change.

    Examples
    --------
    >>> x = torch.arange(1.0, 11.0)
    >>> sketch(x, 0.01), sketch(x + 1e-4, 0.01) == sketch(x, 0.01), sketch(2 * x, 0.01)[0]
    ([2977, -204, -102, 0, 102, 204], True, 3670)
    """
    values = values.detach().cpu().double().flatten().nan_to_num(0.0, 0.0, 0.0)
    norm = float(torch.linalg.vector_norm(values)) or 1.0
    sums = nn.functional.pad(values, (0, -len(values) % SKETCH_PARTS)).view(-1, SKETCH_PARTS).sum(0)
    numbers = [math.log(norm), *((sums - sums.mean()) / norm).tolist()]
    return [round(number * SKETCH_TOLERANCE / tolerance) for number in numbers]


def _holds_scales(module: nn.Module) -> bool:
    return getattr(vars(module).get("state"), "SCB", None) is not None


def fingerprint_of_all(tensors: Iterable[Tensor]) -> str:
    """Return 16 hexadecimal digits that depend on all bytes of the tensors, or of this rank's shards."""
    return short_hash(b"".join(digests(plain_tensors(tensors))))
