"""What works without the names that only some systems have: here they are hidden, as Windows does not have them."""

import sys

import pytest

from topokit import design
from topokit.errors import InputError
from topokit_trainer.runner.config.train_config import TrainConfig
from topokit_trainer.runner.launch.launcher import start_ranks

from support.processes.launched import python

pytestmark = pytest.mark.integration

HIDDEN = """
import functools, os, signal, socket, sys
import matplotlib.pyplot, torch  # whose own way to other systems is not what is tried here
socket.socketpair = functools.partial(socket.socketpair, socket.AF_UNIX)  # Windows has it, without that family
for module, names in (
    (signal, ("pthread_sigmask", "SIGKILL", "SIGSTOP", "SIGHUP", "SIGCHLD", "alarm", "setitimer")),
    (socket, ("MSG_DONTWAIT", "AF_UNIX")),
    (os, ("sched_getaffinity", "killpg", "uname", "mkfifo")),
):
    for name in names:
        if hasattr(module, name):
            delattr(module, name)
sys.modules["fcntl"] = sys.modules["resource"] = sys.modules["termios"] = None
from topokit_cli.main import main
"""
COMMANDS = """
for line in (
    "design -t ring -n 4 -o ring.json",
    "design -n 8 --learn --max-degree 3 --time-limit 0.2 -o learned.json",
    "train ring.json --steps 2 --batch-size 8 --out run",
    "compare-runs run",
):
    assert main(line.split()) == 0, line
"""


@pytest.mark.slow  # a new process that loads everything
def test_analysis_and_single_process_training_work_on_any_operating_system(tmp_path):
    done = python("-c", HIDDEN + COMMANDS, cwd=tmp_path, PYTHONIOENCODING="cp1252", MPLBACKEND="agg")
    assert done.returncode == 0, done.stderr


def test_several_ranks_are_refused_on_unsupported_systems(tmp_path, monkeypatch):
    design("ring", 4).save(tmp_path / "ring.json")
    monkeypatch.setattr(sys, "platform", "win32")
    with pytest.raises(InputError, match="several ranks need Linux or macOS"):
        start_ranks(str(tmp_path / "ring.json"), TrainConfig(), 2)
