"""The time of a training step behind a limited link: topokit's gossip and hook beside DDP, its hooks and Decent-DP.

    python tests/benchmarks/bench_step.py
    python tests/benchmarks/bench_step.py --parts slow --ways powersgd hook-int4 --mbit 300 --buckets 4
    python tests/benchmarks/bench_step.py --late 0.1 --models mlp-512 resnet-20 --turns 20
    python tests/benchmarks/bench_step.py --straggler 0.1 --models mlp-512 --turns 5

Hosts are network namespaces (root is needed). They share no memory, and each keeps to one core. The parts are:

    fast    two hosts train a GPT of 4.8 million parameters, on links at which DDP takes about 1.3 steps
    slow    the same, at about 3.5 steps
    sgd     the same with SGD instead of AdamW, for gossip with mixed momentum or drift correction
    eight   eight hosts at about 5 steps; they sleep in place of most computation, which hides the codecs' CPU time
    racks   the same hosts in two racks; the limited link is between the racks, and the hosts' own are ten times faster
    memory  the peak memory of the hook beyond DDP's, with 124 million parameters

A short pilot chooses each way's bucket size. Then all ways take turns in the same processes, in an order that rotates.
A turn is a block of steps between two barriers, after one step that is not timed. Ratios are taken within a turn, and
the tables show their medians and quartiles. A way's limit is the larger of the step without messages and the time that
its bytes, as the kernel counts them, need on the link.

Two other measurements run on one machine, without root. With --late, a random rank sleeps in each step, the same one
for all ways. With --straggler, each step sleeps for the given seconds in place of a larger model, and three times as
long on the last rank; the table shows how much of their own speed the other ranks keep, also with asynchronous gossip.

decent-dp is installed from PyPI into a folder of its own, .venv-peers/decent-dp, unless --peers names one.

Run it on a machine that is otherwise idle.
"""

from __future__ import annotations

import argparse
import os
import sys
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from statistics import median
from typing import Any

import numpy as np
import torch
import torch.distributed as dist

sys.path.insert(0, str(Path(__file__).parents[1]))

import step_hosts
import step_straggler
from step_memory import hook_memory_table, measure_memory
from step_models import MODELS, case_of
from step_variants import (
    ASYNCHRONOUS,
    DDP,
    DECENT_DP,
    SITES,
    VARIANTS,
    Loss,
    Variant,
    Work,
    measure,
    quartiles,
    warmed_up,
)

from support.devices.gpus import use_device_of_rank
from support.gossip.ways import peers_folder, use_peers
from support.processes.ranks import run_ranks

ROOT = Path(__file__).parents[2]
PARTS = (*step_hosts.CLUSTERS, "memory")
ONE_MACHINE = {"models": MODELS, "processes": 4, "late": 0.0, "straggler": 0.0}  # options and their defaults


# What the ranks do


def prepare(work: Work, names: Sequence[str]) -> dict[str, Variant]:
    """Make variants and warm them up."""
    return {name: warmed_up((VARIANTS | ASYNCHRONOUS | SITES)[name](work)) for name in names}


def join(kind: str) -> torch.device:
    """Join the ranks that torchrun has started, and give this one's device: with "cuda", one of the GPUs."""
    if kind == "cpu":
        dist.init_process_group("gloo")
        return torch.device("cpu")
    device = use_device_of_rank()
    dist.init_process_group("nccl", device_id=device)
    return device


def run_job(processes: int, peers: Path | None, job: dict[str, Any]) -> dict[str, Any]:
    """Let ranks do what `_work` knows; give what the first one found."""
    gpus = processes if job["device"] == "cuda" else 0
    found: dict[str, Any] = run_ranks(_work, processes, job, peers, timeout=3600, gpus=gpus)[0]
    return found


def _work(job: dict[str, Any], peers: Path | None) -> dict[str, Any]:
    """Measure the steps of one model, or memory, as a rank."""
    use_peers(peers)
    device = join(job["device"])
    if "values" in job:
        return measure_memory(device, job["values"], job["as_gpu"])
    case, loss = case_of(job["model"]), Loss()
    variants = prepare(Work(case, loss, device), job["variants"])
    parameters = sum(parameter.numel() for parameter in next(iter(variants.values())).model.parameters())
    return {"parameters": parameters, "seconds": measure(variants, loss, case.steps, job["turns"], job["late"])}


def _race(model: str, step_seconds: float, turns: int) -> step_straggler.Turns:
    """Measure the steps of one model with a straggler, as a rank."""
    join("cpu")
    loss = Loss()
    variants = prepare(Work(case_of(model), loss), step_straggler.NAMES)
    return step_straggler.race(variants, loss, step_seconds, turns)


# What runs here


