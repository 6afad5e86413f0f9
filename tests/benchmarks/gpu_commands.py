"""Run and time ``topokit ...`` for `bench_gpu`, without the program that an installation adds."""

import shlex
import subprocess
import sys
import time
from pathlib import Path
from typing import NamedTuple

from gpu_report import last_lines


class Finished(NamedTuple):
    command: str
    status: int
    seconds: float
    output: str


def run_command(command: str, folder: Path | str) -> Finished:
    _, *arguments = shlex.split(command)
    program = [sys.executable, "-m", "topokit_cli", *arguments]
    start = time.perf_counter()
    process = subprocess.run(program, cwd=folder, text=True, stdout=subprocess.PIPE, stderr=subprocess.STDOUT)
    seconds = time.perf_counter() - start
    print(f"$ {command}\n{process.stdout}", file=sys.stderr)  # for the log
    return Finished(command, process.returncode, seconds, process.stdout)


def time_command(command: str, folder: Path | str) -> float:
    """Return the seconds of a command, from the start of its process to the end."""
    finished = run_command(command, folder)
    if finished.status:
        print(f"`{command}` has failed:\n{last_lines(finished.output)}")
        sys.exit(1)
    return finished.seconds
