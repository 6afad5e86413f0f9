"""The ranks of a run as plain processes of this machine: starting them, seeing how they die, ending them.

Each rank is a failure domain of its own, and the store in which they find one another lives in the launcher, outside
all of them: whichever rank dies, rank 0 too, takes nothing else with it. What a death means is for others to say.
"""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from datetime import timedelta
from pathlib import Path
from threading import Thread
from typing import Self

from topokit.errors import TopokitError
from topokit.threads import usable_cores
from topokit_trainer.launch.forked import LAUNCHER, ForkedProcess, die_with_parent
from topokit_trainer.ranks.signals import on_signals

__all__ = [
    "REFUSED",
    "TICK",
    "Death",
    "RankProcesses",
    "end_with",
    "leave_reason",
]

REFUSED = 2  # exit status of a rank whose reason is that the run, as it was asked for, cannot be
REASON = "topokit reason"
TICK = 0.05  # seconds between two looks at the processes
# Seconds for a process to end after a signal, before it gets a stronger one: whoever is interrupted may save its work.
PATIENCE = {signal.SIGINT: 10.0, signal.SIGTERM: 3.0}
STORE_TIMEOUT = 3.0


@dataclass(frozen=True)
class Death:
    """How a rank ended.

    status: exit status; below 0 the number of the signal that killed it
    """

    rank: int
    status: int

    @property
    def killed(self) -> bool:
        """Whether a signal ended it, and not the rank itself."""
        return self.status < 0

    @property
    def signal_name(self) -> str | None:
        """What it was killed by."""
        if not self.killed:
            return None
        try:
            return signal.Signals(-self.status).name
        except ValueError:
            return f"signal {-self.status}"

    def __str__(self) -> str:
        how = f"was killed by {self.signal_name}" if self.killed else f"ended with exit status {self.status}"
        return f"rank {self.rank} {how}"


