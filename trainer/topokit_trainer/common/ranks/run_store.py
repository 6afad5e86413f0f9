"""The key-value store through which the ranks of a run communicate outside the process group.

A launcher's store outlives a run, and old keys would mislead the script's next run or the next attempt. So each run
uses its own prefix, which its ranks agree on at the rendezvous.

A rank can sleep in the store until another rank wakes it. A sleeping rank must still notice signals and lost ranks.
Short calls of ``store.wait`` would allow that, but PyTorch logs each one that expires. Polling would delay the rank and
load the store. So a thread makes one long call.
"""

from __future__ import annotations

import errno
import itertools
import json
import os
import sys
import time
import uuid
from collections.abc import Callable
from contextlib import suppress
from datetime import timedelta
from functools import cache
from threading import Event, Thread
from typing import Any

import torch.distributed as dist
from torch.distributed import PrefixStore, Store, TCPStore  # type: ignore[attr-defined]

from topokit.errors import InputError, TopokitError
from topokit_trainer.common.addresses import is_loopback
from topokit_trainer.common.ranks.loopback import is_on_one_machine, store_at
from topokit_trainer.common.ranks.waits import waiting

FAILURE_KEY = "failed"  # the store key that holds the reason for the first failure of a rank
POLL_SECONDS = 0.002  # seconds

# Counts the runs for which this process has opened a store without `agree_on_run_name`.
_run_counter = itertools.count()

LONGEST_WAIT = timedelta(days=24)  # PyTorch passes the milliseconds to the system as a 32-bit integer


def open_store(timeout: float) -> Store:
    """Connect to the launcher's store, for a run whose ranks may leave and rejoin.

    A restarted rank normally rejoins the run that it left. torchrun restarts all ranks together, so under torchrun the
    ranks start a new run instead.
    """
    store = launcher_store(timeout)
    if "TORCHELASTIC_RUN_ID" in os.environ:
        return PrefixStore(agree_on_run_name(store, timeout), store)
    attempt = os.environ.get("TORCHELASTIC_RESTART_COUNT", "0")
    run = next(_run_counter)
    prefix = f"topokit {attempt}"
    if run:
        prefix += f" run {run}"
    return PrefixStore(prefix, store)


def gather(store: Store, name: str, rank: int, size: int, value: Any) -> list[Any]:
    """All-gather a JSON-serializable value through the store, without a process group. All ranks must call this."""
    store.set(f"{name} {rank}", json.dumps(value))
    return [json.loads(one) for one in store.multi_get([f"{name} {other}" for other in range(size)])]


def require_multi_rank_support() -> None:
    """Raise `InputError` on Windows, where several ranks cannot be started and supervised."""
    if sys.platform == "win32":
        raise InputError(
            "several ranks need Linux or macOS (on Windows: WSL 2); without --processes all nodes train in one process"
        )


def launcher_store(timeout: float) -> TCPStore:
    """Connect to the launcher's store. If the launcher has none (plain ``env://``, as under Slurm), rank 0 hosts it."""
    require_multi_rank_support()
    if missing := [name for name in ("RANK", "MASTER_ADDR", "MASTER_PORT") if name not in os.environ]:
        raise InputError(
            f"several ranks need {', '.join(missing)} in the environment as well as WORLD_SIZE; start the script with "
            "torchrun, which sets them. Under srun or mpirun, unset WORLD_SIZE, or make it the number of tasks"
        )
    host = os.environ["MASTER_ADDR"]
    port = int(os.environ["MASTER_PORT"])
    place = f"{host}:{port} (MASTER_ADDR and MASTER_PORT)"
    if os.environ.get("TORCHELASTIC_USE_AGENT_STORE") != "True" and os.environ["RANK"] == "0":
        host_store(host, port, is_private=is_loopback(host) and is_on_one_machine())
    try:
        with waiting([0]):
            return TCPStore(host, port, is_master=False, wait_for_workers=False, timeout=timedelta(seconds=timeout))
    except dist.DistError as error:
        raise TopokitError(f"nothing answers at {place}, where rank 0 or its launcher should be") from error


