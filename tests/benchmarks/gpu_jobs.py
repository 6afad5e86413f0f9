"""Time runs of LeNet-5 with ``--jobs all`` and with one job, as a part of `bench_gpu`."""

import struct
from argparse import Namespace
from pathlib import Path
from tempfile import TemporaryDirectory

import torch
from gpu_commands import time_command
from gpu_report import against_target, print_header, print_row
from gpu_tasks import MNIST, images

TARGET = 0.5  # the most that all jobs should take, over the time of one
IDX_OF_BYTES = 0x800  # the first number of such a file, to which its number of dimensions is added


def write_idx(path: Path, values: torch.Tensor) -> None:
    header = struct.pack(f">{1 + values.ndim}I", IDX_OF_BYTES + values.ndim, *values.shape)
    path.write_bytes(header + values.to(torch.uint8).numpy().tobytes())


def write_images(folder: Path, count: int) -> None:
    """Write generated images in the format of MNIST."""
    inputs, labels = images(MNIST, count)
    pixels = (128 + 40 * inputs.squeeze(1)).clamp(0, 255)
    write_idx(folder / "train-images-idx3-ubyte", pixels)
    write_idx(folder / "train-labels-idx1-ubyte", labels)


def measure(options: Namespace) -> bool:
    if options.device == "emulated":
        runs, nodes, steps, samples = 2, 4, 2, 500
    else:
        runs, nodes, steps, samples = 8, 16, 500, 10_000
    training = f"topokit train ring -n {nodes} --model lenet-5 --data mnist --data-path . --lr 0.01 --momentum 0.9"
    seeds = ",".join(map(str, range(runs)))
    command = f"{training} --steps {steps} --seed {seeds}"
    print(f"`{command}`, on {samples:,} generated images\n")
    with TemporaryDirectory() as folder:
        write_images(Path(folder), samples)
        time_command(f"{training} --steps 2", folder)  # in a fresh clone, the first run compiles kernels
        one_job = time_command(f"{command} --jobs 1", folder)
        all_jobs = time_command(f"{command} --jobs all", folder)
    print_header("seconds with `--jobs 1`", "with `--jobs all`", f"ratio, with a target of {TARGET}")
    print_row(f"{one_job:.1f}", f"{all_jobs:.1f}", against_target(all_jobs / one_job, TARGET))
    return True
