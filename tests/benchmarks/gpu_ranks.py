"""Measure the mixers' memory, and time the hook and gossip beside DDP, as two parts of `bench_gpu`."""

from argparse import Namespace

import torch.distributed as dist
from bench_step import join, run_job, table
from gpu_report import print_header, print_row
from step_models import case_of
from step_variants import SITES, Loss, Work, measure, variant_of, warmed_up

from support.devices.gpus import REAL_GPUS
from support.gossip.ways import LABELS
from support.processes.ranks import run_ranks

WAYS = ("local", "ddp", "fp16", "powersgd", "hook", "hook-int4", "mix", "overlap", "overlap-int8")


def memory_by_place(kind: str, values: int) -> dict[str, dict[str, tuple[float, float]]]:
    """Return the memory that each operation keeps, and what it needs for a moment, in models."""
    places = {"on a GPU": True} if kind == "cuda" else {"on a CPU": False, "laid out as on a GPU": True}
    memory = {}
    for place, as_gpu in places.items():
        memory[place] = run_job(2, None, {"device": kind, "values": values, "as_gpu": as_gpu})
    return memory


def measure_memory(options: Namespace) -> bool:
    kind = "cpu" if options.device == "cpu" else "cuda"
    values = 4_000_000 if options.device == "emulated" else 50_000_000
    for place, operations in memory_by_place(kind, values).items():
        print_header(f"models in memory, {place}", "kept", "for a moment")
        for name, (kept, peak) in operations.items():
            print_row(name, f"{kept:.1f}", f"{peak:.1f}")
        print()
    return True


def time_on_rank(kind: str, model: str, turns: int) -> dict[str, list[float]]:
    work = Work(case_of(model), Loss(), join(kind))
    variants = {LABELS[way]: warmed_up(variant_of(way, work)) for way in WAYS}
    if dist.get_world_size() >= 4:
        variants |= {name: warmed_up(make(work)) for name, make in SITES.items()}
    is_emulated = kind == "cuda" and not REAL_GPUS
    return measure(variants, work.loss, 1 if is_emulated else work.case.steps, turns)


def seconds_of_steps(kind: str, processes: int, model: str, turns: int) -> dict[str, list[float]]:
    """Return the seconds of a step in each turn, by variant."""
    gpus = processes if kind == "cuda" else 0
    return run_ranks(time_on_rank, processes, kind, model, turns, timeout=3600, gpus=gpus)[0]


def measure_steps(options: Namespace) -> bool:
    kind = "cpu" if options.device == "cpu" else "cuda"
    if options.device == "cuda":
        largest_power_of_two = 2 ** (REAL_GPUS.bit_length() - 1)
        processes = options.processes or largest_power_of_two
        if not 2 <= processes <= REAL_GPUS:
            print("Not measured: this needs two ranks or more, with a GPU for each.")
            return True
    else:
        processes = options.processes or 4
    if options.device == "emulated":
        models, turns = ["mlp-8"], 1
    else:
        models, turns = ["mlp-4608", "transformer"], 15
    for model in models:
        seconds = seconds_of_steps(kind, processes, model, turns)
        print(f"{model} on {processes} ranks\n", *table(seconds), "", sep="\n")
    return True
