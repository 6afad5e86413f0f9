"""``topokit lighthouse``: the membership server of an elastic run."""

from __future__ import annotations

import os
import sys
import time
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path
from typing import Any

from topokit.errors import InputError
from topokit.system import shell
from topokit_cli.options.shared import option, refuse
from topokit_cli.printing.output import out

DEFAULT_PORT = 29510
NO_TORCHFT_HINT = ". This machine can still be a site, if another one runs topokit lighthouse --invite HOST"


def lighthouse(
    invite: str | None = option(
        None, "--invite", "Encrypt the run and print its invitation; sites reach this machine at HOST.", "HOST[:PORT]"
    ),
    bind: str | None = option(
        None,
        "--bind",
        f"Listen address; default: 127.0.0.1:{DEFAULT_PORT}, or all interfaces if --invite is not a loopback address.",
        "IP:PORT",
    ),
    file: Path | None = option(
        None,
        "--invitation-file",
        "Store the invitation in this file, and do not print it; default: ~/.local/state/topokit/invitation-PORT.",
        "FILE",
    ),
    renew: bool = option(False, "--new-invitation", "Make a new invitation; the old one stops working."),
    heartbeat: float = option(
        5.0, "--heartbeat-timeout", "Drop a site that has sent no heartbeat for this many seconds.", "SECONDS", min=0.5
    ),
    join: float = option(
        600.0,
        "--join-timeout",
        "Drop a site that keeps the others waiting for this many seconds; must be longer than a round.",
        "SECONDS",
        min=0.5,
    ),
) -> None:
    """Run the membership server of an elastic run.

    \b
    Examples:
      topokit lighthouse --invite oslo.example.org

    Set the printed environment variable on each site. The lighthouse stores no model, and can be restarted during a
    run. Without --invite, nothing is encrypted or authenticated, and every site needs torchft. The lighthouse needs
    Linux on x86-64.
    """
    if invite is None and (file is not None or renew):
        refuse("--new-invitation" if renew else "--invitation-file", "it needs --invite HOST")
    with ExitStack() as stack:
        if invite is None:
            setting = _start_unencrypted(stack, bind or f"127.0.0.1:{DEFAULT_PORT}", heartbeat, join)
        else:
            setting = _start_with_invitation(stack, invite, bind, file, renew, heartbeat, join)
        out.data(f"{setting}\n")
        sys.stdout.flush()
        while True:
            time.sleep(1)


def _start_torchft_server(stack: ExitStack, bind: str, heartbeat: float, join: float) -> tuple[str, int]:
    """Start torchft's lighthouse, and return the name of its host and its port."""
    from topokit_trainer.elastic.connections.delegation import coordination
    from topokit_trainer.elastic.quorum.lighthouse import host_and_port

    start: Any = coordination("topokit lighthouse", NO_TORCHFT_HINT).LighthouseServer
    try:
        server = start(bind, 1, join_timeout_ms=int(1000 * join), heartbeat_timeout_ms=int(1000 * heartbeat))
    except (RuntimeError, OverflowError, ValueError) as error:
        raise InputError(f"cannot start the lighthouse at {bind}: {str(error).splitlines()[0]}") from None
    stack.callback(server.shutdown)
    return host_and_port(server.address())


def _start_unencrypted(stack: ExitStack, bind: str, heartbeat: float, join: float) -> str:
    from topokit_trainer.common.addresses import is_loopback
    from topokit_trainer.elastic.quorum.lighthouse import host_and_port

    host = host_and_port(bind)[0]
    name, port = _start_torchft_server(stack, bind, heartbeat, join)
    if not is_loopback(host):
        out.note("warning: anybody who reaches this port can download the model or replace it; use --invite HOST")
    if host not in ("0.0.0.0", "::"):
        name = bind.rpartition(":")[0]  # as the user wrote it, with the brackets of an IPv6 address
    return f"TORCHFT_LIGHTHOUSE={name}:{port}"


def _start_with_invitation(
    stack: ExitStack, invite: str, bind: str | None, file: Path | None, renew: bool, heartbeat: float, join: float
) -> str:
    from topokit_trainer.elastic.connections.gateway import Gateway
    from topokit_trainer.elastic.connections.host_port import interfaces_for, joined_address, split_address
    from topokit_trainer.elastic.connections.invitation import VARIABLE, default_file, kept_invitation, tls_of
    from topokit_trainer.elastic.connections.listener import allow_open_files

    host, public_port = split_address(invite, "--invite", 0)
    if host in ("0.0.0.0", "::"):
        refuse("--invite", "pass the name or the address by which sites reach this machine")
    if bind:
        address = split_address(bind, "--bind")
    else:
        address = (interfaces_for(host), public_port or DEFAULT_PORT)
    prints_secret = file is None
    file = file or default_file(address[1])
    invitation = kept_invitation(file, (host, public_port), renew=renew)
    _, inner_port = _start_torchft_server(stack, "127.0.0.1:0", heartbeat, join)
    allow_open_files()
    try:
        gateway = Gateway(address, tls_of(invitation), ("127.0.0.1", inner_port))
    except OSError as error:
        reason = error.strerror
        if error.errno and error.errno > 0:
            reason = os.strerror(error.errno)
        raise InputError(f"cannot start the lighthouse at {joined_address(address)}: {reason}") from None
    stack.callback(gateway.close)
    invitation = replace(invitation, address=(host, public_port or gateway.port))
    # Save only after the port is bound, so that a second lighthouse on the same port cannot overwrite the file.
    invitation.save(file)
    public_address = joined_address(invitation.address)
    if prints_secret:
        out.note(f"sites connect to {public_address}; keep the invitation secret (it is also in {file})")
        return f"{VARIABLE}={invitation.text()}"
    out.note(f"sites connect to {public_address}; copy {file} to each site, and keep it secret")
    return f"{VARIABLE}={shell.quote(str(file))}"
