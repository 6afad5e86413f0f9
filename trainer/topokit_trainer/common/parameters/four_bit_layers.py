"""Keep evaluations from changing the 4-bit layers of bitsandbytes.

On a CPU with AVX512-BF16, such a layer converts its weight for inference when it is first evaluated. That rounds its
scales, and from then on, no gradient passes through the layer, even in training mode.
"""

from __future__ import annotations

from collections.abc import Callable

from torch import nn

CONVERSION_FLAG = "support_avx512bf16_for_cpu"


def keep_four_bit_layers_trainable(model: nn.Module) -> Callable[[], None]:
    """Turn that conversion off, and return a function that turns it on again."""
    layers = [layer for layer in model.modules() if vars(layer).get(CONVERSION_FLAG)]

    def allow_conversion(*, is_allowed: bool = True) -> None:
        for layer in layers:
            setattr(layer, CONVERSION_FLAG, is_allowed)

    allow_conversion(is_allowed=False)
    return allow_conversion
