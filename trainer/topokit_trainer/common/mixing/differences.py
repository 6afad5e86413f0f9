"""Add the difference of two models to a third, without a temporary model."""

from __future__ import annotations

import torch
from torch import Tensor

from topokit_trainer.common.mixing.consensus import cached_blocks
from topokit_trainer.common.mixing.operators import cpu_kernels

GPU_BLOCKS = 2  # on a GPU, the temporary difference has the size of half a model
MIN_KERNEL_VALUES = 1 << 20  # for fewer values, the compiled kernel is not worth loading


def add_difference(
    x: Tensor, alpha: float, plus: Tensor, minus: Tensor, out: Tensor, copy: Tensor | None = None
) -> None:
    """Write ``x + alpha * (plus - minus)`` into `out` and `copy`, each of which may be one of the inputs.

    `minus` is first rounded to the dtype of `plus`. The arithmetic has the dtype of `x`.

    Examples
    --------
    >>> x = torch.ones(2)
    >>> add_difference(x, 0.5, torch.tensor([3.0, 5.0]), x, out=x)
    >>> x
    tensor([2., 3.])
    """
    tensors = [x, plus, minus, out] if copy is None else [x, plus, minus, out, copy]
    if all(map(_suits_kernel, tensors)) and (kernels := cpu_kernels()):
        kernels.add_difference(alpha, *(tensor.view(-1).numpy() for tensor in tensors))
        return
    for base, added, subtracted, result, *copies in cached_blocks(*tensors, on_gpu=GPU_BLOCKS):
        torch.add(base, added.to(x.dtype) - subtracted.to(added.dtype), alpha=alpha, out=result)
        for target in copies:
            target.copy_(result)


def preload_difference_kernel(x: Tensor) -> None:
    """Load the kernel if `x` needs it. That takes seconds, for which no peer should have to wait."""
    if _suits_kernel(x) and (kernels := cpu_kernels()):
        kernels.compile_difference_kernel()


def _suits_kernel(x: Tensor) -> bool:
    # With several threads, PyTorch's operations use them all.
    is_worthwhile = x.numel() >= MIN_KERNEL_VALUES and torch.get_num_threads() == 1
    return is_worthwhile and x.is_cpu and x.dtype == torch.float32 and x.is_contiguous()
