"""Uses of topokit, for tests of what they change in their process."""

import os
import signal
import socket
import threading
import time

import torch

from topokit_trainer import train
from topokit_trainer.gossip import GossipMixer

from support.runner.stopping import data_with_workers


def state():
    wakeup = signal.set_wakeup_fd(-1)
    signal.set_wakeup_fd(wakeup)
    handlers = {f"handler of {number}": signal.getsignal(number) for number in signal.valid_signals()}
    return {**os.environ, **handlers, "mask": signal.pthread_sigmask(signal.SIG_BLOCK, []), "wakeup": wakeup}


def changes_by(use, folder):
    """Return the names of what ``use(folder)`` changes."""
    # PyTorch's first optimizer sets a variable, and its first loader with workers handles SIGCHLD.
    torch.optim.SGD([torch.zeros(1)])
    list(data_with_workers()[0])
    before = state()
    use(folder)
    after = state()
    return {name for name in before | after if before.get(name) != after.get(name)}


def changes_in_task(_, use, folder):
    return changes_by(use, folder)


def train_with_workers(folder):
    data = data_with_workers()
    train("ring", nodes=2, steps=2, data=data, model=lambda: torch.nn.Linear(8, 2), out=folder, device="cpu")


def mix(folder):
    mixer = GossipMixer(torch.nn.Linear(2, 1), "complete")
    mixer.mix()
    mixer.save_average(folder / "model.pt")


def train_with_socket_timeout(folder):
    """Return the last step, and the errors of threads."""
    errors = []
    threading.excepthook = lambda failure: errors.append(repr(failure.exc_value))
    socket.setdefaulttimeout(0.01)
    result = train("ring", nodes=2, steps=4, problem="quadratic", out=folder, on_step=lambda _: time.sleep(0.1))
    return result.final["step"], errors


def terminate_fork_at_once():
    """Return the exit code of a forked child that gets SIGTERM before it has run."""
    child = os.fork()
    if not child:
        time.sleep(60)
        os._exit(0)
    os.kill(child, signal.SIGTERM)
    return os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
