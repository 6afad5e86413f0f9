"""Triton's kernels without a GPU: in its interpreter on the emulated device, and compiled for real GPUs.

The interpreter takes some milliseconds for each program, so inputs must be small. Only for mixing, which many tests do
with larger models, the CPU's kernel stands in above `MOST_INTERPRETED` values.
"""

import os
import re
import subprocess
from collections import defaultdict
from contextlib import ExitStack, nullcontext
from dataclasses import replace
from functools import cache, partial
from importlib import import_module
from importlib.metadata import version
from importlib.util import find_spec
from pathlib import Path
from tempfile import NamedTemporaryFile
from threading import Lock
from traceback import walk_tb
from types import SimpleNamespace
from unittest import mock

import numpy as np
import pytest
import torch
from packaging.version import Version
from torch import Tensor

from topokit_trainer.common import fused
from topokit_trainer.common.compression import four_bits
from topokit_trainer.common.compression.four_bits.tile_layout import TileBatch
from topokit_trainer.common.mixing.operators import MixingOperator

from support.devices import build
from support.devices.runtime import extent, host_view, library, use

HAS_TRITON = find_spec("triton") is not None
IS_OLD = HAS_TRITON and Version(version("triton")) < Version("3.7")
MOST_INTERPRETED = 1 << 13
ARCHITECTURES = (80, 90) if IS_OLD else (75, 80, 90)  # Triton 3.2 has no bfloat16 for sm_75
# PTX instructions that round differently from PyTorch's separate operations on a CPU.
INEXACT = re.compile(r"\b(?:fma\.\w+\.f\d+|div\.full|\w+\.approx|\w+(?:\.\w+)?\.ftz)\b")
# Older versions of Triton, such as PyTorch 2.6's 3.2, flush subnormal numbers in these two. Only encoders use them, so
# a message of values near 1e-38 may differ from a CPU's, but all ranks still decode it alike.
FLUSHED_BY_OLD_TRITON = {"div.rn.ftz", "sqrt.rn.ftz"}
# The 8-bit kernels are interpreted with fewer, larger programs, which is faster. Close this to get the real ones.
WIDE_TILES = ExitStack()

needs_triton = pytest.mark.skipif(not HAS_TRITON, reason="needs Triton, which comes with PyTorch's CUDA builds")


def without_triton():
    """Return a context in which `checked_kernels` finds no kernels, and does not warn."""
    return mock.patch.object(fused, "_import_and_verify", return_value=None)


