"""Seconds and peak memory of `topokit analyze` on a trace, from the start of the command. It takes a minute.

python tests/benchmarks/bench_traces.py [FILE OPTIONS...]

Without a file, it writes a trace of 100,000 rounds of 75 nodes. As in the hospital ward of SocioPatterns, a round has
3.4 contacts on average, a few nodes have most of them, and each node is present for only a part of the time.
"""

import os
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import numpy as np

NODES = 75
CONTACTS = 3.4
FORMS = {"short answer": [], "all metrics": ["--all"], "JSON": ["--json"]}


def write_trace(path: Path, rounds: int) -> None:
    """Write random contacts, with at least one in each round."""
    random = np.random.default_rng(0)
    times = np.arange(rounds).repeat(1 + random.poisson(CONTACTS - 1, rounds))
    present = 2 * NODES // 3
    often = 1 / np.arange(1, present + 1)
    one = random.choice(present, len(times), p=often / often.sum())
    other = (one + random.integers(1, present, len(times))) % present
    first = times * (NODES - present + 1) // rounds  # nodes arrive and leave in the order of their numbers
    table = np.column_stack((20 * times, first + one, first + other))
    np.savetxt(path, table, "%d", ",", header="time,source,target", comments="")


def measure(arguments: list[str]) -> tuple[str, float, float, float]:
    """Return what the command prints on a terminal, its seconds, its CPU seconds and its peak megabytes."""
    command = [sys.executable, "-m", "topokit_cli", "--quiet", "analyze", *arguments]
    start = time.perf_counter()
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True, env=os.environ | {"TTY_COMPATIBLE": "1"}) as run:
        text = run.stdout.read()
        _, status, usage = os.wait4(run.pid, 0)
    if status:
        raise SystemExit("the command failed")
    megabytes = usage.ru_maxrss * (1 if sys.platform == "darwin" else 1024) / 1e6
    return text, time.perf_counter() - start, usage.ru_utime + usage.ru_stime, megabytes


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as folder:
        given = sys.argv[1:] or [f"{folder}/trace.csv"]
        if not sys.argv[1:]:
            write_trace(Path(given[0]), 100_000)
        for form, options in FORMS.items():
            text, *figures = measure([*given, *options])
            if not options:
                print(text.partition("\n\n")[0])
            print("{:14}{:7.1f} s{:7.1f} CPU s{:7.0f} MB".format(form, *figures), flush=True)
