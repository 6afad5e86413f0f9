"""Run the tests and the benchmarks that need GPUs, and print a report for the bug tracker.

    python tests/benchmarks/bench_gpu.py [--device cuda] [--nodes 16 64 256] [--processes 8]

It is meant to take about ten minutes. The report names no host, user or folder.

One GPU is enough to check and time the Triton kernels (`gpu_codecs`), and for the tables of `bench_virtual` and
`bench_mixing`. With several GPUs, a training step with topokit's hook and with gossip is then timed beside DDP and its
hooks, and from four ranks on beside FSDP2, as in `bench_step`. The last table is the memory of a mixer, in models.

``--device emulated`` uses the emulated CUDA device of the tests and small sizes; its times mean nothing.
``--device cpu`` runs only the benchmarks, and measures memory a second time with tensors laid out as on a GPU.
"""

import argparse
import getpass
import os
import platform
import re
import socket
import subprocess
import sys
import traceback
from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import redirect_stdout
from functools import partial
from importlib.metadata import distributions
from io import StringIO
from pathlib import Path
from tempfile import TemporaryDirectory
from xml.etree import ElementTree

import bench_mixing
import bench_virtual
import gpu_codecs
import torch
from bench_step import ROOT, join, run_job, table
from step_models import case_of
from step_variants import SITES, Loss, Work, measure, variant_of, warmed_up

from support.devices import build
from support.devices.gpus import REAL_GPUS
from support.gossip.ways import LABELS
from support.processes.forked_commands import said_by
from support.processes.ranks import run_ranks

Memory = dict[str, dict[str, tuple[float, float]]]
PACKAGES = ("topokit", "triton", "torchft", "transformers", "peft", "bitsandbytes", "lightning")
WAYS = ("local", "ddp", "fp16", "powersgd", "hook", "hook-int4", "mix", "overlap", "overlap-int8")
NO_CUDA = (
    "this machine or this PyTorch ({version}) has no CUDA. If nvidia-smi shows a GPU, run `{python} -m pip uninstall "
    "torch`, install the build that pytorch.org recommends for the driver's CUDA version with the same pip, and start "
    "again. --device emulated and --device cpu run without a GPU"
)


def anonymous(text: str) -> str:
    """Remove folders, addresses, and the names of this host and this user from a message."""
    text = re.sub(r"(?<![\w.])/(?:[^/\s'\"]+/)+", ".../", text.replace(f"{ROOT}/", ""))
    text = re.sub(r"\b\d{1,3}(\.\d{1,3}){3}\b|\[[\da-f]*(:[\da-f]*){2,}\]", "ADDRESS", text)
    for name, stand_in in ((socket.gethostname(), "HOST"), (getpass.getuser(), "USER")):
        text = re.sub(rf"\b{re.escape(name)}\b", stand_in, text)
    return text


def last_lines(message: str) -> str:
    """Return the end of an error message or of a traceback, as a block of Markdown."""
    return "\n".join(["```", *anonymous(message).strip().splitlines()[-12:], "```"])


def print_machine(device: str) -> None:
    versions = {package.name: package.version for package in distributions()}
    print(f"- {platform.system()} on {platform.machine()}, {os.cpu_count()} cores, Python {platform.python_version()}")
    print(f"- torch {torch.__version__},", ", ".join(f"{name} {versions.get(name, 'missing')}" for name in PACKAGES))
    if device == "emulated":
        print("- **The CUDA devices are emulated on the CPU. No GPU has run, and the times mean nothing.**")
    elif device != "cpu":
        print(f"- CUDA {torch.version.cuda}, NCCL {'.'.join(map(str, torch.cuda.nccl.version()))}")
        for gpu in map(torch.cuda.get_device_properties, range(REAL_GPUS)):
            print(f"- {gpu.name}, {gpu.total_memory / 1e9:.0f} GB, compute capability {gpu.major}.{gpu.minor}")


