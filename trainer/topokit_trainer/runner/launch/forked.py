"""Fork Python programs from one process that has loaded PyTorch, so that many ranks start as fast as one."""

from __future__ import annotations

import ctypes
import multiprocessing
import os
import runpy
import signal
import sys
import time
from collections.abc import Mapping, Sequence
from multiprocessing import forkserver
from multiprocessing.process import BaseProcess
from pathlib import Path
from threading import Thread
from types import ModuleType

from threadpoolctl import threadpool_limits

PRELOADED = ["topokit_trainer.runner.launch.lifeline", "topokit_trainer.runner.launch.preloaded"]
PR_SET_PDEATHSIG = 1  # Linux's prctl option for the signal that a process receives when its parent dies
LINUX = sys.platform == "linux"  # on other systems, no fork server is used, and each program loads PyTorch itself


def start_program(words: Sequence[str], environment: Mapping[str, str]) -> BaseProcess:
    """Start ``python WORDS``: a file or ``-m MODULE``, with arguments. The program exits when this process does."""
    start_server()
    context = multiprocessing.get_context("forkserver") if LINUX else multiprocessing.get_context("spawn")
    process = context.Process(target=_run_program_in_child, args=(words, dict(environment), os.getpid()))
    # Hide the main script: multiprocessing would run it again in the child, which must only run its own program.
    main = sys.modules["__main__"]
    sys.modules["__main__"] = ModuleType("__main__")
    try:
        process.start()
    finally:
        sys.modules["__main__"] = main
    return process


def start_server(*modules: str) -> None:
    """Start the fork server, which loads PyTorch and `modules` in the background.

    The server exits when the calling thread does.
    """
    if LINUX:
        multiprocessing.get_context("forkserver").set_forkserver_preload([*PRELOADED, *modules])
        forkserver.ensure_running()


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


def _run_program_in_child(words: Sequence[str], environment: dict[str, str], launcher: int) -> None:
    os.setsid()  # so that Ctrl-C reaches only the launcher, which notifies the ranks
    os.environ.clear()
    os.environ.update(environment)
    # As in a new interpreter, the program may choose a start method, which its loaders' workers then follow.
    multiprocessing.set_start_method(None, force=True)
    multiprocessing.current_process().name = "MainProcess"
    exit_when_parent_exits(
        os.getppid() if LINUX else launcher
    )  # a spawned process starts slowly, so its parent may already be gone
    if LINUX:
        die_with_parent()
        if "RANK" in environment:
            Path("/proc/self/comm").write_text(f"topokit rank {environment['RANK']}")  # the name in `top` and `ps`
    # The preloaded libraries have already read this variable, so apply it explicitly.
    if threads := environment.get("OMP_NUM_THREADS"):
        threadpool_limits(int(threads))
        if "torch" in sys.modules:
            sys.modules["torch"].set_num_threads(int(threads))
    # The process exits when the program ends.
    if words[0] == "-m":
        sys.argv[1:] = words[2:]
        runpy.run_module(words[1], run_name="__main__")
    else:
        sys.argv[1:] = words[1:]
        runpy.run_path(words[0], run_name="__main__")
