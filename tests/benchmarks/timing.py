"""How benchmarks time what takes turns, on one machine or on hosts, and how they print it."""

import argparse
import json
import os
import signal
import sys
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from statistics import median
from typing import Any

import numpy as np
import torch

sys.path.insert(0, str(Path(__file__).parents[1]))

from topokit.text.tables import format_table
from topokit_trainer.common.ranks.world import World

from support.processes.hosts import Hosts, namespaces_allowed, network_hosts

Seconds = dict[str, np.ndarray[Any, Any]]


def in_turns(
    subjects: Mapping[str, Callable[[], object]], turns: int, *, steps: int = 1, device: str = "cpu"
) -> Seconds:
    """Give the seconds of a step of each subject, turn by turn.

    Machines are noisy: what is compared takes turns, and ratios are taken within a turn. The first turn warms up; so
    does one step after each change of subject, which finds cold caches.
    """
    times: dict[str, list[float]] = {name: [] for name in subjects}
    for turn in range(turns + 1):
        for name, step in subjects.items():
            step()
            _finish(device)
            start = time.perf_counter()
            for _ in range(steps):
                step()
            _finish(device)
            if turn:
                times[name].append((time.perf_counter() - start) / steps)
    return {name: np.array(found) for name, found in times.items()}


def _finish(device: str) -> None:
    if device != "cpu":
        torch.cuda.synchronize()


def over(times: Seconds, name: str, reference: str) -> float:
    """How many times as long as another one a subject takes."""
    return float(np.median(times[name] / times[reference]))


def options(text: str | None, turns: int) -> argparse.ArgumentParser:
    """Give the options that all have."""
    parser = argparse.ArgumentParser(description=text, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--turns", type=int, default=turns, help="medians are over so many (%(default)s)")
    parser.add_argument("--json", action="store_true", help="print JSON instead of a table")
    return parser


def show(rows: Sequence[Mapping[str, Any]], as_json: bool) -> None:
    """Print a row for each subject."""
    if as_json:
        print(json.dumps(rows, indent=1))
        return
    print(f"torch {torch.__version__}, {torch.get_num_threads()} threads")
    print(*format_table(list(rows[0]), [list(row.values()) for row in rows]), sep="\n", flush=True)


@contextmanager
def emulated_hosts(rates: Sequence[float], **more: Any) -> Iterator[Hosts]:
    """Bring hosts up, one for each rate of its link in Mbit/s; `more` is for `network_hosts`."""
    if not namespaces_allowed():
        sys.exit("this machine or this user may not make network namespaces; run as root where iproute2 is installed")
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("stopped"))  # takes the hosts down
    os.environ.setdefault("TORCH_CPP_LOG_LEVEL", "ERROR")  # namespaces have no name server, which PyTorch remarks on
    with network_hosts([rate * 1e6 for rate in rates], **more) as up:
        yield up


def slowest(world: World, subject: Callable[[], object]) -> float:
    """On a rank: give the seconds that the slowest rank takes for what all call."""
    world.barrier()
    start = time.perf_counter()
    subject()
    return max(world.gather(time.perf_counter() - start))


def ranks_in_turns(world: World, subjects: Mapping[str, Callable[[], object]], turns: int) -> dict[str, float]:
    """On a rank: give the median seconds of each subject; a first turn touches memory and opens connections."""
    times = [{name: slowest(world, subject) for name, subject in subjects.items()} for _ in range(turns + 1)]
    return {name: median(turn[name] for turn in times[1:]) for name in subjects}