class RankProcesses:
    """Processes of ranks, and the store that they share; at the end of the ``with`` block all are gone.

    command: what every rank runs; which rank it is, the environment says, as under torchrun
    size: number of ranks
    """

    def __init__(self, command: Sequence[str], size: int) -> None:
        from torch.distributed import TCPStore  # type: ignore[attr-defined]

        from topokit_trainer.ranks.run_store import require_ranks

        require_ranks()
        self.command, self.size = list(command), size
        self.store = TCPStore(
            "127.0.0.1", 0, is_master=True, wait_for_workers=False, timeout=timedelta(seconds=STORE_TIMEOUT)
        )
        self._running: dict[int, subprocess.Popen[bytes] | ForkedProcess] = {}

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.kill(*self.running)
        for process in self._running.values():
            process.wait()

    @property
    def running(self) -> frozenset[int]:
        """Ranks that have been started and have not ended, as far as `deaths` has seen."""
        return frozenset(self._running)

    def watch(self, start: Callable[[int], object], look: Callable[[], bool]) -> bool:
        """Start all ranks, and look at them as long as there is something to wait for; False where that is interrupted.

        Whatever tells a launcher to end ends its ranks first.
        """
        ends = [signal.SIGTERM, *([signal.SIGHUP] if hasattr(signal, "SIGHUP") else [])]
        try:
            with on_signals(_interrupt, *ends):
                for rank in range(self.size):
                    start(rank)
                while look():
                    time.sleep(TICK)
        except KeyboardInterrupt:
            self.end(signal.SIGINT, signal.SIGTERM)
            return False
        return True

    def start(self, rank: int) -> int:
        """Start a rank, for the first time or again; give the number of its process."""
        environment = os.environ | {
            "RANK": str(rank),
            "LOCAL_RANK": str(rank),
            "WORLD_SIZE": str(self.size),
            "LOCAL_WORLD_SIZE": str(self.size),
            "MASTER_ADDR": "127.0.0.1",
            "MASTER_PORT": str(self.store.port),
            "TORCHELASTIC_USE_AGENT_STORE": "True",
            "TORCHELASTIC_RESTART_COUNT": "0",  # one that comes back meets the others where they were
            # Ranks share the cores of this machine; without this each would start a thread for every core.
            "OMP_NUM_THREADS": os.environ.get("OMP_NUM_THREADS", str(max(1, usable_cores() // self.size))),
            # PyTorch warns of every wait in the store that ends without word, and ranks without work wait long.
            "TORCH_CPP_LOG_LEVEL": os.environ.get("TORCH_CPP_LOG_LEVEL", "ERROR"),
            LAUNCHER: str(os.getpid()),
        }
        environment.pop("TORCHELASTIC_RUN_ID", None)
        # A session of its own: a terminal's Ctrl-C reaches the launcher alone, which tells the ranks.
        self._running[rank] = process = (
            ForkedProcess(self.command, environment)
            if sys.platform == "linux"
            else subprocess.Popen(self.command, env=environment, start_new_session=True)
        )
        return process.pid

    def deaths(self) -> list[Death]:
        """Return the ranks that have ended since the last call; those that were killed come first.

        A rank that fails because another has died needs a moment for it, but both may be found at one look.
        """
        found = [Death(rank, code) for rank, p in self._running.items() if (code := p.poll()) is not None]
        for death in found:
            del self._running[death.rank]
        return sorted(found, key=lambda death: (not death.killed, death.status == -signal.SIGABRT, death.rank))

    def reason_of(self, rank: int) -> str:
        """Return why a rank has ended, where it has left that with `leave_reason`."""
        key = f"{REASON} {rank}"
        return self.store.get(key).decode() if self.store.check([key]) else ""

    def stopped(self) -> frozenset[int]:
        """Return the ranks that a signal such as SIGSTOP has stopped, where the system tells (Linux).

        A stopped process is told from one that computes, waits or swaps by its state, not by its silence: however slow
        a rank is, it is never among these.
        """
        return frozenset(rank for rank, p in self._running.items() if _state(p.pid) == "T")

    def send(self, number: int, *ranks: int) -> None:
        """Send a signal to ranks that run."""
        for rank in ranks:
            with suppress(ProcessLookupError):
                self._running[rank].send_signal(number)

    def kill(self, *ranks: int) -> None:
        """Kill ranks at once, stopped ones too."""
        self.send(signal.SIGKILL, *ranks)

    def end(self, *signals: signal.Signals) -> None:
        """End all ranks: the signals one after the other, each with some patience, then SIGKILL."""
        for number in signals:
            self.send(number, *self.running)
            self.kill(*self.stopped())  # these would hear of nothing else
            limit = time.monotonic() + PATIENCE[number]
            while self._running and time.monotonic() < limit:
                self.deaths()
                time.sleep(TICK)
        self.kill(*self.running)


def _interrupt() -> None:
    raise KeyboardInterrupt


def _state(pid: int) -> str:
    try:
        # The name of the program, in parentheses before the state, may itself contain parentheses and spaces.
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0]
    except (OSError, IndexError):
        return ""


def leave_reason(reason: str) -> bool:
    """Tell the launcher why this rank ends, so that it is said once; False if the launcher cannot be reached."""
    from topokit_trainer.ranks.run_store import launcher_store

    try:
        launcher_store(STORE_TIMEOUT).set(f"{REASON} {os.environ['RANK']}", reason)
    except (RuntimeError, TopokitError):
        return False
    return True


def end_with(launcher: int) -> None:
    """End this process when its launcher is gone: orphans would go on writing where a new start of the run writes.

    Linux does it by itself, also for a process that is stopped; elsewhere a thread looks.
    """
    if sys.platform == "linux" and os.environ.get(LAUNCHER) == str(launcher):
        die_with_parent()
    Thread(target=_watch, args=(launcher,), daemon=True).start()


def _watch(launcher: int) -> None:
    while os.getppid() == launcher:
        time.sleep(0.2)
    os._exit(1)
