"""A played GPU of a Mac: CPU tensors that say that they are on mps:0. A TorchFunctionMode marks their storages.

It refuses an operation on both devices (except copy_, CPU scalars and CPU indices), numpy(), and what has no kernel on
mps: float64, and the decompositions of matrices.
"""

import torch
from torch import Tensor
from torch.overrides import TorchFunctionMode
from torch.utils._pytree import tree_leaves

ATTRIBUTES = {"device": torch.device("mps", 0), "is_mps": True, "is_cpu": False}
WITHOUT_VALUES = {"__set__", "__len__", "__hash__", "size", "dim", "numel", "stride", "element_size", "data_ptr"}
WITHOUT_VALUES |= {"untyped_storage", "storage_offset", "is_contiguous", "is_floating_point", "is_complex"}
WITHOUT_VALUES |= {"is_inference", "detach", "view", "as_strided"}
ACROSS_DEVICES = {"copy_", "_foreach_copy_", "_has_compatible_shallow_copy_type"}


def storage(tensor):
    with torch._C.DisableTorchFunction():
        return tensor.untyped_storage()


def on_gpu(value):
    return isinstance(value, Tensor) and getattr(storage(value), "played", False)


def to_gpu(model):
    for tensor in (*model.parameters(), *model.buffers()):
        storage(tensor).played = True
    return model


def tensors_in(value):
    return [leaf for leaf in tree_leaves(value) if isinstance(leaf, Tensor)]


class PlayedMps(TorchFunctionMode):
    def __torch_function__(self, function, types, args=(), kwargs=None):
        kwargs = dict(kwargs or {})
        name = getattr(function, "__name__", "")
        if name == "__get__":
            return _attribute(function, args[0])
        if name in WITHOUT_VALUES:
            return function(*args, **kwargs)
        result = _move(name, args, kwargs) if name in ("to", "cpu") else _compute(function, name, args, kwargs)
        _require_kernel(name, tensors_in((args, result)))
        return result


def _attribute(getter, tensor):
    name = getter.__self__.__name__
    if name in ATTRIBUTES and on_gpu(tensor):
        return ATTRIBUTES[name]
    value = getter(tensor)
    if name == "grad" and value is not None and on_gpu(tensor):
        storage(value).played = True
    return value


def _compute(function, name, args, kwargs):
    given = tensors_in(args[:1] if name == "__deepcopy__" else (args, kwargs))
    gpu = any(map(on_gpu, given))
    if gpu and name in ("numpy", "__array__"):
        raise TypeError("can't convert mps:0 device type tensor to numpy")
    _require_one_device(name, args, given)
    if name in ("__getitem__", "__setitem__"):
        gpu = on_gpu(args[0])
    if kwargs.get("device") is not None:
        gpu = torch.device(kwargs["device"]).type == "mps"
        kwargs["device"] = "cpu" if gpu else kwargs["device"]
    result = function(*args, **kwargs)
    earlier = {id(storage(tensor)) for tensor in given}
    for tensor in tensors_in(tuple(result) if isinstance(result, tuple) else result) if gpu else ():
        if id(storage(tensor)) not in earlier:
            storage(tensor).played = True
    return result


def _move(name, args, kwargs):
    tensor = args[0]
    copy = kwargs.pop("copy", False)
    gpu, dtype, form = False, None, None
    if name == "to":
        device, dtype, _, form = torch._C._nn._parse_to(*args[1:], **kwargs)
        if device is not None and device.type == "meta":
            return tensor.to(device)
        if args[1:] and isinstance(args[1], Tensor):
            gpu = on_gpu(args[1])
        else:
            gpu = on_gpu(tensor) if device is None else device.type == "mps"
    copy = copy or gpu != on_gpu(tensor)
    moved = tensor.to(dtype or tensor.dtype, copy=copy, memory_format=form or torch.preserve_format)
    if moved is not tensor:
        storage(moved).played = gpu
    return moved


def _require_kernel(name, tensors):
    if any(map(on_gpu, tensors)):
        wide = any(x.dtype == torch.float64 for x in tensors)
        if wide or name.removeprefix("linalg_").startswith(("svd", "eig", "qr", "solve")):
            raise TypeError(f"mps cannot run {name}{' in float64' if wide else ''}")


def _require_one_device(name, args, given):
    checked = given
    if name in ("__getitem__", "__setitem__"):
        indices = tensors_in(args[1])
        checked = [args[0], *filter(on_gpu, indices), *(tensors_in(args[2:]) if indices else [])]
    in_place = (name.endswith("_") and not name.endswith("__")) or name.startswith("__i")
    written = given[0] if given and in_place else None
    on_host = [x for x in checked if not on_gpu(x) and not x.is_meta and (x.dim() or x is written)]
    if on_host and any(map(on_gpu, checked)) and name not in ACROSS_DEVICES:
        raise RuntimeError(f"{name}: expected all tensors on the same device, found mps:0 and cpu")