def run_tests(expression: str) -> None:
    """Run the tests that are marked `gpu`, and print their results. pytest's own output goes to stderr."""
    with TemporaryDirectory() as folder:
        results = Path(folder, "results.xml")
        command = [sys.executable, "-m", "pytest", "tests/trainer", "-q", "--tb=no", "-m", "gpu", "-k", expression]
        environment = os.environ | {"OMP_NUM_THREADS": "1"}
        done = subprocess.run([*command, f"--junitxml={results}"], cwd=ROOT, env=environment, stdout=sys.__stderr__)
        print_tests(ElementTree.parse(results).getroot())
    if done.returncode:
        raise RuntimeError(f"pytest has ended with status {done.returncode}")


def print_tests(results: ElementTree.Element) -> None:
    """Print the numbers of tests, the reasons for skipping, and each distinct failure with the tests that it ends."""
    passed = 0
    skipped: Counter[str] = Counter()
    failed: dict[str, list[str]] = {}
    for test in results.iter("testcase"):
        outcome = test.find("*[@message]")
        if outcome is None:
            passed += 1
        elif outcome.tag == "skipped":
            skipped[outcome.attrib["message"]] += 1
        else:
            failed.setdefault(last_lines(outcome.attrib["message"]), []).append(test.attrib["name"])
    print(f"{passed} passed, {sum(map(len, failed.values()))} failed, {skipped.total()} skipped\n")
    for reason, count in skipped.items():
        print(f"- {count} skipped: {anonymous(reason)}")
    for message, names in failed.items():
        print(f"\n`{'`, `'.join(names)}`\n{message}")


def print_table(benchmark: Callable[[list[str]], None], options: list[str], is_emulated: bool) -> None:
    if is_emulated:
        ((_, output, _),) = run_ranks(said_by, 1, benchmark, options, gpus=1, timeout=600)
    else:
        _, output, _ = said_by(benchmark, options)
    print(f"```\n{output}```")


def print_kernels(device: str, turns: int, is_emulated: bool) -> None:
    if is_emulated:
        (rows,) = run_ranks(gpu_codecs.measure, 1, device, 64, turns, gpus=1, timeout=600)
    else:
        rows = gpu_codecs.measure(device, gpu_codecs.SIDE, turns)
    print("| | Triton | same bits as a CPU | ms | ms without Triton |\n| --- | --- | --- | --- | --- |")
    for row in rows:
        answers = " | ".join("yes" if answer else "no" for answer in (row.is_fused, row.is_right))
        print(f"| {row.name} | {answers} | {1e3 * row.seconds:.2f} | {1e3 * row.unfused_seconds:.2f} |")
    for warning in (warning for row in rows for warning in row.warnings):
        print(f"\n{anonymous(warning)}")
    if not all(row.is_right and (row.is_fused or device == "cpu") for row in rows):
        raise RuntimeError("a kernel cannot be used, or its results differ from the CPU's")


def time_steps(kind: str, model: str, turns: int) -> dict[str, list[float]]:
    """Measure the steps of one model, as a rank."""
    work = Work(case_of(model), Loss(), join(kind))
    variants = {LABELS[way]: warmed_up(variant_of(way, work)) for way in WAYS}
    if torch.distributed.get_world_size() >= 4:
        variants |= {name: warmed_up(make(work)) for name, make in SITES.items()}
    return measure(variants, work.loss, 1 if kind == "cuda" and not REAL_GPUS else work.case.steps, turns)


def measure_ranks(
    kind: str, processes: int, models: Sequence[str], turns: int, values: int
) -> tuple[dict[str, dict[str, list[float]]], Memory]:
    """Give the seconds of steps by model and variant, and the memory of operations by where they are done."""
    gpus = processes if kind == "cuda" else 0
    steps = {
        model: run_ranks(time_steps, processes, kind, model, turns, timeout=3600, gpus=gpus)[0] for model in models
    }
    places = {"on a GPU": True} if kind == "cuda" else {"on a CPU": False, "laid out as on a GPU": True}
    memory = {
        place: run_job(2, None, {"device": kind, "values": values, "as_gpu": as_gpu})
        for place, as_gpu in places.items()
    }
    return steps, memory


