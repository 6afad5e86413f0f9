"""Run a script on Linux with only what macOS and Windows both have: ``python other_system.py SCRIPT ARGUMENTS``.

PyTorch is imported first, because its build for Linux may use all of Linux. topokit is imported afterwards.
"""

import os
import runpy
import select
import selectors
import signal
import socket
import sys
import time

import torch
import torch._dynamo  # optimizers import it
import torch.distributed.tensor

ABSENT_MODULES = ["torchft", "opentelemetry", "fcntl", "resource", "termios", "pwd", "grp"]
ABSENT_NAMES = {  # by their beginnings
    os: "fork register_at_fork sched_ sysconf getuid geteuid killpg setsid posix_ memfd_ pread pwrite writev O_CLOEXEC",
    socket: "AF_UNIX SO_REUSEPORT MSG_ TCP_KEEP TCP_NOTSENT TCP_INFO TCP_USER TCP_CORK TCP_QUICKACK",
    signal: "SIGKILL SIGSTOP SIGHUP SIGUSR SIGALRM SIGPIPE SIGCHLD alarm pause pthread_ setitimer",
    select: "poll epoll",
    selectors: "PollSelector EpollSelector",
    torch.distributed: "ProcessGroupGloo",
}
TICK = 1 / 64  # seconds; the resolution of time.monotonic on Windows before Python 3.13


def without_proc(function):
    def call(path, *arguments, **named):
        refuse_proc("open", (path,))
        return function(path, *arguments, **named)

    return call


def refuse_proc(event, arguments):
    if event in ("open", "os.listdir", "os.scandir") and str(arguments[0]).startswith(("/proc", "/sys/")):
        raise FileNotFoundError(2, "No such file or directory", str(arguments[0]))


def remove_linux():
    sys.modules.update(dict.fromkeys(ABSENT_MODULES))
    for module, beginnings in ABSENT_NAMES.items():
        for name in [name for name in vars(module) if name.startswith(tuple(beginnings.split()))]:
            delattr(module, name)
    socket.socket.sendmsg = socket.socket.recvmsg = None
    sys.addaudithook(refuse_proc)
    os.stat = without_proc(os.stat)
    monotonic = time.monotonic
    time.monotonic = lambda: monotonic() // TICK * TICK


if __name__ == "__main__":
    remove_linux()
    del sys.argv[0], sys.path[0]
    runpy.run_path(sys.argv[0], run_name="__main__")
