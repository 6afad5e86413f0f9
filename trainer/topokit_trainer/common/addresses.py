"""Recognize the addresses that only this machine can reach."""

from __future__ import annotations

from ipaddress import ip_address

LOOPBACK = "127.0.0.1"


def is_loopback(host: str) -> bool:
    """Return whether `host` is ``localhost`` or a loopback address. Other names are not resolved.

    Examples
    --------
    >>> [is_loopback(host) for host in ("localhost", "127.0.1.1", "::1", "192.0.2.1", "node0")]
    [True, True, True, False, False]
    """
    try:
        return ip_address(host).is_loopback
    except ValueError:
        return host == "localhost"
