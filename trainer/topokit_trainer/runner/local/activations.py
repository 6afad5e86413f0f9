"""Estimate the memory of a forward pass from the sizes of its tensors, so that it is the same on every machine."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from contextlib import suppress
from typing import Any

import torch
from torch import Tensor
from torch.nn import functional
from torch.overrides import TorchFunctionMode

from topokit_trainer.common.torch_private import storage_key

LIVE_TENSORS = 4  # without gradients: a layer's input, its output, its workspace, and a residual
# Only the allocator of a GPU raises `torch.OutOfMemoryError`. That of the CPU, cuBLAS and cuDNN raise a `RuntimeError`.
OUT_OF_MEMORY_PHRASES = ("DefaultCPUAllocator", "bad_alloc", "_ALLOC_FAILED", "out of memory")


def is_out_of_memory(error: Exception) -> bool:
    """Return whether an error says that an allocation failed, on any device."""
    if isinstance(error, torch.OutOfMemoryError | MemoryError):
        return True
    return any(phrase in str(error) for phrase in OUT_OF_MEMORY_PHRASES)


class ActivationSizes(TorchFunctionMode):
    """Records the bytes of the tensors that PyTorch's functions create. It does not see inside TorchScript.

    Examples
    --------
    >>> sizes = ActivationSizes()
    >>> sizes.record(lambda: torch.ones(5, 2).relu_().T.sum(1))
    >>> sizes.largest, sizes.total
    (40, 48)
    """

    largest = 0
    total = 0
    fused_scores = 0  # the bytes of attention scores, which only an unfused kernel creates

    def record(self, forward: Callable[[], object]) -> None:
        """Run a forward pass, and add its tensors."""
        with torch.compiler.set_stance("force_eager"), self:  # a compiled model would be compiled again for this mode
            forward()

    def peak_bytes(self, with_gradients: bool) -> int:
        """Return about how many bytes the pass holds at once. Autograd keeps most tensors until its end."""
        if with_gradients:
            return self.total
        return LIVE_TENSORS * self.largest

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        result = func(*args, **(kwargs or {}))
        arguments = _bytes_by_storage(args)
        results = _bytes_by_storage(result if isinstance(result, tuple | list) else [result])
        for address, size in results.items():
            if address not in arguments:  # views and in-place results need no memory
                self._add(size)
        if func is functional.multi_head_attention_forward and len(args) >= 5:  # it need not return its large scores
            query, key, _, width, heads = args[:5]
            self._add(query.nbytes // width * heads * len(key))
        if func is functional.scaled_dot_product_attention:
            named = dict(zip(("query", "key"), args, strict=False)) | (kwargs or {})
            self.fused_scores += named["query"].nbytes // named["query"].size(-1) * named["key"].size(-2)
        return result

    def _add(self, size: int) -> None:
        self.largest = max(self.largest, size)
        self.total += size


def _bytes_by_storage(values: Iterable[Any]) -> dict[int, int]:
    """Return the sizes of the tensors among `values`, by the keys of their storages."""
    sizes = {}
    for value in values:
        if isinstance(value, Tensor):
            with suppress(RuntimeError):  # sparse tensors, and those inside `vmap`, have no storage
                sizes[storage_key(value)] = value.untyped_storage().nbytes()
    return sizes
