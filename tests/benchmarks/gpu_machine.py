"""The machine and the device of `bench_gpu`."""

import os
import platform
import sys
from argparse import Namespace

import torch
from gpu_report import installed_version

import topokit

from support.devices import build, emulated_cuda

OPTIONAL_PACKAGES = ("triton", "torchft", "transformers", "trl", "peft", "bitsandbytes", "lightning")
CORES = len(os.sched_getaffinity(0)) if sys.platform == "linux" else os.cpu_count()
NO_CUDA = (
    "this machine or this PyTorch ({version}) has no CUDA. If nvidia-smi shows a GPU, uninstall torch from this "
    "environment, install the build that pytorch.org recommends for the driver's CUDA version, and start "
    "again. --device emulated and --device cpu run without a GPU"
)


def start_device(device: str) -> str:
    """Give this process the device of ``--device``, and return PyTorch's name for it."""
    if device == "emulated":
        emulated_cuda.start(1)
        return "cuda"
    return device


def require_device(device: str) -> None:
    if device == "cuda" and not torch.cuda.is_available():
        sys.exit("--device cuda: " + NO_CUDA.format(version=torch.__version__))
    if device == "emulated":
        try:
            build.library()
        except build.UnavailableError as error:
            sys.exit(f"--device emulated: {error}")


def describe(options: Namespace) -> bool:
    require_device(options.device)
    print(f"- {platform.system()} on {platform.machine()}, {CORES} cores, Python {platform.python_version()}")
    versions = [f"{name} {installed_version(name) or 'missing'}" for name in OPTIONAL_PACKAGES]
    print(f"- topokit {topokit.__version__}, torch {torch.__version__}, {', '.join(versions)}")
    if options.device == "emulated":
        print("- **The CUDA devices are emulated on the CPU. No GPU has run, and the times mean nothing.**")
        print("- Commands start processes that have no emulated device, so they train on the CPU.")
    if options.device == "cuda":
        print(f"- CUDA {torch.version.cuda}, NCCL {'.'.join(map(str, torch.cuda.nccl.version()))}")
        for index in range(torch.cuda.device_count()):
            gpu = torch.cuda.get_device_properties(index)
            print(f"- {gpu.name}, {gpu.total_memory / 1e9:.0f} GB, compute capability {gpu.major}.{gpu.minor}")
    return True
