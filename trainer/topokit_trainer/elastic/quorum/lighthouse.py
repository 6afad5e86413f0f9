"""A client of torchft's lighthouse, a server that tracks sites by heartbeats and sends all reports to each site."""

from __future__ import annotations

import os
import time
from collections.abc import Iterable
from contextlib import closing, suppress
from datetime import timedelta
from queue import Empty, SimpleQueue
from threading import Event, Thread
from typing import Any

from pydantic import ValidationError

from topokit.errors import InputError, TopokitError, how_to_install
from topokit_trainer.common.messages import logger
from topokit_trainer.elastic.connections.addresses import joined_address, split_address
from topokit_trainer.elastic.connections.connection import StallError, describe_failure, dial, speaks_tls
from topokit_trainer.elastic.connections.registration import Registration
from topokit_trainer.elastic.connections.tunnel import Tunnel
from topokit_trainer.elastic.quorum.reports import SiteReport

HEARTBEAT = 0.1  # seconds between heartbeats
# Seconds to wait after reconnecting. Otherwise a restarted lighthouse would form a quorum of only the first site.
# Reconnecting takes about five round trips, so this suffices for round trips of almost a second.
GRACE = 5.0
PROBE_SECONDS = 2.0  # the time limit for checking whether a silent lighthouse requires an invitation
PATIENCE = 600.0  # seconds to wait for an unreachable lighthouse
PAUSED = (
    "this site sent no heartbeat for {seconds:.0f} s, so the other sites may have gone on without it. It was "
    "suspended, or a call held Python's GIL; to allow for that, raise the lighthouse's --heartbeat-timeout and the "
    "sites' timeout="
)


def coordination() -> Any:
    """Import and return ``torchft.coordination``. torchft's telemetry is part of its manager, which is not used."""
    os.environ.setdefault("RUST_LOG", "error")  # otherwise torchft logs every quorum
    try:
        import torchft.coordination
    except ImportError as error:
        raise TopokitError(f"elastic runs need torchft ({error}); {how_to_install('elastic')}") from None
    return torchft.coordination


def host_and_port(address: str) -> tuple[str, int]:
    """Split the address of a lighthouse into its host and port.

    Examples
    --------
    >>> host_and_port("http://[::1]:29510")
    ('::1', 29510)
    """
    return split_address(address, "the address of the lighthouse")


class Outage:
    """A site's wait for a lighthouse that does not answer. With `site` None, nothing is printed."""

    def __init__(self, site: str | None, address: str, *, invited: bool) -> None:
        self._site = site
        self._address = address
        self._invited = invited
        self.told: set[str] = set()

    def tell(self, seconds: float, failure: str) -> None:
        """Print why the last attempt failed, once for each reason. Raise an error after `PATIENCE` seconds."""
        why = f" (last attempt: {failure})" if failure else ""
        if seconds > PATIENCE:
            command = "topokit lighthouse --invite HOST" if self._invited else "topokit lighthouse"
            raise TopokitError(f"no lighthouse answers at {self._address}{why}; start one there: {command}")
        if self._site is not None and why not in self.told:
            logger.info(f"{self._site} waits for the lighthouse at {self._address}{why}")
        self.told.add(why)


def _describe(error: RuntimeError | OSError, *, connected: bool) -> str:
    """Return why a heartbeat failed. torchft raises TimeoutError if it gets no answer, and otherwise RuntimeError."""
    if isinstance(error, RuntimeError):
        return "the connection broke"
    return describe_failure(StallError() if connected and isinstance(error, TimeoutError) else error)


