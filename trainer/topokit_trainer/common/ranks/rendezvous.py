"""Let the tasks of srun or mpirun find each other, and become the ranks of one group.

These launchers name no port, and other jobs share the host. So the name of the launch determines a few ports, and
task 0 listens on the first that is free. It greets each caller with that name, and the other tasks send nothing to a
port that does not. Once all have called, task 0 opens PyTorch's store, and tells them its port.
"""

from __future__ import annotations

import hashlib
import itertools
import json
import socket
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack, closing, suppress
from typing import Any, NamedTuple

import torch.distributed as dist

from topokit.errors import TopokitError, join_with_and
from topokit_trainer.common.addresses import LOOPBACK
from topokit_trainer.common.notes import Note
from topokit_trainer.common.ranks import exported, launchers
from topokit_trainer.common.ranks.launchers import APART_ADVICE, Task
from topokit_trainer.common.ranks.run_store import host_store, require_multi_rank_support
from topokit_trainer.common.ranks.waits import format_ranks

PORTS = range(20000, 29400)  # below torchrun's defaults, and below the ports that the system hands out
NUM_PORTS = 4  # that one launch may use
PATIENCE = 10.0  # seconds, after which a task says for whom it waits
REPLY_SECONDS = 2.0  # for a connection and its first message; a task that misses them calls again
POLL_SECONDS = 0.1
MAX_MESSAGE_BYTES = 2**20


def join_tasks(timeout: float, report: Callable[[str], None], settings: Mapping[str, str] | None = None) -> None:
    """Under srun or mpirun, wait for all tasks, and set torchrun's variables. Otherwise, do nothing.

    An existing process group takes precedence, and so does ``WORLD_SIZE``, unless it is the number of tasks and
    ``RANK`` is missing. Without ``WORLD_SIZE``, tasks whose `settings` differ remain separate.
    """
    task = None if dist.is_initialized() else launchers.current_task()
    if task is None:
        return
    require_multi_rank_support()
    if exported.given("WORLD_SIZE"):
        settings = None
    hosts = launchers.possible_hosts(task)
    name = launchers.launch_name(task)
    meeting = _Meeting(task, name, hosts, _ports_of(name), timeout, report)
    if task.rank == 0:
        outcome = meeting.host(dict(settings or {}))
    else:
        outcome = meeting.attend(dict(settings or {}))
    if outcome.error:
        raise TopokitError(outcome.error)
    tasks = f"the {task.size} tasks of {task.launcher}"
    line: str
    if outcome.differences:
        line = Note(f"{tasks} are separate runs, because they differ in {join_with_and(outcome.differences)}")
    else:
        launchers.set_torchrun_variables(task, outcome.host, outcome.port)
        line = f"{tasks} form one process group"
    if task.rank == 0:
        report(line)


def _ports_of(name: str) -> list[int]:
    """Return the ports on which task 0 of a launch may listen."""
    if port := launchers.given_port():
        return [port]
    digests = [hashlib.sha256(f"{name} {attempt}".encode()).digest() for attempt in range(NUM_PORTS)]
    return [PORTS[int.from_bytes(digest) % len(PORTS)] for digest in digests]


class _Outcome(NamedTuple):
    """What task 0 tells the others: the store's address, or the names of the settings that differ, or an error."""

    host: str = ""
    port: int = 0
    differences: Sequence[str] = ()
    error: str = ""


class _Connection:
    """Sends and receives JSON values, one on each line."""

    def __init__(self, connected: socket.socket) -> None:
        self._socket = connected
        self._lines = connected.makefile("rb")

    def send(self, value: Any) -> None:
        self._socket.sendall(json.dumps(value).encode() + b"\n")

    def receive(self, timeout: float) -> Any:
        """Return the next value. Raise `OSError` or `ValueError` if none comes."""
        self._socket.settimeout(timeout)
        return json.loads(self._lines.readline(MAX_MESSAGE_BYTES))

    def close(self) -> None:
        self._lines.close()
        self._socket.close()


class _Caller(NamedTuple):
    """Another task, as task 0 sees it. `host` is the name under which it has reached task 0."""

    connection: _Connection
    host: str
    settings: dict[str, str]


