"""Check each Triton kernel against the CPU on one device, and time it beside PyTorch's operations. Nothing is sent."""

from argparse import Namespace
from collections.abc import Callable
from itertools import product
from statistics import median
from typing import NamedTuple

import torch
from gpu_machine import start_device
from gpu_report import print_header, print_row
from torch import Tensor

from topokit import design
from topokit_trainer.common.compression import four_bits
from topokit_trainer.common.compression.four_bits.tile_layout import TileBatch, TileRun, message_bytes, tiles_of
from topokit_trainer.common.mixing.operators import gpu_kernel
from topokit_trainer.common.mixing.rounding import Int8Rounding
from topokit_trainer.common.mixing.rounds import plan_round
from topokit_trainer.common.ranks.world import World
from topokit_trainer.common.timing import synchronized_time

from support.devices.triton_kernels import without_triton
from support.processes.ranks import caught

SIDE = 2560  # of a matrix with 25 MiB of float32
Prepared = tuple[Callable[[], object], bool]  # a function that changes the matrix, and whether it uses Triton


class Row(NamedTuple):
    name: str
    is_fused: bool
    is_right: bool
    seconds: float
    unfused_seconds: float
    warnings: list[str]


def mixing(matrix: Tensor) -> Prepared:
    x = matrix.view(1, -1)
    plan = plan_round(design("complete", 2).round(0), World(size=2))
    received = x.flip(1)
    return lambda: plan.mix_(x, received), gpu_kernel(x.device, x.dtype) is not None


def in_8_bits(matrix: Tensor) -> Prepared:
    x = matrix.view(1, -1)
    plan = plan_round(design("complete", 2).round(0), World(size=2))
    rounding = Int8Rounding(x, [])
    received = rounding.encode(x.flip(1))
    return lambda: rounding.mix_(plan, x, received, rounding.encode(x)), rounding._gpu_kernels is not None


def in_4_bits(matrix: Tensor) -> Prepared:
    x = matrix.view(-1)
    kernels = four_bits.kernels_for(x.device, x.dtype)
    tiles = tiles_of([tuple(matrix.shape)])
    batch = TileBatch([TileRun(tiles, 0)], x.device)
    errors = torch.zeros_like(x, dtype=torch.float32)
    messages = x.new_empty(int(message_bytes(tiles).sum()), dtype=torch.uint8)

    def round_trip() -> None:
        values = x.float() if x.is_cpu else x  # numba has no bfloat16
        kernels.encode(values, errors, messages, batch)
        kernels.decode(values, messages, batch, 1.0)
        if values is not x:
            x.copy_(values)

    return round_trip, x.is_cuda and kernels is not four_bits.operations


CODECS = {"mix": mixing, "encode and mix 8 bits": in_8_bits, "encode and decode 4 bits": in_4_bits}


def _run(prepare: Callable[[Tensor], Prepared], matrix: Tensor, device: str, turns: int) -> tuple[Tensor, bool, float]:
    """Return the result of the first call, whether it has used Triton, and the seconds of a later call."""
    x = matrix.to(device, copy=True)
    call, is_fused = prepare(x)
    call()
    result = x.to("cpu", copy=True)
    seconds = []
    with torch.cuda.device_of(x):
        for _ in range(turns):
            start = synchronized_time()
            call()
            seconds.append(synchronized_time() - start)
    return result, is_fused, median(seconds)


def measure(device: str, side: int, turns: int) -> list[Row]:
    matrix = torch.randn((side, side), generator=torch.Generator().manual_seed(0))
    matrix[::7, 0] = -1e4
    matrix[1] = 0
    rows = []
    for (name, prepare), dtype in product(CODECS.items(), ("float32", "bfloat16")):
        values = matrix.to(getattr(torch, dtype))
        expected, _, _ = _run(prepare, values, "cpu", 1)
        (found, is_fused, seconds), warnings = caught(_run, prepare, values, device, turns)
        with without_triton():
            unfused, _, unfused_seconds = _run(prepare, values, device, turns)
        is_right = torch.equal(found, expected) and torch.equal(unfused, expected)
        rows.append(Row(f"{name}, {side} x {side} {dtype}", is_fused, is_right, seconds, unfused_seconds, warnings))
    return rows


def check(options: Namespace) -> bool:
    """Print the table of kernels, as a part of `bench_gpu`."""
    side, turns = (64, 1) if options.device == "emulated" else (SIDE, 15)
    device = start_device(options.device)
    rows = measure(device, side, turns)
    print_header("", "Triton", "same bits as a CPU", "ms", "ms without Triton")
    for row in rows:
        answers = ["yes" if answer else "no" for answer in (row.is_fused, row.is_right)]
        print_row(row.name, *answers, f"{1e3 * row.seconds:.2f}", f"{1e3 * row.unfused_seconds:.2f}")
    for row in rows:
        for warning in row.warnings:
            print(f"\n{warning}")
    uses_triton = all(row.is_fused for row in rows)
    return all(row.is_right for row in rows) and (uses_triton or device == "cpu")
