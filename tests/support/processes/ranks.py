"""Real ranks for tests: forked processes that talk through gloo, started in a tenth of a second."""

import fcntl
import multiprocessing
import os
import pickle
import queue as queues
import re
import signal
import socket
import sys
import time
import traceback
import warnings
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, nullcontext
from datetime import timedelta
from functools import cache
from importlib import import_module
from multiprocessing import connection, forkserver
from pathlib import Path
from tempfile import TemporaryFile
from typing import Any
from unittest import mock

from topokit.errors import TopokitError
from topokit_trainer.runner.launch import forked

KILL, STOP = signal.SIGKILL, signal.SIGSTOP

# The server imports these if the tests have, or else each rank of each test would.
PRELOADED_PREFIXES = ("topokit", "support.ddp.", "support.gossip.", "support.mixer.")
NOT_PRELOADED = re.compile("callbacks|hugging_face|lightning|gpu_kernel|__main__")  # they load more, or run a program

_context = multiprocessing.get_context("forkserver")


@cache
def start_server() -> None:
    """Start the process that ranks are forked from, with what tests need; it finds modules by the environment only.

    It takes ten seconds to load, so the workers of pytest-xdist share that of the first; multiprocessing has no public
    way to do so.
    """
    tests = Path(__file__).parents[2]
    paths = os.pathsep.join(filter(None, [str(tests), str(tests / "benchmarks"), os.environ.get("PYTHONPATH")]))
    shared = os.environ.get("FORK_SERVER_FILE")
    with open(shared, "a+b") if shared else TemporaryFile() as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        file.seek(0)
        server = vars(forkserver._forkserver)
        if published := file.read():  # by another worker, which stays until all have finished
            server.update(pickle.loads(published), _forkserver_alive_fd=os.open(os.devnull, os.O_WRONLY))
            server["ensure_running"] = forkserver.ensure_running = lambda: None
            return
        with mock.patch.dict(os.environ, PYTHONPATH=paths, FORK_SERVER_MODULES=" ".join(_modules_to_preload())):
            forked.start_server("support.processes.warm_ranks")  # old releases run this line too
        pickle.dump({name: server.get(name) for name in ("_forkserver_address", "_forkserver_authkey")}, file)


def _modules_to_preload() -> list[str]:
    """Return the modules that this process has needed, without the former names of moved ones."""
    names = [name for name in list(sys.modules) if name.startswith(PRELOADED_PREFIXES)]
    return [name for name in names if not NOT_PRELOADED.search(name) and sys.modules[name].__name__ == name]


@cache
def _library_server() -> forkserver.ForkServer:
    """Return a second fork server, a child of the first, which has also loaded transformers, TRL and Lightning."""
    shared = os.environ.get("FORK_SERVER_FILE")
    with open(f"{shared}-libraries", "a+b") if shared else TemporaryFile() as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        file.seek(0)
        if not (address := file.read()):
            address = connection.arbitrary_address("AF_UNIX").encode()
            with socket.create_server(address, family=socket.AF_UNIX) as listener:
                _context.Process(target=_serve_with_libraries, args=(listener,), daemon=True).start()
            file.write(address)
    server = forkserver.ForkServer()
    vars(server).update(_forkserver_address=address, _forkserver_alive_fd=os.open(os.devnull, os.O_WRONLY))
    server.ensure_running = lambda: None
    return server


def _serve_with_libraries(listener: socket.socket) -> None:
    if forked.LINUX:
        forked.die_with_parent()
    never_closed, _ = os.pipe()
    forkserver.main(listener.detach(), never_closed, ["support.processes.warm_libraries"])


def _with_libraries() -> Any:
    """Return a context in which new processes are forked from the second server."""
    return mock.patch.object(forkserver, "connect_to_new_process", _library_server().connect_to_new_process)


