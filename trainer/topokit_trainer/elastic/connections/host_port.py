"""Parse and format host names and ports."""

from __future__ import annotations

import re
import socket
from contextlib import suppress
from ipaddress import IPv6Address, ip_address
from typing import TypeAlias
from urllib.parse import urlsplit

from topokit.errors import InputError
from topokit_trainer.common.addresses import is_loopback

Address: TypeAlias = tuple[str, int]

HOST = r"[A-Za-z0-9_.:%-]{1,253}"
LAST_PORT = 65535
INVITATION = r"(?i)topokit-[a-z2-7]{24}"  # the start of an invitation, which would also match HOST


def split_address(text: str, what: str, default_port: int | None = None) -> Address:
    """Split HOST:PORT. The port is optional if `default_port` is set. `what` names the address in error messages.

    Examples
    --------
    >>> split_address("[::1]:29510", "--bind"), split_address("oslo", "--invite", 29510)
    (('::1', 29510), ('oslo', 29510))
    """
    expected = "HOST:PORT" if default_port is None else "HOST or HOST:PORT"
    if re.search(INVITATION, text):
        raise InputError(f"{what} is an invitation, which belongs in TOPOKIT_INVITE; expected {expected}")
    with suppress(ValueError):
        if default_port is not None:
            return str(IPv6Address(text)), default_port
    with suppress(ValueError):
        parts = urlsplit("//" + text.removeprefix("http://"))
        port = default_port if parts.port is None else parts.port
        if re.fullmatch(HOST, parts.hostname or "") and port is not None:
            return str(parts.hostname), port
    raise InputError(f"{what} is {text!r}; expected {expected}")


def joined_address(address: Address) -> str:
    """Return HOST:PORT."""
    host, port = address
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def interfaces_for(host: str) -> str:
    """Return the address to bind to, so that peers can reach this machine as `host`.

    Unless `host` is local, the result is the wildcard address, since `host` may be a port-forwarding router.
    """
    if is_loopback(host):
        return host
    try:
        uses_ipv6 = ip_address(host).version == 6
    except ValueError:  # a host name may resolve to IPv4 or IPv6, and "::" accepts both
        uses_ipv6 = socket.has_dualstack_ipv6()
    return "::" if uses_ipv6 else "0.0.0.0"
