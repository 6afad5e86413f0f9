"""Choose the network interface and the address at which other ranks can reach this one."""

from __future__ import annotations

import os
import socket
import struct
import sys
from contextlib import suppress

import torch.distributed as dist
from torch.distributed import Store  # type: ignore[attr-defined]

from topokit.errors import InputError
from topokit_trainer.common.addresses import LOOPBACK, is_loopback
from topokit_trainer.common.ranks.loopback import (
    GLOO_INTERFACE_VARIABLE,
    NCCL_INTERFACE_VARIABLE,
    is_on_one_machine,
)
from topokit_trainer.common.ranks.run_store import gather

SIOCGIFADDR = 0x8915  # Linux: the IPv4 address of an interface


def configured_interface() -> str:
    """Return the first interface in ``GLOO_SOCKET_IFNAME``, or an empty string if it is not set."""
    return os.environ.get(GLOO_INTERFACE_VARIABLE, "").split(",")[0]


def own_host(towards: str | None = None) -> str:
    """Return the address at which other ranks can reach this machine.

    That is the address of the interface in ``GLOO_SOCKET_IFNAME``, if set. Otherwise it is the local address that
    routes to the host `towards`, which defaults to loopback for a run on one machine, and otherwise to
    ``MASTER_ADDR``.
    """
    if towards is None:
        towards = LOOPBACK if is_on_one_machine() else os.environ.get("MASTER_ADDR", LOOPBACK)
    return _interface_address(configured_interface()) or _local_address_towards(towards)


def check_interface() -> None:
    """Raise `InputError` if gloo cannot use the interface in ``GLOO_SOCKET_IFNAME``."""
    given = configured_interface()
    if given and not _gloo_can_use(given):
        usable = ", ".join(name for _, name in socket.if_nameindex() if _gloo_can_use(name))
        raise InputError(
            f"{GLOO_INTERFACE_VARIABLE} is {given}, but host {socket.gethostname()} has no network interface of "
            f"that name with an address; its usable interfaces are: {usable}"
        )


def choose_interface(store: Store, rank: int, size: int) -> None:
    """Make gloo and NCCL announce an address that all ranks can reach. All ranks must call this together.

    Without ``GLOO_SOCKET_IFNAME``, gloo uses the address of the host name. The host name resolves to a loopback address
    on many machines (Debian's ``/etc/hosts`` has 127.0.1.1). gloo also uses a loopback address in containers that
    cannot resolve their own names.
    """
    external_addresses = [
        address for address in gather(store, "address", rank, size, own_host()) if not is_loopback(address)
    ]
    announced = gloo_listen_address()
    if not external_addresses or not is_loopback(announced):
        return
    local_address = _local_address_towards(external_addresses[0])
    name = next((name for _, name in socket.if_nameindex() if _interface_address(name) == local_address), "")
    if configured_interface() or not name:
        raise InputError(
            f"rank {rank} would announce the address {announced}, which other hosts cannot reach; set "
            f"{GLOO_INTERFACE_VARIABLE} to {name or 'the name of its network interface'}"
        )
    os.environ[GLOO_INTERFACE_VARIABLE] = name
    # Without the equals sign, NCCL takes the name for a prefix.
    os.environ.setdefault(NCCL_INTERFACE_VARIABLE, f"={name}")


def gloo_listen_address() -> str:
    """Return the address at which gloo listens."""
    if configured_interface() or is_on_one_machine():
        return own_host()
    return _address_of_hostname()


def _gloo_can_use(interface: str) -> bool:
    try:
        dist.ProcessGroupGloo.create_device(interface=interface)
    except RuntimeError:
        return False
    return True


def _interface_address(interface: str) -> str | None:
    """Return the IPv4 address of an interface, if it has one and the system is Linux."""
    if not interface or sys.platform != "linux":
        return None
    import fcntl  # imported here because Windows lacks it

    with suppress(OSError), socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe:
        reply = fcntl.ioctl(probe.fileno(), SIOCGIFADDR, struct.pack("256s", interface.encode()[:15]))
        return socket.inet_ntoa(reply[20:24])
    return None


def _local_address_towards(host: str) -> str:
    """Return the local address that this machine would use to send to `host`."""
    family, _, _, _, address = socket.getaddrinfo(host, 9, type=socket.SOCK_DGRAM)[0]
    with socket.socket(family, socket.SOCK_DGRAM) as probe:
        probe.connect(address)  # connecting a UDP socket sends nothing; it only selects the route
        return str(probe.getsockname()[0])


def _address_of_hostname() -> str:
    """Return gloo's default address: the first address of the host name that this machine can bind to."""
    with suppress(OSError):
        for family, kind, _, _, address in socket.getaddrinfo(socket.gethostname(), None, type=socket.SOCK_STREAM):
            with suppress(OSError), socket.socket(family, kind) as probe:
                probe.bind(address)
                return str(address[0])
    return "127.0.0.1"
