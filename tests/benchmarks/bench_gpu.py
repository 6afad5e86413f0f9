"""Check and time topokit on a GPU, and print a report for the bug tracker.

    python tests/benchmarks/bench_gpu.py
    python tests/benchmarks/bench_gpu.py --parts slow-tests --tests "nccl" --log gpu.log
    python tests/benchmarks/bench_gpu.py --device cpu --parts steps --tasks mlp-bn mlp-dropout --nodes 16 256

It runs from a clone, without installing topokit, and uses no network. The default parts are meant to take under eight
minutes on 16 cores and one GPU. The report names no host, user or folder. With several GPUs, it also times the hook and
gossip beside DDP. --parts selects some of the parts.

The parts run one after another, so each has the GPU to itself. A part that reaches its time limit is ended, and shows
what it has found so far. The exit status is 1 if a part has failed or was ended. A missed target is only reported.

--device emulated uses the emulated CUDA device of the tests and tiny sizes; its times mean nothing.
--device cpu leaves out the parts that need a GPU.
"""

# This file and `gpu_report` import only the standard library, so that they can name all missing packages.
import argparse
import json
import os
import re
import signal
import subprocess
import sys
import time
import tomllib
from contextlib import suppress
from pathlib import Path
from tempfile import TemporaryFile
from typing import NamedTuple

from gpu_report import ROOT, anonymous, installed_version, last_lines


class Part(NamedTuple):
    function: str  # module:name. It takes the options, prints its results, and returns whether they are right.
    limit: int  # in seconds
    summary: str
    is_default: bool = True
    needs_gpu: bool = True


class Outcome(NamedTuple):
    verdict: str
    output: str
    errors: str


MACHINE = Part("gpu_machine:describe", 90, "the machine and its packages")
PARTS = {
    "kernels": Part("gpu_codecs:check", 90, "the bits and times of the Triton kernels", needs_gpu=False),
    "tests": Part("gpu_tests:run_usual", 240, "the tests marked gpu, except the slow ones with several ranks"),
    "algorithms": Part("gpu_algorithms:compare", 120, "each algorithm against the CPU, and resumed across devices"),
    "readme": Part("gpu_readme:run_commands", 120, "README's commands, except its comparison", needs_gpu=False),
    "memory": Part("gpu_ranks:measure_memory", 90, "the memory of the mixers", needs_gpu=False),
    "steps": Part("gpu_steps:measure", 210, "a step of simulated nodes beside loops by hand", needs_gpu=False),
    "algorithm-steps": Part("gpu_algorithms:measure", 90, "each algorithm's step beside D-SGD's", needs_gpu=False),
    "comparison": Part("gpu_readme:time_comparison", 120, "README's comparison, also with --device cpu"),
    "jobs": Part("gpu_jobs:measure", 120, "eight runs of LeNet-5 with --jobs all and with one job", needs_gpu=False),
    "rounds": Part("gpu_rounds:measure", 90, "the kernels of a round beside those of fused AdamW"),
    "ranks": Part("gpu_ranks:measure_steps", 600, "the hook and gossip beside DDP, on several GPUs", needs_gpu=False),
    "slow-tests": Part("gpu_tests:run_slow", 480, "the other tests marked gpu", is_default=False),
}
TEST_PACKAGES = ["hypothesis", "packaging", "pytest", "pytest-timeout", "pytest-xdist"]
GRACE_SECONDS = 15  # in which an interrupted part can print what it has found
EMULATION_SLOWDOWN = 5  # of the limits. The emulated device is compiled at first use, and machines for it are small.


def missing_packages() -> list[str]:
    project = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))["project"]
    extras = project["optional-dependencies"]
    requirements = [*project["dependencies"], *extras["train"], *extras["plot"], *TEST_PACKAGES]
    names = [re.match(r"[\w-]+", requirement)[0] for requirement in requirements]
    return [name for name in names if installed_version(name) is None]


def environment_of_parts(device: str) -> dict[str, str]:
    """Return variables with which all processes import topokit from this clone."""
    paths = [str(ROOT / folder) for folder in (".", "trainer", "cli", "tests", "tests/benchmarks")]
    if "PYTHONPATH" in os.environ:
        paths.append(os.environ["PYTHONPATH"])
    environment = os.environ | {"PYTHONPATH": os.pathsep.join(paths), "PYTHONUNBUFFERED": "1"}
    if device != "cuda":
        environment["CUDA_VISIBLE_DEVICES"] = ""
    return environment


def signal_group(process: subprocess.Popen, number: int) -> None:
    with suppress(ProcessLookupError):  # all its processes have ended
        os.killpg(process.pid, number)


