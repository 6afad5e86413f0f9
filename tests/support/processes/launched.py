"""`topokit train` as a user starts it, whose ranks tests kill, stop and let go on."""

import contextlib
import os
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from subprocess import PIPE
from typing import Any

from support.runner.async_workers import eventually, whole_lines

ROOT = Path(__file__).parents[3]
TORCHRUN = ("-m", "torch.distributed.run", "--standalone", "--nproc-per-node", 2)


def environment(**more: str) -> dict[str, str]:
    """Give the environment in which a new process finds this checkout."""
    path = os.pathsep.join(str(ROOT / part) for part in (".", "trainer", "cli", "tests"))
    return dict(os.environ, PYTHONPATH=path, OMP_NUM_THREADS="1", TERM="dumb", GLOO_SOCKET_IFNAME="lo", **more)


def python(*words: object, cwd: Path | None = None, **variables: str) -> subprocess.CompletedProcess[str]:
    """Run a new interpreter to its end."""
    command = [sys.executable, *map(str, words)]
    return subprocess.run(command, cwd=cwd, env=environment(**variables), capture_output=True, text=True, timeout=100)


def options_of(settings: dict[str, Any]) -> list[str]:
    return [str(word) for name, value in settings.items() for word in (f"--{name.replace('_', '-')}", value)]


def rank_pids(launcher: int) -> dict[int, int]:
    """Give the processes of the ranks that a launcher has started and that live, by rank."""
    found = {}
    for pid in descendants(launcher):
        with contextlib.suppress(OSError):
            name = Path(f"/proc/{pid}/comm").read_text().strip()  # of ranks that are forked
            entries = Path(f"/proc/{pid}/environ").read_bytes().split(b"\0")  # of ranks that torchrun starts
            variables = dict(entry.split(b"=", 1) for entry in entries if b"=" in entry)
            if name.startswith("topokit rank "):
                found[int(name.removeprefix("topokit rank "))] = pid
            # A child that has not begun its own program yet still has the launcher's environment.
            elif b"RANK" in variables:
                found[int(variables[b"RANK"])] = pid
    return found


def descendants(process: int) -> Iterator[int]:
    """Give the living children of a process, and theirs."""
    with contextlib.suppress(OSError):
        for path in Path(f"/proc/{process}/task").glob("*/children"):
            for child in map(int, path.read_text().split()):
                yield child
                yield from descendants(child)


class Launched:
    """A run under way: its launcher, its ``--out`` and its number of ranks."""

    def __init__(self, process: subprocess.Popen[str], folder: Path, size: int) -> None:
        self.process, self.folder, self.size = process, folder, size

    def pids(self) -> dict[int, int]:
        """Give the processes of the living ranks."""
        return rank_pids(self.process.pid)

    def send(self, rank: int, number: int) -> None:
        os.kill(self.pids()[rank], number)

    def events(self) -> list[dict[str, Any]]:
        """Give the launcher's events so far (runs with ``--survive``)."""
        return whole_lines(self.folder / "launcher.jsonl")

    def kinds(self, rank: int) -> list[str]:
        """Give the kinds of the launcher's events about one rank, in order."""
        return [event["kind"] for event in self.events() if event.get("rank") == rank]

    def until(self, condition: Callable[[], Any], timeout: float = 60.0) -> None:
        """Wait for a condition while the run goes on."""
        eventually(lambda: condition() or self.process.poll() is not None, timeout)
        assert self.process.poll() is None, f"the run has ended:\n{self.process.communicate()[1]}"

    def end(self, timeout: float = 60.0) -> tuple[int, str]:
        """Wait for the end; give the exit status and what was said on standard error."""
        _, errors = self.process.communicate(timeout=timeout)
        return self.process.returncode, errors


@contextmanager
def launched(folder: Path, schedule: Path, processes: int, *options: object) -> Iterator[Launched]:
    """Start ``topokit train SCHEDULE --out FOLDER --processes P OPTIONS``; in the end nothing of it is left."""
    words = [sys.executable, "-m", "topokit_cli", "train", schedule, "--out", folder, "--processes", processes]
    command = [str(word) for word in (*words, "--device", "cpu", *options)]
    process = subprocess.Popen(command, env=environment(), stdout=PIPE, stderr=PIPE, text=True, start_new_session=True)
    try:
        yield Launched(process, folder, processes)
    finally:
        process.kill()  # its ranks end with it
        process.communicate()