class Launch:
    """The loads and stores of one launch. Each must stay within one of the kernel's arguments."""

    def __init__(self, arguments) -> None:
        self.tensors = [each for each in arguments if isinstance(each, Tensor)]
        assert {tensor.device for tensor in self.tensors} == {torch.device("cuda", torch.cuda.current_device())}
        self.moved_bytes = 0
        self._bounds = [(tensor.data_ptr(), tensor.data_ptr() + extent(tensor)) for tensor in self.tensors]
        self._addresses = {False: defaultdict(list), True: defaultdict(list)}

    def note(self, pointers, mask, *, writes: bool) -> None:
        addresses = np.sort(pointers.data[np.broadcast_to(mask.data, pointers.data.shape).astype(bool)])
        if not addresses.size:
            return
        width = max(pointers.get_element_ty().primitive_bitwidth // 8, 1)
        first, last = int(addresses[0]), int(addresses[-1]) + width - 1
        owners = [k for k, (start, stop) in enumerate(self._bounds) if start <= first and last < stop]
        assert owners, "the kernel uses memory outside its arguments"
        assert first % width == 0, "misaligned address"
        self._addresses[writes][owners[0]] += first, last
        self.moved_bytes += width * (1 + int(np.count_nonzero(np.diff(addresses))))

    def used(self, *, writes: bool):
        """Yield the part of each tensor that was written, or read."""
        for index, addresses in self._addresses[writes].items():
            tensor = self.tensors[index]
            first, last = ((end(addresses) - tensor.data_ptr()) // tensor.element_size() for end in (min, max))
            yield tensor.detach().view(-1)[first : last + 1] if tensor.is_contiguous() else tensor


def interpret() -> None:
    """Let this process run all kernels in the interpreter, as launches on the emulated device."""
    if not HAS_TRITON:
        without_triton().start()
        return
    from triton.runtime import JITFunction, interpreter

    interpreted = cache(interpreter.InterpretedFunction)
    builder = interpreter.interpreter_builder
    lock = Lock()  # the interpreter's state is global

    def load(launch, pointers, mask, *rest):
        launch.note(pointers, mask, writes=False)
        return type(builder).create_masked_load(builder, pointers, mask, *rest)

    def store(launch, pointers, values, mask, *rest):
        launch.note(pointers, mask, writes=True)
        return type(builder).create_masked_store(builder, pointers, values, mask, *rest)

    def run(kernel, *arguments, **options):
        launch = Launch(arguments)
        on_host = [host_view(each) if isinstance(each, Tensor) else each for each in arguments]
        with lock, np.errstate(all="ignore"):
            builder.create_masked_load = partial(load, launch)
            builder.create_masked_store = partial(store, launch)
            try:
                interpreted(kernel.fn).run(*on_host, **options)
            finally:
                del builder.create_masked_load, builder.create_masked_store  # they keep the tensors alive
        use(kernel.__name__, launch.used(writes=False), launch.used(writes=True))
        library().count_launch(kernel.__name__.encode(), launch.moved_bytes)

    if IS_OLD:
        interpreter._patch_lang_tensor = partial(_patch_index, interpreter._patch_lang_tensor)
    JITFunction.run = run
    fused._disable_kernels_and_warn = partial(_unless_raised_in, run, fused._disable_kernels_and_warn)
    JITFunction.__call__ = lambda kernel, *arguments, **options: interpreted(kernel.fn).rewrite()(*arguments, **options)
    interpreter._patch_lang(import_module("triton.language.standard").zeros.fn)  # once, instead of in each inner call
    if not IS_OLD:
        _avoid_repeated_work(interpreter)
    interpreter.GridExecutor._init_args_hst = lambda _, arguments, options: (arguments, options)
    interpreter.GridExecutor._restore_args_dev = lambda *_: None
    interpreter._convert_float = _convert_bfloat16
    interpreter.ReduceOps.min_max = _reduce_without_warnings(interpreter.ReduceOps.min_max)
    mixing = import_module("topokit_trainer.common.mixing.gpu_kernel")
    mixing.mix_columns = partial(_mix_columns, mixing.mix_columns)
    int8 = import_module("topokit_trainer.common.mixing.int8_gpu_kernels")
    WIDE_TILES.enter_context(mock.patch.object(int8, "GROUPS_PER_PROGRAM", int8.tl.constexpr(16)))


def _avoid_repeated_work(interpreter) -> None:
    """Spare the interpreter the work that does not affect its results."""
    builder = interpreter.interpreter_builder
    # It would repeat each integer operation in 64 bits, for an assertion that it evaluates only in debug mode.
    builder.options = replace(builder.options, sanitize_overflow=builder.options.debug)

    find_dtype = interpreter._get_np_dtype  # builds a table of all dtypes in each call
    dtypes = {}

    def cached_dtype(dtype):
        if dtype.name not in dtypes:
            dtypes[dtype.name] = find_dtype(dtype)
        return dtypes[dtype.name]

    interpreter._get_np_dtype = cached_dtype

    # Each launch would patch the language and restore it, although this process never compiles a kernel.
    patch_once = cache(interpreter._patch_lang)

    def patch_for_good(function):
        patch_once(function)
        return SimpleNamespace(restore=lambda: None)

    interpreter._patch_lang = patch_for_good


def _unless_raised_in(function, give_up, module, device, dtype, error) -> None:
    """Let the faults that the emulated device finds in a kernel fail the test. The fallback would hide them."""
    if any(frame.f_code is function.__code__ for frame, _ in walk_tb(error.__traceback__)):
        raise error
    give_up(module, device, dtype, error)


def _patch_index(patch, tensor, *rest) -> None:
    patch(tensor, *rest)
    tensor.__index__ = lambda self: self.handle.data.item()  # Triton 3.2 calls int() on an array, which NumPy refuses


def _mix_columns(interpreted, x: Tensor, received: Tensor, out: Tensor, edges) -> bool:
    if x.numel() <= MOST_INTERPRETED:
        return interpreted(x, received, out, edges)
    assert {tensor.device for tensor in (x, received, *edges)} == {out.device}
    use("_change_of_rows", [x, received, *edges], [out])
    operator = MixingOperator(len(x), *(host_view(part).numpy() for part in edges))
    host_view(out).copy_(operator.correction(host_view(x), host_view(received)))
    library().count_launch(b"_change_of_rows", x.nbytes + len(edges[1]) * x[0].nbytes + out.nbytes)
    return True


def without_interpreted_tiles():
    """Return a context in which the CPU's 4-bit kernels stand in for Triton's, with one launch for each call."""
    if not HAS_TRITON:
        return nullcontext()

    def on_host(argument):
        if isinstance(argument, TileBatch):
            return SimpleNamespace(table=host_view(argument.table))
        return host_view(argument) if isinstance(argument, Tensor) else argument

    def launch(name, *arguments):
        getattr(import_module(f"{four_bits.__name__}.cpu_kernels"), name)(*map(on_host, arguments))
        library().count_launch(name.encode(), 0)

    kernels = {name: partial(launch, name) for name in ("encode", "decode")}
    return mock.patch.multiple(f"{four_bits.__name__}.gpu_kernels", **kernels)


def _convert_bfloat16(values, source, target, rounding):
    """Convert from or to float32 as a GPU does. The interpreter would truncate."""
    assert {source.name, target.name} == {"bf16", "fp32"}
    if source.name == "bf16":
        return values.view(np.uint16).astype(np.uint32) << 16
    return torch.tensor(values).bfloat16().view(torch.uint16).numpy()


def _reduce_without_warnings(min_max):
    quiet = {np.nanmin: np.fmin.reduce, np.nanmax: np.fmax.reduce}  # the first kind warns if all values are NaN

    def reduce(self, values, val_reduce_op, idx_reduce_op=None):
        return min_max(self, values, quiet.get(val_reduce_op, val_reduce_op), idx_reduce_op)

    return reduce


def _raise(module, device, dtype, error):
    raise error


def resources_of(binary) -> dict[str, int]:
    """Return a compiled kernel's registers and bytes of stack (spills) per thread, and its barriers."""
    tool = Path(find_spec("triton").origin).parent / "backends" / "nvidia" / "bin" / "cuobjdump"
    with NamedTemporaryFile(buffering=0) as file:
        file.write(binary.asm["cubin"])
        usage = subprocess.check_output([tool, "--dump-resource-usage", file.name], text=True)
    found = re.search(r"REG:(\d+) STACK:(\d+)", usage)
    return {"registers": int(found[1]), "stack": int(found[2]), "barriers": binary.asm["ptx"].count("bar.sync")}


def most(resource: str, codes) -> int:
    return max(variant[resource] for variants in codes.values() for variant in variants)


def compiled(module: str, trial) -> dict[tuple[str, int], list[dict[str, int]]]:
    """Compile what ``trial(kernels, cpu)`` launches, and return the resources by kernel and GPU. Nothing is run.

    Call this in a process of its own, without the emulated device. It fails if a kernel would not round as a CPU does.
    """
    os.environ["TRITON_CACHE_DIR"] = str(build.PROJECT / "build" / "triton")
    from triton.backends.compiler import GPUTarget
    from triton.runtime import JITFunction, driver

    allowed = FLUSHED_BY_OLD_TRITON if IS_OLD else set()
    codes = defaultdict(list)
    compile_and_run = JITFunction.run

    def compile_only(kernel, *arguments, warmup, **options):
        for architecture in ARCHITECTURES:
            gpu = SimpleNamespace(
                get_current_device=partial(int, architecture),
                get_current_stream=lambda _: 0,
                get_current_target=partial(GPUTarget, "cuda", architecture, 32),
            )
            driver.set_active(gpu)
            binary = compile_and_run(kernel, *arguments, warmup=True, **options)
            inexact = set(INEXACT.findall(binary.asm["ptx"])) - allowed
            assert not inexact, f"{kernel.__name__} uses {sorted(inexact)}"
            codes[kernel.__name__, architecture].append(resources_of(binary))

    with (
        mock.patch.object(JITFunction, "run", compile_only),
        mock.patch.object(fused, "_disable_kernels_and_warn", _raise),
    ):
        trial(import_module(module), torch.device("cpu"))
    return dict(codes)