class Lighthouse:
    """A site's client of the lighthouse. It sends heartbeats, and reconnects whenever a heartbeat fails.

    Parameters
    ----------
    replica : str
        The identifier of this site's current process, as in `SiteReport.replica`.
    registration : Registration, optional
        The registration with the lighthouse's gateway, if the run has an invitation.
    """

    def __init__(self, address: str, replica: str, timeout: float, registration: Registration | None = None) -> None:
        self._connect = coordination().LighthouseClient
        self._address = address.removeprefix("http://")
        self._replica = replica
        self._timeout = timeout
        self._registration = registration
        self._tunnel = None if registration is None else Tunnel(registration)
        self._dialed = host_and_port(address) if self._tunnel is None else self._tunnel.address
        self._client: Any = None
        self._ignored: set[str] = set()
        self._heard = time.monotonic()
        self._failed = -GRACE
        self._failure = ""
        self._closed = Event()
        self._heart = Thread(target=self._beat, daemon=True)
        self._heart.start()

    def _beat(self) -> None:
        timeout = timedelta(seconds=self._timeout)
        while not self._closed.is_set():
            began = time.monotonic()
            was_connected = self._client is not None
            try:
                if self._client is None:
                    # torchft's own retries back off, and it would wait for a dead address of the lighthouse's name.
                    with closing(dial(self._dialed, None, None, self._timeout)) as probe:
                        reached = probe.peer()
                    self._client = self._connect(f"http://{joined_address(reached)}", timeout)
                self._client.heartbeat(self._replica, timeout)
                self._heard = time.monotonic()
            except (RuntimeError, OSError) as error:
                self._failure = _describe(error, connected=self._client is not None or was_connected)
                self._disconnect()
            self._closed.wait(HEARTBEAT)
            seconds = time.monotonic() - began
            if was_connected and seconds > self._timeout + 1:  # longer than a heartbeat that times out
                logger.info(PAUSED.format(seconds=seconds))

    def _disconnect(self) -> None:
        self._failed = time.monotonic()
        self._client = None

    def quorum(self, report: SiteReport) -> list[SiteReport]:
        """Send this site's report, and wait for the next quorum. Return the reports of all sites in it.

        If this site is leaving and the lighthouse is unreachable, return only `report` after the time-out.
        """
        answers: SimpleQueue[Any] = SimpleQueue()

        def ask(client: Any) -> None:  # runs in a thread, because neither Ctrl-C nor a lost connection interrupts it
            data = {"topokit": report.model_dump_json()}
            try:
                answers.put(client.quorum(self._replica, timedelta(days=1), step=report.quorums, data=data))
            except (RuntimeError, OSError):
                if client is self._client:
                    self._disconnect()

        began = time.monotonic()
        asked = None
        outage = Outage(report.site, self._address, invited=self._registration is not None)
        while True:
            client = self._client
            if client is not None and client is not asked and self._heard > self._failed + GRACE:
                asked = client
                Thread(target=ask, args=(client,), daemon=True).start()
            with suppress(Empty):
                return self._readable(answers.get(timeout=HEARTBEAT).participants)
            silence = time.monotonic() - max(self._heard, began)
            if silence <= self._timeout:
                continue
            if report.leaves:
                return [report]
            self._require_fitting_invitation(thoroughly=not outage.told)
            outage.tell(silence, (self._registration and self._registration.failure) or self._failure)

    def _require_fitting_invitation(self, thoroughly: bool) -> None:
        """Raise `InputError` if the invitation is wrong or missing. With `thoroughly`, probe the lighthouse for TLS."""
        if self._registration is not None:
            self._registration.wait(0)
        elif thoroughly and speaks_tls(self._dialed, PROBE_SECONDS):
            raise InputError(
                f"the lighthouse at {self._address} admits only invited sites; set TOPOKIT_INVITE to the invitation "
                "that it printed when it started"
            )

    def _readable(self, participants: Iterable[Any]) -> list[SiteReport]:
        """Parse the reports of a quorum. Invalid reports are skipped, and every site skips the same reports."""
        reports = []
        for member in participants:
            try:
                reports.append(SiteReport.model_validate_json((member.data or {}).get("topokit", "")))
            except (ValidationError, TypeError):
                if member.replica_id not in self._ignored:
                    self._ignored.add(member.replica_id)
                    logger.info(f"ignoring {member.replica_id!r:.80}, whose report is not topokit's")
        return reports

    def close(self) -> None:
        """Stop sending heartbeats."""
        self._closed.set()
        if self._tunnel is not None:
            self._tunnel.close()
        self._heart.join()
