"""Serialize training state as JSON and raw tensors. Nothing is pickled, and tensors are sent without a full copy."""

from __future__ import annotations

import json
import os
import sys
import zlib
from collections import Counter, OrderedDict
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor

from topokit_trainer.common.ranks.raw_bytes import as_bytes, as_memoryview

PIECE = 1 << 22  # bytes that are copied from a GPU, or written to a socket, at a time
LONGEST_HEADER = 1 << 30  # bytes, both before and after decompression
MALFORMED = (ValueError, TypeError, LookupError, AttributeError, RuntimeError, OverflowError, MemoryError, zlib.error)
MAPPINGS: dict[str, Any] = {"Counter": Counter, "OrderedDict": OrderedDict, "dict": dict}  # subclasses first
COLLECTIONS: dict[str, Any] = {"size": torch.Size, "tuple": tuple, "list": list, "set": set}


class UnexpectedItemError(ValueError):
    """A downloaded item is well-formed, but does not have the expected structure or does not fit into memory."""


class AtMost(NamedTuple):
    """In a template for `read`, matches any value whose tensors have at most `size` bytes in total."""

    size: int


class Encoded(NamedTuple):
    """A value that is serialized for sending.

    Attributes
    ----------
    header : bytes
        Compressed JSON with the value's structure, and the dtype and shape of each tensor.
    tensors : list of Tensor
        The tensors that the value contains.
    """

    header: bytes
    tensors: list[Tensor]

    def pieces(self) -> Iterator[memoryview]:
        """Yield the bytes to send: the header's length, the header, and the tensors."""
        yield memoryview(len(self.header).to_bytes(8, "little") + self.header)
        for tensor in self.tensors:
            for piece in as_bytes(tensor.contiguous()).split(PIECE) if tensor.numel() else ():
                yield as_memoryview(piece.cpu())

    @property
    def size(self) -> int:
        """The total number of bytes that `pieces` yields."""
        return 8 + len(self.header) + sum(tensor.nbytes for tensor in self.tensors)


def encode(value: Any) -> Encoded:
    """Serialize a value made of tensors, NumPy values, and Python numbers, strings and containers.

    Tensors are not copied. Any other type raises `TypeError`.

    Examples
    --------
    >>> decode(encode({1: (np.float64(0.5), torch.ones(2))}), {})
    {1: (0.5, tensor([1., 1.]))}
    """
    tensors: list[Tensor] = []
    structure = _described(value, tensors)
    forms = [[str(x.dtype).removeprefix("torch."), list(x.shape)] for x in tensors]
    return Encoded(zlib.compress(json.dumps([forms, structure]).encode(), 1), tensors)


def _described(value: Any, tensors: list[Tensor]) -> Any:
    """Convert `value` to JSON. Anything except a number, a string or None becomes a list ``[kind, content]``."""
    if isinstance(value, np.generic):
        value = value.item()
    if value is None or isinstance(value, bool | int | float | str):
        return value
    if isinstance(value, Tensor):
        return _described_tensor(value, tensors)
    if isinstance(value, np.ndarray):
        return ["array", _described_tensor(torch.from_numpy(value.copy()), tensors)]
    for name, kind in MAPPINGS.items():
        if isinstance(value, kind):
            return [name, [[_described(k, tensors), _described(v, tensors)] for k, v in value.items()]]
    for name, kind in COLLECTIONS.items():
        if isinstance(value, kind):
            return [name, [_described(item, tensors) for item in value]]
    if isinstance(value, bytes | bytearray):
        return ["bytes", value.hex()]
    if isinstance(value, complex | torch.dtype | torch.device):
        return [type(value).__name__, str(value).removeprefix("torch.")]
    raise TypeError(f"it holds a {type(value).__name__}")


