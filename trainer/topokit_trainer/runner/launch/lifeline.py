"""Makes the fork server exit with the launcher, and shields it from the launcher's signals. Imported first."""

import os
import signal

from topokit_trainer.runner.launch.forked import die_with_parent

die_with_parent()
os.setsid()  # tools such as `timeout` signal a whole process group, but only the launcher should notify the ranks

# Slurm signals every process of a job, and the ranks would die with the server before they have saved.
signal.signal(signal.SIGTERM, signal.SIG_IGN)
_server = os.getpid()


def _restore_sigterm_in_rank() -> None:
    if os.getppid() == _server:
        signal.signal(signal.SIGTERM, signal.SIG_DFL)


os.register_at_fork(after_in_child=_restore_sigterm_in_rank)
