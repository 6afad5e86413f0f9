"""A played GPU: CPU tensors with real values, which say that they are on cuda:0 and obey CUDA's rules.

A TorchFunctionMode marks storages. Autograd and gloo run as on the CPU, so that results can be compared. It refuses:

- an operation on both devices (except copy_, CPU scalars and CPU indices), and numpy() of a GPU tensor;
- CPU tensors passed to NCCL, and GPU tensors passed to gloo point to point;
- reading host memory that a non_blocking copy from the GPU may still be writing.

It does not play streams, Triton, DTensor, vmap, or NCCL itself.
"""

from contextlib import ExitStack, contextmanager, nullcontext
from types import SimpleNamespace
from unittest import mock

import torch
import torch.distributed as dist
from torch import Tensor
from torch.overrides import TorchFunctionMode
from torch.utils._pytree import tree_leaves

from topokit_trainer.common.mixing import operators as mixing
from topokit_trainer.common.timing import HostEvent
from topokit_trainer.gossip import ranks

GPU = torch.device("cuda", 0)
MPS = torch.device("mps", 0)
SYNCHRONIZING = {"item", "tolist", "__bool__", "__float__", "__int__", "__index__", "nonzero"}
WITHOUT_VALUES = {"__set__", "__len__", "__hash__", "size", "dim", "numel", "stride", "element_size", "data_ptr"}
WITHOUT_VALUES |= {"untyped_storage", "storage_offset", "is_contiguous", "is_floating_point", "is_complex"}
WITHOUT_VALUES |= {"is_inference", "detach", "view", "as_strided"}
VIEWS = {"__getitem__", "__iter__", "unbind", "permute"}
ACROSS_DEVICES = {"_foreach_copy_", "_has_compatible_shallow_copy_type"}


def storage(tensor):
    with torch._C.DisableTorchFunction():
        return tensor.untyped_storage()


def on_gpu(value):
    return isinstance(value, Tensor) and getattr(storage(value), "played", False)


def tensors_in(value):
    return [leaf for leaf in tree_leaves(value) if isinstance(leaf, Tensor)]


class PlayedGpu(TorchFunctionMode):
    def __init__(self, device=GPU):
        super().__init__()
        self.device = device
        self.attributes = {"device": device, f"is_{device.type}": True, "is_cpu": False}
        self.arriving = {}  # storages on the host that a copy from the GPU may still be writing

    def synchronize(self, *_):
        self.arriving.clear()

    def __torch_function__(self, function, types, args=(), kwargs=None):
        kwargs = dict(kwargs or {})
        name = getattr(function, "__name__", "")
        if name == "__get__":
            return self._attribute(function, args[0])
        if name in WITHOUT_VALUES:
            return function(*args, **kwargs)
        if name == "pin_memory":
            return args[0].clone()
        if name in ("to", "cpu", "cuda"):
            return self._move(name, args, kwargs)
        if name == "copy_":
            self._copy(args[0], args[1], kwargs.get("non_blocking"))
            return function(*args, **kwargs)
        return self._compute(function, name, args, kwargs)

    def _attribute(self, getter, tensor):
        name = getter.__self__.__name__
        if name in self.attributes and on_gpu(tensor):
            return self.attributes[name]
        value = getter(tensor)
        if name == "grad" and value is not None and on_gpu(tensor):
            storage(value).played = True
        return value

    def _copy(self, target, source, non_blocking):
        if on_gpu(source) and not on_gpu(target):
            self._arrives(target, non_blocking)
        elif not on_gpu(target):
            self.host_reads("copy_", [target, source])

    def _compute(self, function, name, args, kwargs):
        kwargs.pop("pin_memory", None)
        given = tensors_in(args[:1] if name == "__deepcopy__" else (args, kwargs))
        gpu = any(map(on_gpu, given))
        if gpu and name in ("numpy", "__array__"):
            raise TypeError("can't convert cuda:0 device type tensor to numpy")
        if gpu and name in SYNCHRONIZING:
            self.synchronize()
        if not gpu and name not in VIEWS:
            self.host_reads(name, given)
        _require_one_device(name, args, given)
        if name in ("__getitem__", "__setitem__"):
            gpu = on_gpu(args[0])
        if kwargs.get("device") is not None:
            gpu = torch.device(kwargs["device"]).type == self.device.type
            kwargs["device"] = "cpu" if gpu else kwargs["device"]
        result = function(*args, **kwargs)
        earlier = {id(storage(tensor)) for tensor in given}
        for tensor in tensors_in(tuple(result) if isinstance(result, tuple) else result) if gpu else ():
            if id(storage(tensor)) not in earlier:
                storage(tensor).played = True
        return result

    def _arrives(self, tensor, non_blocking):
        if non_blocking:
            self.arriving[id(storage(tensor))] = storage(tensor)
        else:
            self.synchronize()

    def host_reads(self, name, given):
        if any(id(storage(tensor)) in self.arriving for tensor in given):
            raise RuntimeError(f"{name}: the host uses memory that a non_blocking copy from the GPU may still write")

    def _move(self, name, args, kwargs):
        tensor = args[0]
        copy = kwargs.pop("copy", False)
        gpu, dtype, non_blocking, form = name == "cuda", None, False, None
        if name == "to":
            device, dtype, non_blocking, form = torch._C._nn._parse_to(*args[1:], **kwargs)
            if device is not None and device.type == "meta":
                return tensor.to(device)
            if args[1:] and isinstance(args[1], Tensor):
                gpu = on_gpu(args[1])
            else:
                gpu = on_gpu(tensor) if device is None else device.type == self.device.type
        if not gpu and not on_gpu(tensor) and copy:
            self.host_reads(name, [tensor])
        copy = copy or gpu != on_gpu(tensor)
        moved = tensor.to(dtype or tensor.dtype, copy=copy, memory_format=form or torch.preserve_format)
        if moved is not tensor:
            storage(moved).played = gpu
            if on_gpu(tensor) and not gpu:
                self._arrives(moved, non_blocking)
        return moved