def print_ranks(kind: str, processes: int, models: Sequence[str], turns: int, values: int) -> None:
    if processes < 2:
        print("This part needs two GPUs or more.")
        return
    steps, memory = measure_ranks(kind, processes, models, turns, values)
    for model, seconds in steps.items():
        print(f"{model} on {processes} ranks\n", *table(seconds), "", sep="\n")
    for place, operations in memory.items():
        print(f"| models in memory, {place} | kept | for a moment |\n| --- | --- | --- |")
        for name, (kept, peak) in operations.items():
            print(f"| {name} | {kept:.1f} | {peak:.1f} |")
        print()


def parts_of(given: argparse.Namespace) -> dict[str, Callable[[], None]]:
    """Return the functions that print the parts of the report, by heading."""
    is_emulated = given.device == "emulated"
    device = "cuda" if is_emulated else given.device
    kind = torch.device(device).type
    processes = given.processes or (1 << ((REAL_GPUS or 4).bit_length() - 1) if kind == "cuda" else 4)
    if is_emulated:
        turns, nodes, models, values = 1, ["4"], ["mlp-8"], 4_000_000
    else:
        turns, nodes, models, values = given.turns, given.nodes, ["mlp-4608", "transformer"], 50_000_000
    common = ["--device", device, "--turns", str(turns), "--nodes", *nodes]
    parts = {
        "Tests": partial(run_tests, given.tests),
        "Kernels": partial(print_kernels, device, turns, is_emulated),
        "Virtual nodes": partial(print_table, bench_virtual.main, [*common, "--batches", "32"], is_emulated),
        "Mixing": partial(print_table, bench_mixing.main, common, is_emulated),
        "Ranks": partial(print_ranks, kind, processes, models, turns, values),
    }
    if is_emulated:
        del parts["Mixing"]  # it needs CUDA's kernels for sparse matrices
    if kind == "cpu":
        del parts["Tests"]
    return parts


def require_device(device: str) -> None:
    if device.startswith("cuda") and not torch.cuda.is_available():
        sys.exit(f"--device {device}: " + NO_CUDA.format(version=torch.__version__, python=sys.executable))
    if device == "emulated":
        try:
            build.library()
        except build.UnavailableError as error:
            sys.exit(f"--device emulated: {error}")


def main(arguments: list[str] | None = None) -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--device", default="cuda", help="cuda, cuda:1 ..., emulated or cpu (%(default)s)")
    parser.add_argument("--nodes", nargs="+", default=["16", "64", "256"], help="virtual nodes")
    parser.add_argument("--turns", type=int, default=15)
    parser.add_argument("--processes", type=int, help="ranks, a power of two (default: a GPU each, or 4 on the CPU)")
    parser.add_argument("--tests", default="", metavar="EXPRESSION", help="select tests, as pytest's -k does")
    given = parser.parse_args(arguments)
    require_device(given.device)
    status = 0
    reports = []
    for heading, part in {"Machine": partial(print_machine, given.device), **parts_of(given)}.items():
        print(f"{heading} ...", file=sys.stderr, flush=True)
        with redirect_stdout(StringIO()) as output:
            try:
                part()
            except Exception:  # the other parts are still of use
                print(f"\nThis part has failed:\n{last_lines(traceback.format_exc())}")
                status = 1
        reports.append(f"### {heading}\n\n{output.getvalue().strip()}\n")
    print("\nPaste what follows into the bug tracker.\n", file=sys.stderr, flush=True)
    print("## topokit on GPUs\n", *reports, sep="\n")
    return status


if __name__ == "__main__":
    sys.exit(main())