class _Meeting:
    """One task's part in the rendezvous."""

    def __init__(
        self, task: Task, name: str, hosts: list[str], ports: list[int], timeout: float, report: Callable[[str], None]
    ) -> None:
        self._task = task
        self._name = name
        self._hosts = hosts
        self._is_private = task.local_size == task.size
        self._ports = ports
        self._timeout = timeout
        self._report = report
        self._start = time.monotonic()
        self._has_reported = False

    def _check_wait(self, awaited: str) -> str:
        """Report a long wait once. After the time-out, return the text of the error."""
        seconds = time.monotonic() - self._start
        who = f"rank {self._task.rank} of the {self._task.size} tasks of {self._task.launcher}"
        if seconds > self._timeout:
            return f"{who} has waited {self._timeout:g} s in vain for {awaited}. {APART_ADVICE}"
        if seconds > PATIENCE and not self._has_reported:
            self._has_reported = True
            self._report(f"{who} is waiting for {awaited}. {APART_ADVICE}")
        return ""

    # Task 0

    def host(self, settings: dict[str, str]) -> _Outcome:
        """Wait for the other tasks, and tell them the outcome."""
        callers: dict[int, _Caller] = {}
        error = ""
        with ExitStack() as connections:
            with self._listen() as listener:
                while len(callers) < self._task.size - 1 and not error:
                    self._accept(listener, callers, connections)
                    if missing := [rank for rank in range(1, self._task.size) if rank not in callers]:
                        error = self._check_wait(format_ranks(missing))
            outcome = _Outcome(error=error) if error else self._decide(settings, list(callers.values()))
            for caller in callers.values():
                with suppress(OSError):  # the process group reports a task that has died since
                    caller.connection.send(outcome._asdict())
        return outcome

    def _decide(self, settings: dict[str, str], callers: Sequence[_Caller]) -> _Outcome:
        """Open the store if all tasks have the same settings."""
        differences = [name for name in settings if any(one.settings.get(name) != settings[name] for one in callers)]
        if differences:
            return _Outcome(differences=differences)
        host = callers[0].host
        try:
            return _Outcome(host, host_store(host, launchers.given_port() or 0, is_private=self._is_private).port)
        except TopokitError as error:
            return _Outcome(error=str(error))

    def _listen(self) -> socket.socket:
        interface = LOOPBACK if self._is_private else ""
        has_ipv6 = not interface and socket.has_dualstack_ipv6()
        family = socket.AF_INET6 if has_ipv6 else socket.AF_INET
        for port in self._ports:
            with suppress(OSError):
                listener = socket.create_server(
                    (interface, port), family=family, backlog=socket.SOMAXCONN, dualstack_ipv6=has_ipv6
                )
                listener.settimeout(POLL_SECONDS)
                return listener
        raise TopokitError(
            f"rank 0 cannot listen on port {' or '.join(map(str, self._ports))} of {socket.gethostname()}; set "
            "MASTER_PORT to a free port"
        )

    def _accept(self, listener: socket.socket, callers: dict[int, _Caller], connections: ExitStack) -> None:
        """Add the next task that calls to `callers`, if there is one."""
        try:
            connection = _Connection(listener.accept()[0])
        except (TimeoutError, ConnectionError):
            return
        try:
            connection.send(self._name)
            rank, host, settings = connection.receive(REPLY_SECONDS)
            is_task = rank in range(1, self._task.size)
        except (OSError, ValueError, TypeError):  # the caller belongs to another launch
            is_task = False
        if is_task:
            callers[rank] = _Caller(connections.enter_context(closing(connection)), host, settings)
        else:
            connection.close()

    # The other tasks

    def attend(self, settings: dict[str, str]) -> _Outcome:
        """Call task 0 until it tells the outcome."""
        first, *others = self._hosts
        further_hosts = itertools.cycle(others)
        awaited = "rank 0"
        if first != LOOPBACK:
            awaited += f" on {first} (MASTER_ADDR can name another address)"
        while True:
            hosts = [first, next(further_hosts)] if others else [first]
            for host, port in itertools.product(hosts, self._ports):
                with suppress(OSError, ValueError):
                    if outcome := self._call(host, port, settings):
                        return outcome
            if error := self._check_wait(awaited):
                return _Outcome(error=error)
            time.sleep(POLL_SECONDS)

    def _call(self, host: str, port: int, settings: dict[str, str]) -> _Outcome | None:
        """Return the outcome if task 0 listens at this address."""
        with closing(_Connection(socket.create_connection((host, port), REPLY_SECONDS))) as connection:
            if connection.receive(REPLY_SECONDS) != self._name:
                return None
            connection.send([self._task.rank, host, settings])
            return _Outcome(**connection.receive(self._timeout + REPLY_SECONDS))
