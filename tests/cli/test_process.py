"""The command as a process: pipes, the exit status, and what is loaded to start it; test_learn interrupts one."""

import os
import subprocess
from contextlib import redirect_stderr, redirect_stdout

import pytest

from topokit import design
from topokit.schedule import Schedule

from support.commands.quick_commands import leave_unpainted

pytestmark = pytest.mark.integration

HEAVY = {"cvxpy", "matplotlib", "networkx", "numpy", "pandas", "scipy", "sklearn", "torch"}


def test_a_schedule_comes_through_a_pipe_and_the_exit_status_is_that_of_the_check(start, monkeypatch):
    monkeypatch.setenv("PYTHONIOENCODING", "ascii")
    schedule = Schedule.cyclic(design("ring", 4).rounds, provenance={"topology": "r\u00edng"})
    process = start("--quiet", "analyze", "-", "--require", "exact", stdin=subprocess.PIPE)
    stdout, stderr = process.communicate(schedule.dumps(), timeout=60)
    assert process.returncode == 3
    assert "r\\xedng-4" in stdout
    assert stderr.startswith("error: r\\xedng-4: not exact after 1 round")


def test_closed_pipe_prints_no_error_message(start):
    reader, writer = os.pipe()
    os.close(reader)
    process = start("list", "models", stdout=writer)
    os.close(writer)
    assert (process.communicate(timeout=60)[1], process.returncode) == ("", 1)


def closed_pipe():
    reader, writer = os.pipe()
    os.close(reader)
    return open(writer, "w", buffering=1)


@pytest.mark.parametrize(
    ("command", "file"),
    [
        ("design -n 4 -o best.json", "best.json"),
        ("analyze ring -n 4 --plot a.png --html a.html", "a.html"),
        ("compare ring star -n 4 --plot c.png", "c.png"),
        ("active-nodes ring -n 4 -T 9 -o t.json", "t.json"),
    ],
)
def test_closed_pipes_lose_no_file(screen, monkeypatch, command, file):
    leave_unpainted(monkeypatch)
    with closed_pipe() as stdout, closed_pipe() as stderr, redirect_stdout(stdout), redirect_stderr(stderr):
        screen(*command.split())
    assert os.path.exists(file)


@pytest.mark.slow
@pytest.mark.dist
def test_ranks_finish_training_after_the_output_pipe_closes(start, tmp_path):
    command = "train ring -n 4 --steps 4 --processes 2 --out run --plot curves.png"
    with closed_pipe() as pipe:
        start(*command.split(), stdout=pipe, stderr=pipe).wait(timeout=300)
    assert (tmp_path / "run" / "averaged-model.pt").exists()
    assert (tmp_path / "curves.png").exists()


@pytest.mark.skipif(not os.path.exists("/dev/full"), reason="the system has no /dev/full")
def test_a_full_disk_is_explained(start):
    with open("/dev/full", "w") as full:
        process = start("list", "models", stdout=full)
        assert (process.communicate(timeout=60)[1], process.returncode) == ("error: No space left on device\n", 1)


LOGGING_TOPOLOGY = """
import networkx as nx
log = open("log.txt", "w")
def ring(nodes):
    log.write("built")
    return nx.cycle_graph(nodes)
"""


def test_a_file_that_the_users_module_leaves_open_is_flushed(start, tmp_path):
    (tmp_path / "mine.py").write_text(LOGGING_TOPOLOGY)
    process = start("analyze", "mine:ring", "-n", "4")
    process.communicate(timeout=60)
    assert process.returncode == 0
    assert "built" in (tmp_path / "log.txt").read_text()


def test_modules_stay_unloaded(start):
    steps = {
        "import topokit": HEAVY | {"typer", "rich", "pydantic"},
        "from topokit_cli.main import main; main(['--help'])": HEAVY,
        "main(['-q', 'list', 'algorithms'])": HEAVY - {"networkx", "numpy", "scipy"},
    }
    process = start(code="import sys\n" + "".join(f"{step}; print(*sys.modules, file=sys.stderr)\n" for step in steps))
    for line, heavy in zip(process.communicate(timeout=60)[1].splitlines(), steps.values(), strict=True):
        assert "topokit" in line.split()
        assert heavy.isdisjoint(line.split())


@pytest.mark.integration
@pytest.mark.parametrize("line", ["design ring -n 4", "compare ring -n 4", "active-nodes ring -n 4 -T 10"])
def test_a_new_process_knows_the_built_in_topologies(start, line):
    process = start(*line.split())
    _, errors = process.communicate(timeout=120)
    assert process.returncode == 0, errors
