"""A site's network settings, which come from the arguments of `ElasticMixer` or else from environment variables."""

from __future__ import annotations

import os
from collections.abc import Callable
from contextlib import closing, suppress
from dataclasses import dataclass, replace
from numbers import Integral
from pathlib import Path

from topokit.errors import InputError
from topokit_trainer.common.addresses import is_loopback
from topokit_trainer.common.logger import warn
from topokit_trainer.common.ranks.interfaces import own_host
from topokit_trainer.elastic.connections.clock import now
from topokit_trainer.elastic.connections.connection import dial, hosts_of
from topokit_trainer.elastic.connections.endpoint import Endpoint
from topokit_trainer.elastic.connections.host_port import (
    LAST_PORT,
    Address,
    interfaces_for,
    joined_address,
    split_address,
)
from topokit_trainer.elastic.connections.invitation import VARIABLE, Invitation
from topokit_trainer.elastic.connections.uploads import Pieces
from topokit_trainer.elastic.quorum.lighthouse import HEARTBEAT, PATIENCE, PROBE_SECONDS, Outage, host_and_port

NOT_ENCRYPTED = (
    "this elastic run is neither encrypted nor authenticated: anybody who reaches its ports can download the model or "
    "replace it. Start the lighthouse with --invite HOST, and set TOPOKIT_INVITE on the sites"
)


@dataclass(frozen=True)
class Access:
    """The addresses and credentials with which a site joins a run. With the defaults, the site trains alone.

    Attributes
    ----------
    lighthouse : str or None
        The lighthouse's address, as HOST:PORT.
    port : int
        The port at which rank 0 listens. Rank r listens at ``port + r``. With 0, the system chooses.
    public : Address or None
        The address at which peers reach rank 0. Port 0 means the port at which rank 0 listens.
    replays : bool
        Whether this is a replay, whose sites connect without a lighthouse.
    """

    lighthouse: str | None = None
    invitation: Invitation | None = None
    port: int = 0
    public: Address | None = None
    replays: bool = False

    @classmethod
    def of(
        cls, lighthouse: str | None, invite: str | Path | None, port: int | None, public_address: str | None
    ) -> Access:
        """Check the arguments of `ElasticMixer`, and fill in the missing ones from the environment."""
        lighthouse = lighthouse or os.environ.get("TORCHFT_LIGHTHOUSE")
        invite = invite or os.environ.get(VARIABLE)
        if not lighthouse and not invite:
            return cls()
        invitation = Invitation.read(invite) if invite else None
        if invitation is not None:
            if lighthouse:  # a second address of the same lighthouse, for example in its local network
                invitation = replace(invitation, address=host_and_port(lighthouse))
            lighthouse = joined_address(invitation.address)
        public_address = public_address or os.environ.get("TOPOKIT_PUBLIC_ADDRESS")
        public = split_address(public_address, "the public address", 0) if public_address else None
        own_port = _port(os.environ.get("TOPOKIT_PORT") if port is None else port)
        if public is not None:
            own_port = own_port or public[1]
        return cls(lighthouse, invitation, own_port, public)

    def open(self, name: str, rank: int, talks: bool, answer: Callable[[str], Pieces], timeout: float) -> Endpoint:
        """Open the network endpoint of a rank.

        `talks` says whether the rank communicates with other sites. If not, the rank listens at any free port, and not
        at the configured port.
        """
        if not self.lighthouse and not self.replays:
            answer = _refuse  # a site that trains alone serves nothing, because its machine may have other users
        host = self._own_host()
        port = _shifted(self.port, rank) if talks else 0
        public = None
        if self.public is not None and talks:
            public = (self.public[0], _shifted(self.public[1], rank))
            host = interfaces_for(public[0])
        if self.invitation is None and not rank and not is_loopback(host):
            warn(NOT_ENCRYPTED)
        try:
            return Endpoint(name, (host, port), answer, timeout, self.invitation, public)
        except OSError as error:
            raise InputError(
                f"this site cannot listen at {joined_address((host, port))}: {_reason(error)}; choose another "
                "TOPOKIT_PORT, or leave it unset"
            ) from None

    def _own_host(self) -> str:
        if not self.lighthouse:
            return "127.0.0.1"
        try:
            return own_host(_answering_host(host_and_port(self.lighthouse)))
        except (OSError, UnicodeError) as error:
            raise InputError(f"there is no route to the lighthouse {self.lighthouse}: {_reason(error)}") from None

    def wait_for_admission(self, endpoint: Endpoint, site: str | None, timeout: float) -> None:
        """Wait until the lighthouse has accepted this site's invitation. Without an invitation, return at once.

        If `site` is a name, a message with that name is printed when the wait takes longer than `timeout`.
        """
        began = now()
        registration = endpoint.registration
        if registration is None or registration.wait(min(timeout, PATIENCE)):
            return
        outage = Outage(site, str(self.lighthouse), invited=True)
        while not registration.wait(HEARTBEAT):
            outage.tell(now() - began, registration.failure)


def _answering_host(address: Address) -> str:
    """Return the host that answers, if a name has several. Peers may not reach this site by the route to a dead one."""
    if len(hosts_of(address)) > 1:
        with suppress(OSError), closing(dial(address, None, None, PROBE_SECONDS)) as probe:
            return probe.peer()[0]
    return address[0]


def _refuse(path: str) -> Pieces:
    return iter(())


def _port(given: object) -> int:
    if given is None or given == "":
        return 0
    if isinstance(given, str) and given.strip().isdecimal():
        given = int(given)
    if not isinstance(given, Integral) or not 0 <= int(given) <= LAST_PORT:
        raise InputError(f"the port of this site is {given!r}; expected a number from 1 to {LAST_PORT}")
    return int(given)


def _shifted(port: int, rank: int) -> int:
    if port + rank > LAST_PORT:
        raise InputError(f"rank {rank} needs port {port + rank}, which is above {LAST_PORT}; use a lower port")
    return port + rank if port else 0


def _reason(error: Exception) -> str:
    return str(getattr(error, "strerror", None) or error).partition(" (while")[0]