def table(seconds: Mapping[str, Sequence[float]]) -> Iterator[str]:
    """Give the lines of a Markdown table: a step of each variant, also over those of decent-dp and DDP."""
    references = [name for name in (DECENT_DP, DDP) if name in seconds]
    yield f"| {' | '.join(['', 'ms a step', *(f'over {name}' for name in references)])} |"
    yield f"|{' --- |' * (2 + len(references))}"
    for name, own in seconds.items():
        cells = [name, f"{1e3 * median(own):.1f}"]
        cells += ["1" if name == other else quartiles(np.divide(own, seconds[other])) for other in references]
        yield f"| {' | '.join(cells)} |"


def _model(name: str) -> str:
    try:
        case_of(name)
    except ValueError as error:
        raise argparse.ArgumentTypeError(str(error)) from None
    return name


def _show_straggler(given: argparse.Namespace) -> None:
    print(
        f"{given.processes} ranks on {os.cpu_count()} cores; steps sleep {given.straggler:g} s, and "
        f"{step_straggler.SLOWDOWN} times as long on one rank; {given.turns} turns; PyTorch {torch.__version__}"
    )
    for model in given.models:
        ranks = run_ranks(_race, given.processes, model, given.straggler, given.turns, timeout=3600)
        print(f"\n{model}\n")
        print("\n".join(step_straggler.table(ranks)), flush=True)


def _peers(given: argparse.Namespace) -> Path | None:
    folder = peers_folder(given.peers)
    if folder is None:
        print("note: decent-dp is not installed; its row is left out", file=sys.stderr)
    return folder


def _show_late(given: argparse.Namespace) -> None:
    peers = _peers(given)
    names = [name for name in VARIANTS if peers or name != DECENT_DP]
    print(
        f"{given.processes} ranks on {os.cpu_count()} cores, a random one {given.late:g} s late in each step; "
        f"{given.turns} turns; PyTorch {torch.__version__}"
    )
    for model in given.models:
        job = {"device": "cpu", "model": model, "variants": names, "turns": given.turns, "late": given.late}
        found = run_job(given.processes, peers, job)
        print(f"\n{model}, {found['parameters']:,} parameters\n")
        print("\n".join(table(found["seconds"])), flush=True)


def _show_hosts(given: argparse.Namespace) -> None:
    peers = _peers(given) if given.ways is None or DECENT_DP in given.ways else None
    print(f"{os.cpu_count()} cores; PyTorch {torch.__version__}")
    for part in given.parts or PARTS:
        if part == "memory":
            lines = hook_memory_table()
        else:
            cluster = step_hosts.CLUSTERS[part]
            ways = [way for way in given.ways or cluster.ways if peers or way != DECENT_DP]
            ways = [way for way in ways if way in cluster.ways or way not in step_hosts.NEED_SGD]
            job = step_hosts.Job(ways, given.turns or cluster.turns, given.buckets or step_hosts.BUCKETS, peers)
            lines = step_hosts.report(cluster, job, given.mbit)
        print(f"\n{part}: " + "\n".join(lines), flush=True)


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--turns", type=int, help="of each way")
    parser.add_argument("--peers", type=Path, metavar="FOLDER", help="where decent-dp is installed")
    hosts = parser.add_argument_group("on hosts")
    hosts.add_argument("--parts", nargs="+", choices=PARTS, help="default: all")
    hosts.add_argument("--ways", nargs="+", choices=step_hosts.WAYS, help="besides the step without messages")
    hosts.add_argument("--mbit", type=float, help="the rate of the limited links (default: from the measured step)")
    hosts.add_argument("--buckets", nargs="+", type=int, help="the pilot divides the model's size by these (1 4 16)")
    machine = parser.add_argument_group("on one machine")
    machine.add_argument("--late", type=float, metavar="SECONDS", help="that a random rank sleeps a step")
    machine.add_argument("--straggler", type=float, metavar="SECONDS", help="of a fast rank's step")
    machine.add_argument("--models", nargs="+", type=_model, help=f"of {', '.join(MODELS)}, mlp-WIDTH")
    machine.add_argument("--processes", type=int, help="ranks, a power of two (4)")
    return parser


def main(arguments: Sequence[str] | None = None) -> None:
    """Print a table for each part, or for each model on one machine."""
    parser = _parser()
    given = parser.parse_args(arguments)
    typed = {name: value for name, value in vars(given).items() if value is not None}
    if min(typed.get("turns", 1), typed.get("mbit", 1), *typed.get("buckets", ())) <= 0:
        parser.error("--turns, --mbit and --buckets must be positive")
    if typed.keys().isdisjoint(ONE_MACHINE):
        _show_hosts(given)
        return
    vars(given).update({"turns": 12} | ONE_MACHINE | typed)
    if given.parts or given.ways or given.mbit or given.buckets:
        parser.error("the options for hosts cannot be combined with those for one machine")
    if given.processes < 2 or given.processes & (given.processes - 1):
        parser.error(f"--processes must be 2, 4, 8 ..., got {given.processes}")
    if given.late < 0 or given.straggler < 0:
        parser.error("--late and --straggler must be at least 0")
    if given.straggler and given.late:
        parser.error("--straggler and --late are different measurements; pass one of them")
    if given.straggler:
        _show_straggler(given)
    else:
        _show_late(given)


if __name__ == "__main__":
    main()
