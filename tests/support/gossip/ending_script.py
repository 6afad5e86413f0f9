"""Fork ranks that gossip, and that end in several ways with Python's own exit. Print each way's exit statuses."""

import gc
import json
import os
import signal
import socket
import sys
import time

import torch
import torch.distributed as dist

from topokit_trainer.common.mixing.operators import preload_mixing_kernels
from topokit_trainer.gossip import init_process_group

from support.gossip.early_receives import RANKS, TIMEOUT, Loop, as_if_distant, on_own_host
from support.processes.blocked_pairs import pretended_firewall

ENDINGS = ("return", "destroy", "exception", "ctrl-c")


def train(ending, blocked):
    """Let rank 1 lag behind, so that messages still arrive while the others end."""
    signal.alarm(2 * TIMEOUT)
    signal.signal(signal.SIGINT, signal.default_int_handler)
    with pretended_firewall(blocked) if blocked else on_own_host(), as_if_distant():
        init_process_group("gloo", timeout=4 * TIMEOUT)
        loop = Loop("directed-ring")
        for step in range(15):
            if step == 11 and dist.get_rank() == 2:
                if ending == "ctrl-c":
                    signal.raise_signal(signal.SIGINT)
                assert ending != "exception"
            time.sleep(0.05 * (dist.get_rank() == 1))
            loop.run(1)
    if ending == "destroy":
        dist.destroy_process_group()


def serve_store(listener):
    store = dist.TCPStore(*listener.getsockname(), is_master=True, master_listen_fd=listener.fileno(), use_libuv=False)
    time.sleep(4 * TIMEOUT)
    os._exit(store is None)


def launch(ending, blocked):
    """Return the exit status of each rank. In a rank, this ends the program."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        if not (store := os.fork()):
            serve_store(listener)
        os.environ.update(MASTER_ADDR="127.0.0.1", MASTER_PORT=str(listener.getsockname()[1]))
    ranks = []
    for rank in range(RANKS):
        os.environ.update(RANK=str(rank), WORLD_SIZE=str(RANKS), TORCHELASTIC_USE_AGENT_STORE="True")
        ranks.append(os.fork())
        if not ranks[-1]:
            train(ending, blocked)
            sys.exit()
    statuses = [os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]) for pid in ranks]
    os.kill(store, signal.SIGKILL)
    os.waitpid(store, 0)
    return statuses


if __name__ == "__main__":
    preload_mixing_kernels(torch.float32, torch.device("cpu"))
    gc.freeze()  # the two spare each rank seconds
    firewalls = [[], [(0, 2)]] if torch.__version__ >= "2.8" else [[]]
    print(json.dumps([[ending, launch(ending, blocked)] for blocked in firewalls for ending in ENDINGS]))
