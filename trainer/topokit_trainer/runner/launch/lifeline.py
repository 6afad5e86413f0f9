"""Makes the fork server exit with the launcher, and shields it from the launcher's signals. Imported first."""

import os
import signal
import sys

from topokit_trainer.runner.launch.forked import die_with_parent


def _ignore_sigterm_except_in_ranks() -> None:
    """Keep the server alive: Slurm signals every process of a job, and the ranks would die before they have saved."""
    server = os.getpid()

    def restore_in_rank() -> None:
        if os.getppid() == server:
            signal.signal(signal.SIGTERM, signal.SIG_DFL)

    signal.signal(signal.SIGTERM, signal.SIG_IGN)
    os.register_at_fork(after_in_child=restore_in_rank)


die_with_parent()
os.setsid()  # tools such as `timeout` signal a whole process group, but only the launcher should notify the ranks

# Tools that import every module, such as doctest, must not ignore the signal, or pass that on to their subprocesses.
if "multiprocessing.forkserver" in " ".join(sys.orig_argv):
    _ignore_sigterm_except_in_ranks()