def run_with_limit(command: list[str], environment: dict[str, str], limit: float) -> Outcome:
    """Run a command in a process group of its own, and leave no process of that group behind."""
    # Unlike pipes, files can be read to their end while a stray process still has them open.
    with TemporaryFile("w+", errors="replace") as output, TemporaryFile("w+", errors="replace") as errors:
        streams = {"stdin": subprocess.DEVNULL, "stdout": output, "stderr": errors}
        process = subprocess.Popen(command, env=environment, process_group=0, **streams)
        try:
            verdict = "passed" if process.wait(limit) == 0 else "FAILED"
        except subprocess.TimeoutExpired:
            verdict = "ENDED at its time limit"
            signal_group(process, signal.SIGINT)
            with suppress(subprocess.TimeoutExpired):
                process.wait(GRACE_SECONDS)
        finally:
            signal_group(process, signal.SIGKILL)
            process.wait()
        output.seek(0)
        errors.seek(0)
        return Outcome(verdict, output.read(), errors.read())


def run_part(name: str, part: Part, options: argparse.Namespace) -> bool:
    """Run a part, print its section of the report, and return whether it has passed."""
    limit = part.limit
    if options.device == "emulated":
        limit *= EMULATION_SLOWDOWN
    if options.limit and part is not MACHINE:
        limit = options.limit
    command = [sys.executable, str(Path(__file__).with_name("gpu_part.py")), part.function, json.dumps(vars(options))]
    start = time.monotonic()
    outcome = run_with_limit(command, environment_of_parts(options.device), limit)
    seconds = time.monotonic() - start

    heading = f"### {name}: {outcome.verdict}, {seconds:.0f} s"
    print(f"{heading}\n\n{anonymous(outcome.output).strip()}\n", flush=True)
    has_passed = outcome.verdict == "passed"
    if not has_passed and outcome.errors.strip():
        print(f"{last_lines(outcome.errors)}\n", flush=True)
    if options.log:
        with open(options.log, "a", encoding="utf-8") as log:
            print(heading, outcome.output, outcome.errors, sep="\n", file=log)
    return has_passed


def list_of_parts() -> str:
    lines = ["parts, with their limits (* only if selected):"]
    for name, part in PARTS.items():
        label = name if part.is_default else f"{name} *"
        lines.append(f"  {label:16}{part.limit:4} s  {part.summary}")
    return "\n".join(lines)


def parse_options(arguments: list[str] | None) -> argparse.Namespace:
    formatter = argparse.RawDescriptionHelpFormatter
    parser = argparse.ArgumentParser(description=__doc__, epilog=list_of_parts(), formatter_class=formatter)
    parser.add_argument("--device", choices=["cuda", "emulated", "cpu"], default="cuda", help="default: %(default)s")
    parser.add_argument("--parts", nargs="+", choices=PARTS, metavar="PART", help="the parts to run, in this order")
    parser.add_argument("--limit", type=float, metavar="SECONDS", help="for each part, instead of its own limit")
    parser.add_argument("--log", metavar="FILE", help="append all output to it, with tracebacks, names and folders")
    parser.add_argument("--tests", metavar="EXPRESSION", help="select tests, as pytest's -k does")
    parser.add_argument("--algorithms", nargs="+", metavar="NAME", help="for algorithms and algorithm-steps")
    parser.add_argument("--tasks", nargs="+", metavar="TASK", help="for steps (default: all of gpu_tasks.py)")
    parser.add_argument("--nodes", nargs="+", type=int, help="for steps (default: 16 64)")
    parser.add_argument("--gradients", default="auto", help="topokit's engine in steps (default: %(default)s)")
    parser.add_argument("--processes", type=int, help="for ranks, a power of two (default: one per GPU)")
    options = parser.parse_args(arguments)

    possible = [name for name, part in PARTS.items() if options.device != "cpu" or not part.needs_gpu]
    if options.parts is None:
        options.parts = [name for name in possible if PARTS[name].is_default]
    impossible = [name for name in options.parts if name not in possible]
    if impossible:
        parser.error(f"these parts need --device cuda or --device emulated: {', '.join(impossible)}")
    return options


def main(arguments: list[str] | None = None) -> int:
    options = parse_options(arguments)
    missing = missing_packages()
    if missing:
        sys.exit(f"packages are missing; install them with: {sys.executable} -m pip install {' '.join(missing)}")

    start = time.monotonic()
    print("## topokit on GPUs\n", flush=True)
    if not run_part("machine", MACHINE, options):
        return 1
    failed = []
    for name in options.parts:
        if not run_part(name, PARTS[name], options):
            failed.append(name)
    summary = f"These parts have not passed: {', '.join(failed)}." if failed else "All parts have passed."
    print(f"{summary} The check took {time.monotonic() - start:.0f} s.")
    return 1 if failed else 0


if __name__ == "__main__":
    # A part has its own process group, so it would outlive this process unless `run_with_limit` can clean up.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("stopped"))
    sys.exit(main())
