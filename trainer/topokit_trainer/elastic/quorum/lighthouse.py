"""A client of torchft's lighthouse, a server that tracks sites by heartbeats and sends all reports to each site."""

from __future__ import annotations

import math
import time
from collections.abc import Iterable
from concurrent.futures import Future
from contextlib import closing, suppress
from functools import partial
from queue import Empty, SimpleQueue
from threading import Event, Thread
from typing import TypeAlias

from pydantic import ValidationError

from topokit.errors import InputError, TopokitError
from topokit_trainer.common.messages import logger
from topokit_trainer.elastic.connections.addresses import split_address
from topokit_trainer.elastic.connections.clock import now
from topokit_trainer.elastic.connections.connection import describe_failure, dial, in_background, speaks_tls
from topokit_trainer.elastic.connections.delegation import GatewayClient
from topokit_trainer.elastic.connections.messages import Greeting, QuorumMember
from topokit_trainer.elastic.connections.registration import Registration
from topokit_trainer.elastic.connections.torchft_client import TorchftClient, coordination
from topokit_trainer.elastic.quorum.parts import ReportExchange, parse_report
from topokit_trainer.elastic.quorum.reports import SiteReport

Client: TypeAlias = GatewayClient | TorchftClient

HEARTBEAT = 0.1  # seconds between heartbeats
# Seconds to wait after reconnecting. Otherwise a restarted lighthouse would form a quorum of only the first site.
# Reconnecting takes about five round trips, so this suffices for round trips of almost a second.
GRACE = 5.0
PROBE_SECONDS = 2.0  # the time limit for checking whether a silent lighthouse requires an invitation
PATIENCE = 600.0  # seconds to wait for an unreachable lighthouse
# Requests that fail in a row although heartbeats are answered: after how many the site says so, and gives up.
FAILURES_TO_TELL = 3
FAILURES_TO_END = 100
SOUND_SECONDS = 60.0  # a request that has waited this long for other sites was not the cause of its failure
PAUSED = (
    "this site sent no heartbeat for {seconds:.0f} s, so the other sites may have gone on without it. It was "
    "suspended, or a call held Python's GIL; to allow for that, raise the lighthouse's --heartbeat-timeout and the "
    "sites' timeout="
)
INVITE_INSTEAD = ". Sites with an invitation do not need it: run topokit lighthouse --invite HOST"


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


