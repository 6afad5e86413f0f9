"""The compiled library of the emulated CUDA device, and access to the device for work that is not an operator."""

import ctypes
from collections.abc import Iterable
from functools import cache

import torch
from torch import Tensor

from support.devices import build


@cache
def library() -> ctypes.CDLL:
    loaded = ctypes.CDLL(str(build.library()))
    for name in ("synchronizations_so_far", "allocated_bytes", "peak_bytes", "moved_bytes", "get_stream"):
        getattr(loaded, name).restype = ctypes.c_long
    loaded.set_stream.argtypes = ctypes.c_int, ctypes.c_long
    loaded.record_stream.argtypes = ctypes.c_void_p, ctypes.c_long
    loaded.count_launch.argtypes = ctypes.c_char_p, ctypes.c_long
    loaded.use_tensor.argtypes = ctypes.c_void_p, ctypes.c_bool, ctypes.c_char_p
    loaded.use_tensor.restype = ctypes.c_char_p
    return loaded


def use(name: str, read: Iterable[Tensor], written: Iterable[Tensor]) -> None:
    """Note that the current stream uses some tensors. Raise an error if it should have waited for another stream."""
    for tensors, writes in ((read, False), (written, True)):
        for tensor in tensors:
            if race := library().use_tensor(tensor._cdata, writes, name.encode()):
                raise RuntimeError(race.decode())


def extent(tensor: Tensor) -> int:
    """Return the number of bytes from a tensor's first element to the end of its last."""
    last = sum((size - 1) * stride for size, stride in zip(tensor.shape, tensor.stride(), strict=True))
    return (last + 1) * tensor.element_size() if tensor.numel() else 0


def host_view(tensor: Tensor) -> Tensor:
    """Return a CPU tensor on the memory of an emulated CUDA tensor. Its use is neither checked nor counted."""
    if tensor.numel() == 0:
        return torch.empty(tensor.shape, dtype=tensor.dtype)
    memory = (ctypes.c_char * extent(tensor)).from_address(tensor.data_ptr())
    return torch.frombuffer(memory, dtype=tensor.dtype).as_strided(tensor.shape, tensor.stride())
