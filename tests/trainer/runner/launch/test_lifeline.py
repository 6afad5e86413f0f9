"""Only the fork server ignores SIGTERM."""

import subprocess
import sys

import pytest

pytestmark = pytest.mark.integration

SCRIPT = """
import signal
import topokit_trainer.runner.launch.lifeline
print(signal.getsignal(signal.SIGTERM).name)
"""


@pytest.mark.parametrize(("comment", "handler"), [("", "SIG_DFL"), ("# multiprocessing.forkserver", "SIG_IGN")])
def test_an_import_changes_the_handler_only_in_the_fork_server(comment, handler):
    assert subprocess.check_output([sys.executable, "-c", SCRIPT + comment], text=True, timeout=100).strip() == handler