def _described_tensor(tensor: Tensor, tensors: list[Tensor]) -> Any:
    if hasattr(tensor, "placements"):
        return ["shard", [layout_of(tensor), _described_tensor(tensor.to_local(), tensors)]]  # type: ignore[attr-defined]
    if tensor.layout != torch.strided:
        raise TypeError("it holds a sparse tensor")
    # Preserve the memory layout, because fused optimizers need state with the same strides as the parameters.
    strides = tensor.stride()
    order = sorted(range(tensor.dim()), key=lambda dimension: -strides[dimension])
    tensors.append(tensor.detach().resolve_conj().permute(order))
    return ["tensor", [len(tensors) - 1, order]]


def layout_of(tensor: Any) -> str:
    """Describe how a distributed tensor is sharded."""
    return f"{tuple(tensor.shape)} {tensor.device_mesh.shape} {tensor.placements}"


def decode(encoded: Encoded, shards: Mapping[str, Any] | None) -> Any:
    """Rebuild the value that `encode` serialized.

    Parameters
    ----------
    shards : mapping or None
        Maps each `layout_of` string to a distributed tensor with that layout. Decoded shards are placed on its device
        mesh. With None, shards stay plain local tensors.
    """
    _, structure = _parsed(encoded.header)
    return _built(structure, encoded.tensors, shards)


def _parsed(header: bytes) -> Any:
    decompressor = zlib.decompressobj()
    text = decompressor.decompress(header, LONGEST_HEADER)
    if not decompressor.eof:
        raise ValueError("the header is incomplete, or too long")
    return json.loads(text)


def _built(description: Any, tensors: Sequence[Tensor], shards: Mapping[str, Any] | None) -> Any:
    if not isinstance(description, list):
        return description
    kind, content = description
    if kind in MAPPINGS:
        return MAPPINGS[kind]({_built(k, tensors, shards): _built(v, tensors, shards) for k, v in content})
    if kind in COLLECTIONS:
        return COLLECTIONS[kind]([_built(item, tensors, shards) for item in content])
    if kind == "tensor":
        index, order = content
        return tensors[index].permute([order.index(dimension) for dimension in range(len(order))])
    if kind == "array":
        array = _built(content, tensors, shards)
        return array if array.is_meta else array.numpy()
    if kind == "shard":
        layout, local = content
        local = _built(local, tensors, shards)
        return local if shards is None else _distributed(local, shards[layout])
    parse: dict[str, Callable[[str], Any]] = {
        "bytes": bytes.fromhex,
        "complex": complex,
        "dtype": _dtype,
        "device": torch.device,
    }
    return parse[kind](content)


def _distributed(local: Tensor, like: Any) -> Tensor:
    from torch.distributed.tensor import DTensor  # imported late, because the import takes a second

    sharded = DTensor.from_local(local, like.device_mesh, like.placements, shape=like.shape, stride=like.stride())
    return sharded.to(local.device)  # from_local moves it to the mesh's GPU, where a whole state may not fit


def _dtype(name: str) -> torch.dtype:
    dtype = vars(torch).get(name)
    if not isinstance(dtype, torch.dtype) or name.startswith("q"):  # quantized tensors also need their scales
        raise ValueError(f"{name!r} is not a dtype")
    return dtype


def copied(encoded: Encoded) -> Encoded:
    """Return a snapshot whose tensors are copied to the CPU, so that further training does not change it."""
    tensors = [x.to("cpu", copy=True, memory_format=torch.contiguous_format) for x in encoded.tensors]
    return Encoded(encoded.header, tensors)


def allocated(header: bytes) -> Encoded:
    """Return an `Encoded` with uninitialized CPU tensors of the dtypes and shapes that `header` lists."""
    forms, _ = _parsed(header)
    return Encoded(header, _empty(forms, "cpu"))


def _empty(forms: Any, device: str) -> list[Tensor]:
    return [torch.empty(shape, dtype=_dtype(dtype), device=device) for dtype, shape in forms]