class Ranks:
    """Ranks under way, which a test can kill, stop, wake and start again.

    `store` is the one that the ranks see through ``open_store``: a test and its ranks signal one another by its keys.
    """

    def __init__(
        self,
        function: Callable[..., Any],
        size: int,
        arguments: tuple[Any, ...],
        timeout: float,
        context: Any = _context,
    ) -> None:
        from torch.distributed import PrefixStore, TCPStore

        start_server()
        # The store lives here, as it does in torchrun's agent: no port is chosen twice, none is waited for.
        self._server = TCPStore(
            "127.0.0.1", 0, is_master=True, wait_for_workers=False, timeout=timedelta(seconds=timeout)
        )
        self.store = PrefixStore("topokit 0", self._server)
        self.size, self.timeout = size, timeout
        self._context = context
        self._queue: Any = context.Queue()
        self._common = (size, self._server.port, function, arguments, self._queue)
        self.processes: dict[int, Any] = {}
        self._results: dict[int, Any] = {}

    def start(self, rank: int, loaded: Sequence[str] = ()) -> None:
        """Start a rank, again if need be; with modules to load, a process that all ranks are then forked from."""
        target, first = (_load_and_part, loaded) if loaded else (_rank, rank)
        self.processes[rank] = self._context.Process(target=target, args=(first, *self._common), daemon=True)
        with _with_libraries() if loaded else nullcontext():
            self.processes[rank].start()

    def signal(self, rank: int, number: int) -> None:
        """Send a signal to a rank; after SIGKILL, wait until it is gone."""
        os.kill(self.processes[rank].pid, number)
        if number == KILL:
            self.processes[rank].join()

    def word(self, *names: str) -> None:
        """Wait until ranks have set these keys."""
        self.store.wait(list(names))

    def results(self, *wanted: int) -> list[Any]:
        """Wait for the results of some ranks, by default all; raise the first failure."""
        wanted = wanted or tuple(range(self.size))
        deadline = time.monotonic() + self.timeout
        while not set(wanted) <= set(self._results):
            try:
                number, failure, value = self._queue.get(timeout=max(deadline - time.monotonic(), 0.01))
            except queues.Empty:
                raise AssertionError(f"no results of ranks {sorted(set(wanted) - set(self._results))}") from None
            if failure:
                raise AssertionError(f"rank {number} failed:\n{failure}")
            self._results[number] = value
        return [self._results[rank] for rank in wanted]

    def end(self) -> None:
        """Leave no process behind."""
        done = len(self._results) == self.size
        for process in self.processes.values():
            process.join(timeout=5 if done else 0.1)
            if process.is_alive():
                process.kill()
                process.join()
        self._queue.close()


@contextmanager
def mortal_ranks(
    function: Callable[..., Any],
    size: int,
    *arguments: Any,
    timeout: float = 280.0,
    loaded: Sequence[str] = (),
    gpus: int = 0,
) -> Iterator[Ranks]:
    """Run a function of an importable module on ranks, with the environment of torchrun; all are gone at the end.

    Modules that need transformers, TRL or Lightning are `loaded` once, by a process that has these already.
    With `gpus`, each rank sees that many CUDA devices, real or emulated; the test is skipped if there are none.
    """
    context = _context
    if gpus:
        from support.devices.gpus import REAL_GPUS, call_with_gpus, require_devices

        require_devices()
        arguments = (gpus, function, *arguments)
        function = call_with_gpus
        if REAL_GPUS:  # CUDA does not survive a fork, and some libraries start it when they are imported
            context = multiprocessing.get_context("spawn")
            loaded = ()
    group = Ranks(function, size, arguments, timeout, context)
    try:
        for rank in range(1 if loaded else size):
            group.start(rank, loaded)
        yield group
    finally:
        group.end()


def run_ranks(function: Callable[..., Any], size: int, *arguments: Any, **options: Any) -> list[Any]:
    """Give the results of `mortal_ranks`, or raise the first failure."""
    with mortal_ranks(function, size, *arguments, **options) as group:
        return group.results()


def _load_and_part(modules: Sequence[str], size: int, *common: Any) -> None:
    from topokit_trainer.runner.launch.forked import exit_when_parent_exits

    for module in modules:
        import_module(module)
    parent, children = os.getpid(), []
    for rank in range(size):
        children.append(os.fork())
        if not children[-1]:
            exit_when_parent_exits(parent)
            _rank(rank, size, *common)
            queue = common[-1]
            queue.close()
            queue.join_thread()
            os._exit(0)
    for child in children:
        os.waitpid(child, 0)


def in_turn(calls: list[tuple[Any, ...]]) -> list[Any]:
    """Call functions, each with its arguments, one after the other: ranks that are started once do all of it."""
    return [function(*arguments) for function, *arguments in calls]


def error_of(function: Callable[..., Any], *arguments: Any) -> str:
    """Call a function; give the message of topokit's error, or none."""
    try:
        function(*arguments)
    except TopokitError as error:
        return str(error)
    return ""


def caught(function: Callable[..., Any], *arguments: Any) -> tuple[Any, list[str]]:
    """Call a function; give its result, and its warnings."""
    with warnings.catch_warnings(record=True) as found:
        warnings.simplefilter("always")
        warnings.simplefilter("ignore", ResourceWarning)  # which a garbage collection gives for objects of other calls
        result = function(*arguments)
    return result, [str(one.message) for one in found]


def _rank(number: int, size: int, port: int, function: Callable[..., Any], arguments: Any, queue: Any) -> None:
    import torch

    torch.set_num_threads(1)
    torch.default_generator.manual_seed(0)
    os.environ.update(
        RANK=str(number),
        LOCAL_RANK=str(number),
        WORLD_SIZE=str(size),
        LOCAL_WORLD_SIZE=str(size),
        MASTER_ADDR="127.0.0.1",
        MASTER_PORT=str(port),
        TORCHELASTIC_USE_AGENT_STORE="True",
        GLOO_SOCKET_IFNAME="lo",
    )
    try:
        queue.put((number, None, function(*arguments)))
    except BaseException:
        queue.put((number, traceback.format_exc(), None))