@cache
def host_store(host: str, port: int, is_private: bool) -> TCPStore:
    """Host the store until this process exits, because other ranks may start the next run before this one does.

    A private store listens only at `host`, and any other on all interfaces.
    """
    failure = f"rank 0 cannot listen at {host}:{port} (MASTER_ADDR and MASTER_PORT)"
    try:
        if is_private:
            return store_at(host, port)
    except OSError as error:
        if error.errno != errno.EADDRINUSE:
            raise TopokitError(f"{failure}: {error.strerror}") from error
    # If the port is taken, PyTorch shares the store that this process has there. It fails for any other listener.
    try:
        return TCPStore(host, port, is_master=True, wait_for_workers=False, multi_tenant=True)
    except RuntimeError as error:  # PyTorch 2.6 does not raise its subclass DistNetworkError here
        why = str(error).splitlines()[0].rpartition("message: ")[2]
        raise TopokitError(f"{failure}: {why}") from error


def agree_on_run_name(store: Store, timeout: float) -> str:
    """Wait for all ranks, and agree with them on a new, unique name for the run.

    The store may hold keys of earlier runs and attempts. So each rank posts a new identifier, and rank 0 answers every
    identifier that it finds until all ranks have confirmed. Answers to old identifiers are never read.
    """
    rank = int(os.environ["RANK"])
    own = uuid.uuid4().hex
    if rank:
        store.set(f"topokit rank {rank}", own)
        try:
            with waiting([0]):
                run = store.get(f"topokit answer {own}").decode()
        except (dist.DistError, RuntimeError) as error:
            raise TopokitError(f"rank 0 did not join the rendezvous: {str(error).splitlines()[0]}") from error
        store.set(f"{run} {rank}", "")
        return run
    run = f"topokit {own}"
    missing = list(range(1, int(os.environ["WORLD_SIZE"])))
    with waiting(missing):
        _send_run_name(store, run, missing, timeout)
    return run


def _send_run_name(store: Store, run: str, missing: list[int], timeout: float) -> None:
    """Tell the `missing` ranks the name of the run, and remove each from that list when it has confirmed."""
    until = time.monotonic() + timeout
    answered = set()
    while missing:
        for other in missing:
            if not store.check([f"topokit rank {other}"]):
                continue
            identifier = store.get(f"topokit rank {other}")
            if identifier not in answered:
                store.set(f"topokit answer {identifier.decode()}", run)
                answered.add(identifier)
        missing[:] = [other for other in missing if not store.check([f"{run} {other}"])]
        if missing and time.monotonic() > until:
            raise TopokitError(f"rank {missing[0]} did not start within {timeout:g} seconds")
        time.sleep(POLL_SECONDS)


class Wakeups:
    """Named notifications among the ranks that share a store. Each one ends one wait."""

    def __init__(self, store: Store) -> None:
        # A second connection needs the same prefix, but a `PrefixStore` does not tell its own.
        prefix = store.compare_set("prefix of wake-ups", "", f"topokit {uuid.uuid4().hex}").decode()
        while isinstance(store, PrefixStore):
            store = store.underlying_store
        self._store = PrefixStore(prefix, store)
        if isinstance(store, TCPStore):  # a wait blocks all other calls on its connection
            timeout = store.timeout  # type: ignore[attr-defined]
            store = TCPStore(store.host, store.port, wait_for_workers=False, timeout=timeout)
        self._store_for_waits = PrefixStore(prefix, store)

    def notify(self, name: str) -> None:
        """End the present or the next wait for `name`."""
        self._store.set(name, "")

    def wait(self, name: str, check: Callable[[], None], interval: float) -> None:
        """Wait for a notification. Every `interval` seconds, call `check`, which may raise an error to end the wait."""
        errors: list[RuntimeError] = []
        has_ended = Event()  # after an interrupted `Thread.join`, the next one may not wait

        def wait_in_store() -> None:
            try:
                self._store_for_waits.wait([name], LONGEST_WAIT)
                self._store_for_waits.delete_key(name)
            except RuntimeError as error:
                errors.append(error)
            has_ended.set()

        Thread(target=wait_in_store, name="topokit wait", daemon=True).start()
        try:
            while not has_ended.wait(interval):
                check()
        except BaseException:
            # End the thread now. If it returned from PyTorch while Python exits, it would abort the process.
            with suppress(RuntimeError):
                self.notify(name)
            has_ended.wait(interval)
            raise
        if errors:
            raise errors[0]
