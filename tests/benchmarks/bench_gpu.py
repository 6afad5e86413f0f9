"""What topokit does on GPUs: virtual nodes and mixing on one of them, then ranks that gossip with one GPU each.

    python tests/benchmarks/bench_gpu.py [--device cuda] [--nodes 16 64 256] [--processes 8]

`bench_virtual` and `bench_mixing` say what the first two tables are. Ranks: a training step with `GossipMixer` beside
DDP, and from four ranks on beside FSDP2, as `bench_step` times it; and the memory that a mixer takes, in models. On
CPUs ranks talk through gloo, and memory is measured a second time with tensors laid out as on a GPU.

``make bench NAME=gpu OPTIONS="--device cpu"`` tries it without a GPU. ``pytest -m gpu tests/trainer`` runs the tests
that need GPUs.
"""

import argparse
import sys
from collections.abc import Sequence

import bench_mixing
import bench_virtual
import torch
from bench_step import run_job, table
from step_variants import DDP, SITES, VARIANTS

Memory = dict[str, dict[str, tuple[float, float]]]


def measure_ranks(
    kind: str, processes: int, models: Sequence[str], turns: int, values: int
) -> tuple[dict[str, dict[str, list[float]]], Memory]:
    """Give the seconds of steps by model and variant, and the memory of operations by where they are done."""
    names = ["local", DDP, *(name for name in VARIANTS if name.startswith("GossipMixer"))]
    names += SITES if processes >= 4 else ()
    job = {"device": kind, "variants": names, "turns": turns, "late": 0.0}
    steps = {model: run_job(processes, None, job | {"model": model})["seconds"] for model in models}
    places = {"on a GPU": True} if kind == "cuda" else {"on a CPU": False, "laid out as on a GPU": True}
    memory = {
        place: run_job(2, None, {"device": kind, "values": values, "as_gpu": as_gpu})
        for place, as_gpu in places.items()
    }
    return steps, memory


def main(arguments: list[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--device", default="cuda", help="cuda, cuda:1 ... or cpu (%(default)s)")
    parser.add_argument("--nodes", nargs="+", default=["16", "64", "256"], help="virtual nodes")
    parser.add_argument("--turns", type=int, default=15)
    parser.add_argument("--processes", type=int, help="ranks, a power of two (default: a GPU each, or 4 on the CPU)")
    given = parser.parse_args(arguments)
    if given.device.startswith("cuda") and not torch.cuda.is_available():
        sys.exit(f"--device {given.device}: this machine or this PyTorch has no CUDA; --device cpu runs without")
    common = ["--device", given.device, "--turns", str(given.turns), "--nodes", *given.nodes]
    bench_virtual.main([*common, "--batches", "32"])
    bench_mixing.main(common)
    kind = torch.device(given.device).type
    most = 1 << (torch.cuda.device_count().bit_length() - 1) if kind == "cuda" else 4
    if (processes := given.processes or most) < 2:
        print("note: ranks with a GPU each need two GPUs or more; their tables are left out", file=sys.stderr)
        return
    steps, memory = measure_ranks(kind, processes, ["mlp-4608", "transformer"], given.turns, 50_000_000)
    for model, seconds in steps.items():
        print(f"\n{model} on {processes} ranks\n", *table(seconds), sep="\n")
    for place, operations in memory.items():
        print(f"\n| models in memory, {place} | kept | for a moment |\n| --- | --- | --- |")
        for name, (kept, peak) in operations.items():
            print(f"| {name} | {kept:.1f} | {peak:.1f} |")


if __name__ == "__main__":
    main()
