"""The application as a function, and as a process."""

import io
import os
import signal
import subprocess
import sys
from dataclasses import dataclass
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]


@dataclass
class Outcome:
    status: int
    stdout: str
    stderr: str


SEARCHED = {}


def learn_once(limits, objective, **options):
    """Search once for the graph of a name such as ``learned:degree=3``, which takes seconds and many tests use."""
    from topokit.learned import cost_bounds, learn

    if options["searches"] is None or options["time_limit"] or limits.allowed is not None or limits.hosts is not None:
        return learn(limits, objective, **options)
    key = (repr(limits), objective, options["searches"], options["seed"], cost_bounds.SMALL_GRAPH_BISECTIONS)
    if key not in SEARCHED:
        SEARCHED[key] = learn(limits, objective, **options)
    return SEARCHED[key]


@pytest.fixture
def run(monkeypatch, capsys, tmp_path):
    """Run a command in this process, in an empty folder, the way the console script does."""
    # Not above: the process that hands out the tests needs none.
    from topokit_cli.main import main

    from support.commands.quick_commands import build_once, rank_once

    build_once(monkeypatch)
    rank_once(monkeypatch)
    monkeypatch.setattr("topokit.request.searches.learn", learn_once)

    monkeypatch.chdir(tmp_path)
    for name, value in {"TERM": "dumb", "COLUMNS": "100"}.items():
        monkeypatch.setenv(name, value)
    monkeypatch.setattr(sys, "excepthook", sys.excepthook)  # Typer sets its own

    def run_command(*arguments, stdin=""):
        monkeypatch.setattr(sys, "stdin", io.TextIOWrapper(io.BytesIO(stdin.encode()), encoding="utf-8"))
        status = main([str(argument) for argument in arguments])
        return Outcome(status, *capsys.readouterr())

    return run_command


@pytest.fixture
def rough_bounds(monkeypatch):
    """Bisect the lower bound of a learned graph only a few times. Its last digits take longer than the search."""
    monkeypatch.setattr("topokit.learned.cost_bounds.SMALL_GRAPH_BISECTIONS", 4)


@pytest.fixture
def screen(run, monkeypatch):
    """Run a command as on a terminal of 80 columns, without escape codes."""

    def run_on_terminal(*arguments, **options):
        with monkeypatch.context() as patch:
            patch.setenv("TTY_COMPATIBLE", "1")
            patch.setenv("COLUMNS", "80")
            return run(*arguments, **options)

    return run_on_terminal


@pytest.fixture
def start(tmp_path):
    """Start a command, or code with its words, as a process in an empty folder."""
    roots = [str(ROOT), str(ROOT / "trainer"), str(ROOT / "cli")]
    running = []

    def start_command(*arguments, code=None, **options):
        environment = {**os.environ, "PYTHONPATH": os.pathsep.join(roots), "TERM": "dumb", "COLUMNS": "100"}
        line = [sys.executable, *(["-m", "topokit_cli"] if code is None else ["-c", code]), *arguments]
        pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE, "text": True, "cwd": tmp_path}
        # Tests may run where Ctrl-C is ignored; the process must not be born so.
        signal.signal(signal.SIGINT, signal.default_int_handler)
        running.append(subprocess.Popen(line, **{**pipes, "env": environment, **options}))
        return running[-1]

    yield start_command
    for process in running:
        process.kill()
        process.communicate()
