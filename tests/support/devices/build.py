"""Compile emulated_cuda.cpp, once for each version of its source and of PyTorch, into the folder build."""

import fcntl
import hashlib
import os
import shutil
import subprocess
import sys
from functools import cache
from pathlib import Path

import torch

SOURCE = Path(__file__).with_name("emulated_cuda.cpp")
PROJECT = Path(__file__).parents[3]
CACHE = PROJECT / "build" / "emulated_cuda"  # not in .cache, which the build of the documentation empties


class UnavailableError(Exception):
    """This machine cannot have the emulated device, and its tests are skipped."""


def library() -> Path:
    """Return the compiled library.

    Raises
    ------
    UnavailableError
        If there is no compiler, or if the library is not written for this system or this PyTorch.
    RuntimeError
        If it does not compile with the PyTorch of constraints.txt.
    """
    if sys.platform != "linux" or torch.backends.cuda.is_built():
        raise UnavailableError("the emulated CUDA device needs Linux and a CPU build of PyTorch")
    sources = [SOURCE, *sorted(SOURCE.parent.glob("*.h"))]
    digest = hashlib.sha256(b"".join(map(Path.read_bytes, sources))).hexdigest()[:16]
    path = CACHE / f"{torch.__version__}-{digest}.so"
    CACHE.mkdir(parents=True, exist_ok=True)
    with (CACHE / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)  # other workers wait for the one that compiles
        errors = "" if path.exists() else _compile(path)
    if path.exists():
        return path
    if _is_pinned():
        raise RuntimeError(f"{SOURCE.name} does not compile; it needs a compiler for C++20:\n{errors[-4000:]}")
    raise UnavailableError(f"the emulated CUDA device does not compile with PyTorch {torch.__version__}")


@cache  # or each test would repeat a compilation that fails
def _compile(path: Path) -> str:
    """Create the library if possible, and return the compiler's messages."""
    compiler = shutil.which(os.environ.get("CXX", "c++"))
    if compiler is None:
        raise UnavailableError("the emulated CUDA device needs a C++ compiler; install g++, or set CXX")
    home = Path(torch.__file__).parent
    unfinished = path.with_suffix(".part")
    command = [compiler, "-std=c++20", "-O1", "-DNDEBUG", "-fPIC", "-shared", "-fvisibility-inlines-hidden", SOURCE]
    command += ["-isystem", home / "include", "-L", home / "lib", "-lc10", "-ltorch_cpu", "-o", unfinished]
    done = subprocess.run(command, capture_output=True, text=True)
    if done.returncode == 0:
        unfinished.rename(path)
    return done.stderr


def _is_pinned() -> bool:
    release = torch.__version__.partition("+")[0]
    return f"torch=={release}" in (PROJECT / "constraints.txt").read_text().splitlines()
