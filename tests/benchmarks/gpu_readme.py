"""Run README's commands, and time its comparison of topologies, as two parts of `bench_gpu`."""

import os
import re
from argparse import Namespace
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from shutil import copytree
from tempfile import TemporaryDirectory

from gpu_commands import Finished, run_command, time_command
from gpu_report import ROOT, against_target, installed_version, last_lines, print_header, print_row

SHELL_BLOCK = re.compile(r"^```(?:sh|console)\n(.*?)^```$", re.DOTALL | re.MULTILINE)
COMMAND_IN_BLOCK = re.compile(r"^(?:\$ )?(topokit .*)$", re.MULTILINE)
COMMAND_IN_TABLE = re.compile(r"\| `(topokit [^`]*)` \|")
DEVICE_LINE = re.compile(r"^device: (\S+)", re.MULTILINE)
NEEDS_EXTRA = re.compile(r"needs (\w+); install topokit again")
TARGET = 1.2  # the most that the comparison should take with the default device, over its time on the CPU


def sessions_in(page: str) -> list[list[str]]:
    """Return a page's commands in groups. A command may read the files of those before it in its group."""
    sessions = []
    for block in SHELL_BLOCK.findall(page):
        joined = re.sub(r"\s*\\\n\s*", " ", block)
        commands = COMMAND_IN_BLOCK.findall(joined)
        if commands:
            sessions.append(commands)
    return sessions + [[command] for command in COMMAND_IN_TABLE.findall(page)]


def readme_sessions(options: Namespace) -> list[list[str]]:
    sessions = sessions_in((ROOT / "README.md").read_text(encoding="utf-8"))
    if options.device == "emulated":
        return [[shortened(command) for command in session] for session in sessions]
    return sessions


def shortened(command: str) -> str:
    return f"{command} --steps 5" if command.startswith("topokit train") else command


def is_comparison(session: list[str]) -> bool:
    return "--jobs all" in session[0]


def run_session(commands: list[str]) -> list[Finished]:
    with TemporaryDirectory() as folder:
        copytree(ROOT / "docs" / "examples", Path(folder, "docs", "examples"))
        return [run_command(command, folder) for command in commands]


def verdict_of(finished: Finished) -> str:
    if finished.status == 0:
        return "passed"
    needed = NEEDS_EXTRA.search(finished.output)
    if needed and installed_version(needed[1]) is None:
        return f"skipped: needs {needed[1]}"
    return "FAILED"


def run_commands(options: Namespace) -> bool:
    sessions = [session for session in readme_sessions(options) if not is_comparison(session)]
    os.environ["OMP_NUM_THREADS"] = "1"  # the sessions run side by side
    failures = []
    print_header("command", "result", "device", "seconds")
    with ThreadPoolExecutor(max(1, os.cpu_count() // 2)) as pool:
        for session in pool.map(run_session, sessions):
            for finished in session:
                devices = DEVICE_LINE.findall(finished.output)
                verdict = verdict_of(finished)
                print_row(f"`{finished.command}`", verdict, " ".join(devices), f"{finished.seconds:.0f}")
                if verdict == "FAILED":
                    failures.append(finished)
    for finished in failures:
        print(f"\n`{finished.command}`\n{last_lines(finished.output)}")
    return not failures


def time_comparison(options: Namespace) -> bool:
    ((command,),) = filter(is_comparison, readme_sessions(options))
    print(f"`{command}`\n")
    with TemporaryDirectory() as folder:
        # In a fresh clone, the first run on each device compiles kernels.
        warm_ups = [f"topokit train ring -n 16 --steps 2{option}" for option in ("", " --device cpu")]
        with ThreadPoolExecutor() as pool:
            list(pool.map(time_command, warm_ups, [folder] * len(warm_ups)))
        default_seconds = time_command(command, folder)
        cpu_seconds = time_command(f"{command} --device cpu", folder)
    print_header("seconds", "with `--device cpu`", f"ratio, with a target of {TARGET}")
    print_row(f"{default_seconds:.1f}", f"{cpu_seconds:.1f}", against_target(default_seconds / cpu_seconds, TARGET))
    return True
