"""Keep the sockets of a run on one machine on the loopback interface.

Nothing between ranks is authenticated, and they unpickle each other's messages. By default, PyTorch's store listens on
all interfaces, whatever address it is given, and gloo and NCCL listen on an interface that other machines can reach.
"""

from __future__ import annotations

import os
import socket
import sys
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager

import torch
import torch.distributed as dist
from torch.distributed import TCPStore  # type: ignore[attr-defined]

from topokit_trainer.common.addresses import LOOPBACK, is_loopback
from topokit_trainer.common.ranks import exported

GLOO_INTERFACE_VARIABLE = "GLOO_SOCKET_IFNAME"
NCCL_INTERFACE_VARIABLE = "NCCL_SOCKET_IFNAME"
LOOPBACK_INTERFACE = "lo" if sys.platform == "linux" else "lo0"


def is_on_one_machine() -> bool:
    """Return whether all ranks of the run are on this machine.

    They are if ``LOCAL_WORLD_SIZE`` is the number of ranks or, without that variable, if ``MASTER_ADDR`` is a loopback
    address.
    """
    local_size = exported.given("LOCAL_WORLD_SIZE")
    if local_size is None:
        return is_loopback(exported.given("MASTER_ADDR") or "")
    size = str(dist.get_world_size()) if dist.is_initialized() else exported.given("WORLD_SIZE")
    return local_size == size


def groups_on_loopback() -> AbstractContextManager[None]:
    """Let the process groups that a block creates listen on loopback, if the run is on one machine.

    An interface that the user has chosen takes precedence. The variables do not stay set, because a job that this
    process submits may run on several machines.
    """
    variables = {}
    if is_on_one_machine():
        # Without the equals sign, NCCL takes the name for a prefix.
        variables = {GLOO_INTERFACE_VARIABLE: LOOPBACK_INTERFACE, NCCL_INTERFACE_VARIABLE: f"={LOOPBACK_INTERFACE}"}
    return temporary_environment({name: value for name, value in variables.items() if not os.environ.get(name)})


@contextmanager
def temporary_environment(variables: dict[str, str]) -> Iterator[None]:
    """Temporarily set environment variables, which gloo reads when it creates a process group."""
    before = {name: os.environ[name] for name in variables if name in os.environ}
    os.environ.update(variables)
    try:
        yield
    finally:
        for name in variables:
            del os.environ[name]
        os.environ.update(before)


def open_listener(host: str, port: int = 0) -> socket.socket:
    """Open a TCP socket that listens only at `host`, by default on a free port."""
    family, _, _, _, address = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)[0]
    return socket.create_server(address, family=family, backlog=128)


def store_at(host: str, port: int = 0) -> TCPStore:
    """Host a store that listens only at `host`, by default on a free port."""
    listener = open_listener(host, port)
    port = listener.getsockname()[1]
    return TCPStore(
        host,
        port,
        is_master=True,
        wait_for_workers=False,
        multi_tenant=True,
        master_listen_fd=listener.detach(),  # the store closes it
        use_libuv=torch.__version__ >= "2.8",  # before 2.8, only the older server accepts a socket
    )


def local_rank_variables(rank: int, size: int, store: TCPStore) -> dict[str, str]:
    """Return torchrun's variables for one of `size` ranks on this machine, whose launcher hosts `store`."""
    return {
        "RANK": str(rank),
        "LOCAL_RANK": str(rank),
        "WORLD_SIZE": str(size),
        "LOCAL_WORLD_SIZE": str(size),
        "MASTER_ADDR": LOOPBACK,
        "MASTER_PORT": str(store.port),
        "TORCHELASTIC_USE_AGENT_STORE": "True",
        "TORCHELASTIC_RESTART_COUNT": "0",  # a restarted rank must use the same store keys as the others
    }