class Lighthouse:
    """A site's client of the lighthouse. It sends heartbeats, and reconnects whenever a heartbeat fails.

    Parameters
    ----------
    replica : str
        The identifier of this site's current process, as in `SiteReport.replica`.
    registration : Registration, optional
        The registration with the lighthouse's gateway, if the run has an invitation. The gateway then holds the
        client of torchft.
    """

    def __init__(self, address: str, replica: str, timeout: float, registration: Registration | None = None) -> None:
        if registration is None:
            coordination("a site without an invitation", INVITE_INSTEAD)
        self._address = address.removeprefix("http://")
        self._replica = replica
        self._timeout = timeout
        self._registration = registration
        self._dialed = host_and_port(address)
        self._client: Client | None = None
        self._ignored: set[str] = set()
        self._reports = ReportExchange(self._meet)
        self._heard = now()
        self._failed = -math.inf
        self._failure = ""
        self._closed = Event()
        self._heart = Thread(target=self._stay_connected, daemon=True)
        self._heart.start()

    def _connect(self) -> Client:
        if self._registration is not None:
            return GatewayClient(self._registration.dial(Greeting(purpose="quorum", name=self._replica)), self._timeout)
        # torchft's own retries back off, and it would wait for a dead address of the lighthouse's name.
        with closing(dial(self._dialed, None, None, self._timeout)) as probe:
            reached = probe.peer()
        return TorchftClient(reached, self._replica, self._timeout)

    def _stay_connected(self) -> None:
        while not self._closed.is_set():
            try:
                with closing(self._connect()) as client:
                    self._client = client
                    self._beat(client)
            except OSError as error:
                self._failure = describe_failure(error)
            self._disconnect()
            self._closed.wait(HEARTBEAT)

    def _beat(self, client: Client) -> None:
        while self._client is client and not self._closed.is_set():
            began = time.monotonic()
            try:
                client.heartbeat()
                self._heard = now()
                client.idle(HEARTBEAT)
            finally:
                seconds = time.monotonic() - began
                if seconds > self._timeout + 1:  # longer than a heartbeat that times out
                    logger.info(PAUSED.format(seconds=seconds))

    def _disconnect(self) -> None:
        self._failed = now()
        self._client = None

    def quorum(self, report: SiteReport) -> list[SiteReport]:
        """Send this site's report, and wait for the next quorum. Return the reports of all sites in it.

        If this site is leaving and the lighthouse is unreachable, return only `report` after the time-out.
        """
        return self._reports.exchange(report)

    def _meet(self, report: SiteReport) -> list[SiteReport]:
        """Attend one quorum, with a report that is short enough."""
        answers: SimpleQueue[Future[list[QuorumMember]]] = SimpleQueue()
        began = now()
        asked = None
        asked_at = began
        failures = 0
        outage = Outage(report.site, self._address, invited=self._registration is not None)
        while not self._closed.is_set():
            client = self._client
            if client is not None and client is not asked and self._heard > self._failed + GRACE:
                asked = client
                asked_at = now()
                # Ask in a thread, because neither Ctrl-C nor a lost connection interrupts torchft.
                in_background(partial(self._ask, client, report)).add_done_callback(answers.put)
            try:
                with suppress(Empty):
                    return self._readable(answers.get(timeout=HEARTBEAT).result())
            except OSError as error:
                failures = failures + 1 if now() - asked_at < SOUND_SECONDS else 0
                self._tell_failures(report.site, failures, error)
            silence = now() - max(self._heard, began)
            if silence <= self._timeout:
                continue
            if report.leaves:
                return [report]
            self._require_fitting_invitation(thoroughly=not outage.told)
            outage.tell(silence, (self._registration and self._registration.failure) or self._failure)
        raise TopokitError(f"{report.site} has left the run")

    def _ask(self, client: Client, report: SiteReport) -> list[QuorumMember]:
        try:
            return client.quorum(report.quorums, report.model_dump_json())
        except OSError:
            if client is self._client:
                self._disconnect()
            raise

    def _tell_failures(self, site: str, failures: int, error: OSError) -> None:
        """Print that requests keep failing, or raise an error if there have been too many."""
        said = (
            f"{site} reaches the lighthouse at {self._address}, but its last {failures} requests for a quorum have "
            f"failed (last attempt: {describe_failure(error)})"
        )
        if failures >= FAILURES_TO_END:
            raise TopokitError(f"{said}; check the network, and restart the lighthouse with this version of topokit")
        if failures == FAILURES_TO_TELL:
            logger.info(f"{said}; it keeps asking")

    def _require_fitting_invitation(self, thoroughly: bool) -> None:
        """Raise `InputError` if the invitation or the version does not fit. With `thoroughly`, probe for TLS."""
        if self._registration is not None:
            self._registration.wait(0)
        elif thoroughly and speaks_tls(self._dialed, PROBE_SECONDS):
            raise InputError(
                f"the lighthouse at {self._address} admits only invited sites; set TOPOKIT_INVITE to the invitation "
                "that it printed when it started"
            )

    def _readable(self, members: Iterable[QuorumMember]) -> list[SiteReport]:
        """Parse the reports of a quorum. Invalid reports are skipped, and every site skips the same reports."""
        reports = []
        for replica, text in members:
            try:
                reports.append(parse_report(text))
            except ValidationError:
                if replica not in self._ignored:
                    self._ignored.add(replica)
                    logger.info(f"ignoring {replica!r:.80}, whose report is not topokit's")
        return reports

    def close(self) -> None:
        """Stop sending heartbeats."""
        self._closed.set()
        client = self._client
        if client is not None:
            client.close()
        if self._registration is None:  # Python must not exit while a call of torchft returns
            self._heart.join()