def read(
    fill: Callable[[memoryview], None], expect: Callable[[int], None] = lambda _: None, like: Any = None
) -> Encoded:
    """Read one item in the format of `Encoded.pieces`. Malformed input raises `ValueError` before tensors are read.

    Parameters
    ----------
    fill : callable
        Fills a buffer with the next bytes of the input, or raises an error.
    expect : callable
        Called with the total size of the tensors in bytes, before they are read.
    like : optional
        A template with the keys, lengths and tensor shapes that the item must have. None, in the template or in the
        item, matches anything. Keys that the template lacks must not contain tensors. See also `AtMost`.
    """
    prefix = bytearray(8)
    fill(memoryview(prefix))
    length = int.from_bytes(prefix, "little")
    if length > LONGEST_HEADER:
        raise ValueError(f"a header cannot have {length} bytes")
    header = np.empty(length, np.uint8)  # the pages are committed only as bytes arrive
    fill(header.data)
    try:
        encoded = _checked_and_allocated(header.tobytes(), like)
    except UnexpectedItemError:
        raise
    except MALFORMED as error:
        raise ValueError(f"the header is malformed: {error}") from error
    expect(sum(tensor.nbytes for tensor in encoded.tensors))
    for tensor in encoded.tensors:
        if tensor.numel():
            fill(as_memoryview(as_bytes(tensor)))
    return encoded


def _checked_and_allocated(header: bytes, like: Any) -> Encoded:
    forms, structure = _parsed(header)
    outline = _empty(forms, "meta")  # tensors without memory
    size = sum(tensor.nbytes for tensor in outline)
    if size > host_memory():
        raise UnexpectedItemError(f"it has {size} bytes, more than the memory of this machine")
    if like is not None:
        value = _built(structure, outline, None)
        _require_like(value, like, "item")
        if size > _bytes_in(value):
            raise UnexpectedItemError("its header lists tensors that are not part of the item")
    tensors = _empty(forms, "cpu")
    _built(structure, tensors, None)  # so that a malformed structure fails now, and not in `decode`
    return Encoded(header, tensors)


def host_memory() -> int:
    """Return the size of this machine's physical memory in bytes. Windows does not tell it, and gets no limit."""
    if not hasattr(os, "sysconf"):
        return sys.maxsize
    return os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")


def _require_like(value: Any, like: Any, place: str) -> None:
    if value is None or like is None:
        return
    if isinstance(like, AtMost):
        if _bytes_in(value) > like.size:
            raise UnexpectedItemError(f"{place} has more than {like.size} bytes of tensors")
    elif isinstance(like, Tensor):
        shape = (like.to_local() if hasattr(like, "placements") else like).shape  # type: ignore[attr-defined]
        if not isinstance(value, Tensor) or value.shape != shape:
            raise UnexpectedItemError(f"{place} is not a tensor of shape {tuple(shape)}")
    elif isinstance(like, dict):
        _require_keys(value, like, place)
    elif not isinstance(value, list | tuple) or len(value) != len(like):
        raise UnexpectedItemError(f"{place} is not a list of length {len(like)}")
    else:
        for index, (item, part) in enumerate(zip(value, like, strict=True)):
            _require_like(item, part, f"{place}[{index}]")


def _require_keys(value: Any, like: dict[Any, Any], place: str) -> None:
    for name, part in like.items():
        if not isinstance(value, dict) or name not in value:
            raise UnexpectedItemError(f"{place} has no {name!r}")
        _require_like(value[name], part, f"{place}[{name!r}]")
    for name, part in value.items():
        if name not in like and _bytes_in(part):
            raise UnexpectedItemError(f"{place} has unexpected tensors under {name!r:.80}")


def _bytes_in(value: Any) -> int:
    """Return the total size of the tensors in a decoded value."""
    if isinstance(value, Tensor):
        return value.nbytes
    if isinstance(value, dict):
        return _bytes_in(list(value.items()))
    return sum(map(_bytes_in, value)) if isinstance(value, list | tuple | set) else 0