class PlayedMps(PlayedGpu):
    """The GPU of a Mac. It also refuses what has no kernel there: float64, and the decompositions of matrices."""

    def __init__(self):
        super().__init__(MPS)

    def __torch_function__(self, function, types, args=(), kwargs=None):
        result = super().__torch_function__(function, types, args, kwargs)
        name = getattr(function, "__name__", "")
        if name != "__get__" and name not in WITHOUT_VALUES and any(map(on_gpu, tensors_in((args, result)))):
            wide = any(x.dtype == torch.float64 for x in tensors_in((args, result)))
            if wide or name.removeprefix("linalg_").startswith(("svd", "eig", "qr", "solve")):
                raise TypeError(f"mps cannot run {name}{' in float64' if wide else ''}")
        return result


def _require_one_device(name, args, given):
    checked = given
    if name in ("__getitem__", "__setitem__"):
        indices = tensors_in(args[1])
        checked = [args[0], *filter(on_gpu, indices), *(tensors_in(args[2:]) if indices else [])]
    in_place = (name.endswith("_") and not name.endswith("__")) or name.startswith("__i")
    written = given[0] if given and in_place else None
    on_host = [x for x in checked if not on_gpu(x) and not x.is_meta and (x.dim() or x is written)]
    if on_host and any(map(on_gpu, checked)) and name not in ACROSS_DEVICES:
        raise RuntimeError(f"{name}: expected all tensors on the same device, found cuda:0 and cpu")


def _checked(mode, function, nccl, point_to_point=False):
    """Wrap a function of torch.distributed in the rules of a backend."""

    def call(first, *args, **kwargs):
        given = [operation.tensor for operation in first] if point_to_point else tensors_in((first, args))
        if nccl and not all(map(on_gpu, given)):
            raise RuntimeError(f"{function.__name__}: no backend type associated with device type cpu")
        if nccl and not all(tensor.is_contiguous() for tensor in given):
            raise RuntimeError("tensors must be contiguous")
        if point_to_point and not nccl and any(map(on_gpu, given)):
            raise RuntimeError("gloo carries no CUDA tensors point to point")
        mode.host_reads(function.__name__, given)
        with torch._C.DisableTorchFunction():
            return function(first, *args, **kwargs)

    return call


@contextmanager
def played_gpu(nccl=False):
    """Inside, tensors that are moved to cuda or made there are played; `nccl` plays that backend on gloo."""
    mode = PlayedGpu()
    make_generator = torch.Generator

    class Event(HostEvent):
        def __init__(self, **_):
            pass

        def query(self):
            mode.synchronize()
            return True

    cuda = {
        "current_device": lambda: 0,
        "device_count": lambda: 1,
        "is_initialized": lambda: True,
        "current_stream": lambda *_: SimpleNamespace(synchronize=mode.synchronize),
        "device": lambda _: nullcontext(),
        "Event": Event,
        "get_rng_state": lambda *_: torch.zeros(1, dtype=torch.uint8),  # the CPU's generator draws for both
        "set_rng_state": lambda *_: None,
    }
    backend = {name: _checked(mode, getattr(dist, name), nccl) for name in ("all_reduce", "broadcast", "all_gather")}
    backend["batch_isend_irecv"] = _checked(mode, dist.batch_isend_irecv, nccl, point_to_point=True)
    with ExitStack() as stack:
        stack.enter_context(mock.patch.multiple(torch.cuda, **cuda))
        stack.enter_context(mock.patch.multiple(dist, **backend))
        stack.enter_context(mock.patch.object(torch, "Generator", side_effect=lambda *_, **__: make_generator()))
        stack.enter_context(mock.patch.object(mixing, "_gpu_kernel", return_value=None))
        stack.enter_context(mock.patch.object(ranks, "backends_of", return_value={"cuda": "nccl" if nccl else "gloo"}))
        yield stack.enter_context(mode)


def to_gpu(model):
    for tensor in (*model.parameters(), *model.buffers()):
        storage(tensor).played = True
    return model
