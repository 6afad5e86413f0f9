"""What holders of packed rows, and ends of links, make of them: here, and in a process with other instructions."""

import os
import subprocess
import sys
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

from topokit_trainer.common.compression import make_compressor
from topokit_trainer.runner.algorithms.power_gossip import ProjectionBlocks

# PyTorch without vector instructions, the kernels of MKL, OpenBLAS and numba for other processors than this.
OTHER = {
    "ATEN_CPU_CAPABILITY": "default",
    "MKL_VML_DEBUG_CPU_TYPE": "1",
    "OPENBLAS_CORETYPE": "Nehalem",
    "NUMBA_CPU_NAME": "generic",
    "NUMBA_CPU_FEATURES": "",
}


def decoded(text: str, start: Tensor, packed: Tensor, draws: list[int], shape: tuple[int, ...]) -> tuple[Tensor, ...]:
    """Give what packed rows stand for, and what becomes of others that it is added to."""
    compressor = make_compressor(text)(shape, start.dtype)
    added = start.clone()
    compressor.add_(added, None, packed, draws)
    return compressor.decode(packed, draws), added


def turned(rank: int, lengths: list[int], *sides: Tensor) -> tuple[Tensor]:
    """Give the directions that the ends of links compute from what they have sent each other."""
    return (ProjectionBlocks(rank, lengths).basis_of_difference(*sides),)


def elsewhere(folder: Path, calls: list[tuple[Any, ...]]) -> tuple[str, list[tuple[Tensor, ...]]]:
    """Call functions of this module by name in such a process; give its instruction set, and what they return."""
    torch.save(calls, folder / "calls")
    environment = os.environ | OTHER | {"NUMBA_CACHE_DIR": str(folder), "PYTHONPATH": os.pathsep.join(sys.path)}
    subprocess.run([sys.executable, __file__, folder], env=environment, check=True, timeout=100)
    instructions, results = torch.load(folder / "results")
    return instructions, results


if __name__ == "__main__":
    here = Path(sys.argv[1])
    torch.set_num_threads(1)
    done = [globals()[name](*arguments) for name, *arguments in torch.load(here / "calls")]
    torch.save((torch.backends.cpu.get_cpu_capability(), done), here / "results")
