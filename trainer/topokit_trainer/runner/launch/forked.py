"""Fork Python programs from one process that has loaded PyTorch, so that many ranks start as fast as one."""

from __future__ import annotations

import ctypes
import multiprocessing
import os
import runpy
import signal
import sys
import tempfile
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from multiprocessing import forkserver, util
from multiprocessing.process import BaseProcess
from pathlib import Path
from threading import Thread
from types import ModuleType

from threadpoolctl import threadpool_limits

from topokit.errors import InputError

PRELOADED = ["topokit_trainer.runner.launch.lifeline", "topokit_trainer.runner.launch.preloaded"]
PR_SET_PDEATHSIG = 1  # Linux's prctl option for the signal that a process receives when its parent dies
LINUX = sys.platform == "linux"  # on other systems, no fork server is used, and each program loads PyTorch itself
MAX_SOCKET_FOLDER_BYTES = 75  # a socket's path has at most 107, of which multiprocessing adds 32
_parents_of_servers: set[int] = set()  # a forked child inherits this, but not the server


def start_program(words: Sequence[str], environment: Mapping[str, str]) -> BaseProcess:
    """Start ``python WORDS``: a file or ``-m MODULE``, with arguments. The program exits when this process does."""
    start_server()
    context = multiprocessing.get_context("forkserver") if LINUX else multiprocessing.get_context("spawn")
    process = context.Process(target=_run_program_in_child, args=(words, dict(environment), os.getpid()))
    with hiding_main_script():
        process.start()
    return process


@contextmanager
def hiding_main_script() -> Iterator[None]:
    """Keep multiprocessing from running the main script again in a process that starts in this block."""
    main = sys.modules["__main__"]
    sys.modules["__main__"] = ModuleType("__main__")
    try:
        yield
    finally:
        sys.modules["__main__"] = main


def has_server() -> bool:
    """Return whether this process has started the fork server."""
    return os.getpid() in _parents_of_servers


def start_server(*modules: str) -> None:
    """Start the fork server, which loads PyTorch and `modules` in the background.

    The server exits when the calling thread does.
    """
    if LINUX:
        multiprocessing.get_context("forkserver").set_forkserver_preload([*PRELOADED, *modules])
        _make_folder_for_sockets()
        forkserver.ensure_running()
        _parents_of_servers.add(os.getpid())


def _make_folder_for_sockets() -> None:
    """Put multiprocessing's private folder into /tmp if TMPDIR is too long."""
    folder = tempfile.gettempdir()
    if len(os.fsencode(folder)) <= MAX_SOCKET_FOLDER_BYTES:
        return
    tempfile.tempdir = "/tmp"
    try:
        util.get_temp_dir()
    except OSError as error:
        raise InputError(
            f"TMPDIR is too long for a socket, and /tmp cannot replace it ({error.strerror}); set TMPDIR to a folder "
            f"of at most {MAX_SOCKET_FOLDER_BYTES} characters"
        ) from error
    finally:
        tempfile.tempdir = folder


def die_with_parent() -> None:
    """Ask Linux to kill this process, even while it is suspended, when the thread that started it exits."""
    ctypes.CDLL(None).prctl(PR_SET_PDEATHSIG, signal.SIGKILL)


def exit_when_parent_exits(parent: int) -> None:
    """Start a thread that exits this process when the process `parent` is gone.

    Otherwise an orphaned rank would keep writing to the files of a restarted run.
    """

    def watch() -> None:
        while os.getppid() == parent:
            time.sleep(0.2)
        os._exit(1)

    Thread(target=watch, daemon=True).start()


def adopt_environment(environment: Mapping[str, str]) -> None:
    """Make a new process behave like an interpreter that was started with these variables."""
    os.environ.clear()
    os.environ.update(environment)
    # The program may choose a start method, which its loaders' workers then follow.
    multiprocessing.set_start_method(None, force=True)
    multiprocessing.current_process().name = "MainProcess"
    # The preloaded libraries have already read this variable, so apply it explicitly.
    if threads := environment.get("OMP_NUM_THREADS"):
        threadpool_limits(int(threads))
        if "torch" in sys.modules:
            sys.modules["torch"].set_num_threads(int(threads))


def set_process_title(title: str) -> None:
    """Set the name that `top` and `ps` show on Linux."""
    if LINUX:
        Path("/proc/self/comm").write_text(title)


def _run_program_in_child(words: Sequence[str], environment: dict[str, str], launcher: int) -> None:
    os.setsid()  # so that Ctrl-C reaches only the launcher, which notifies the ranks
    adopt_environment(environment)
    exit_when_parent_exits(
        os.getppid() if LINUX else launcher
    )  # a spawned process starts slowly, so its parent may already be gone
    if LINUX:
        die_with_parent()
    if "RANK" in environment:
        set_process_title(f"topokit rank {environment['RANK']}")
    # The process exits when the program ends.
    if words[0] == "-m":
        sys.argv[1:] = words[2:]
        runpy.run_module(words[1], run_name="__main__")
    else:
        sys.argv[1:] = words[1:]
        runpy.run_path(words[0], run_name="__main__")
