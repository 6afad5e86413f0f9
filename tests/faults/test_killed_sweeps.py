"""Stop the workers, the shards and the command of a sweep. Repeating it gives the table of an unbroken sweep."""

import json
import os
import random
import signal
import subprocess
import sys
import time
from contextlib import contextmanager, suppress
from pathlib import Path
from uuid import uuid4

import pytest

pytestmark = [
    pytest.mark.slow,
    pytest.mark.dist,
    pytest.mark.timeout(1500),
    pytest.mark.skipif(sys.platform != "linux", reason="finds the workers in /proc"),
]

PROBLEM = "ring star -n 4 --problem quadratic:sigma=1,dimension=2 --seed 0,1,2 --out runs"
TUNED = f"{PROBLEM} --lr tune --steps 600 --checkpoint-every 50 --json"
ENDLESS = f"{PROBLEM} --steps 100000000 --eval-every 100 --checkpoint-every 100000000 --jobs 2"


def processes_of(command):
    """Return the names of the living processes that descend from a command, by their ids."""
    processes = {}
    for folder in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):
            if f"MARK={command.mark}".encode() in (folder / "environ").read_bytes():
                processes[int(folder.name)] = (folder / "comm").read_text()
    return processes


def workers_of(command):
    return sorted(pid for pid, name in processes_of(command).items() if name.startswith("topokit job"))


def signal_all(command, number):
    for pid in processes_of(command):
        with suppress(ProcessLookupError):
            os.kill(pid, number)


def wait_until(condition, seconds=300):
    deadline = time.monotonic() + seconds
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.05)


@contextmanager
def started(line, folder):
    """Start a command in a session of its own. After the block, none of its processes may be left."""
    words = [sys.executable, "-m", "topokit_cli", "train", *line.split()]
    environment = os.environ | {"PYTHONPATH": os.pathsep.join(sys.path), "MARK": uuid4().hex}
    pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE, "text": True}
    with subprocess.Popen(words, cwd=folder, env=environment, start_new_session=True, **pipes) as command:
        command.mark = environment["MARK"]
        try:
            yield command
            command.wait(300)
            wait_until(lambda: not processes_of(command), 60)
        finally:
            signal_all(command, signal.SIGKILL)


def table_of(line, folder):
    with started(line, folder) as command:
        output, errors = command.communicate()
    assert command.returncode == 0, errors
    return [{**row, "seconds": 0} for row in json.loads(output)]


def evaluations(folder):
    return [file.read_text().count("\n") for file in sorted(folder.glob("runs/*/metrics.jsonl"))]


@pytest.mark.parametrize(
    ("send", "number", "status"),
    [
        (lambda command, number: os.killpg(command.pid, number), signal.SIGINT, 130),  # as a terminal does
        (subprocess.Popen.send_signal, signal.SIGTERM, -signal.SIGTERM),
        (signal_all, signal.SIGTERM, -signal.SIGTERM),  # as Slurm does
    ],
)
def test_a_signal_saves_every_running_run(tmp_path, send, number, status):
    with started(ENDLESS, tmp_path) as command:
        wait_until(lambda: sum(lines > 1 for lines in evaluations(tmp_path)) == 2)
        send(command, number)
        _, errors = command.communicate()
    assert command.returncode == status, errors
    assert len(list(tmp_path.glob("runs/*/checkpoints/step-*"))) == len(list(tmp_path.glob("runs/[!.]*"))) == 2
    assert len(list(tmp_path.glob("runs/*/method.json"))) == 2
    assert "to resume the sweep, repeat the command" in errors
    assert "Traceback" not in errors
    assert "Warning" not in errors


def test_the_table_survives_kills_at_random_moments(tmp_path):
    generator = random.Random(0)
    (tmp_path / "unbroken").mkdir()
    unbroken = table_of(TUNED, tmp_path / "unbroken")
    for victim, options in (("command", "--jobs 2"), ("shard", "--shard 1/2"), ("worker", "--jobs 2")):
        before = sum(evaluations(tmp_path))
        with started(f"{TUNED} {options}", tmp_path) as command:
            moment = before + generator.randrange(5, 30)
            wait_until(lambda moment=moment: sum(evaluations(tmp_path)) >= moment or command.poll() is not None)
            time.sleep(generator.uniform(0, 0.1))
            os.kill(generator.choice(workers_of(command)) if victim == "worker" else command.pid, signal.SIGKILL)
    assert table_of(f"{TUNED} --jobs 2", tmp_path) == unbroken
