"""A client of torchft's lighthouse, a server that tracks sites by heartbeats and sends all reports to each site.

Reports that are too long for one quorum are sent in parts, over several quorums. torchft's client accepts at most 4 MiB
for all reports of a quorum together, and a report that describes a large model has more than that. If any site sends a
part, all sites send their compressed reports in parts, until all are complete.

Each part has a hash of the parts that its site has received so far. If these hashes differ, because a site has just
arrived or has missed a quorum, all sites begin again. All sites therefore end with the same reports.
"""

from __future__ import annotations

import math
import time
import zlib
from base64 import b64decode, b64encode
from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import Future
from contextlib import closing, suppress
from functools import partial
from queue import Empty, SimpleQueue
from threading import Event, Thread
from typing import TypeAlias

from pydantic import ValidationError

from topokit.errors import InputError, TopokitError
from topokit_trainer.common.logger import logger
from topokit_trainer.elastic.connections.clock import now
from topokit_trainer.elastic.connections.connection import (
    Greeting,
    QuorumMember,
    describe_failure,
    dial,
    in_background,
    speaks_tls,
)
from topokit_trainer.elastic.connections.delegation import GatewayClient, TorchftClient, coordination
from topokit_trainer.elastic.connections.host_port import split_address
from topokit_trainer.elastic.connections.registration import Registration
from topokit_trainer.elastic.quorum.reports import SiteReport
from topokit_trainer.mixer.agreement import short_hash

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

ALL_REPORTS = 1 << 21  # bytes per quorum; half of torchft's limit, because it escapes the quotation marks of JSON
FEWEST_SITES = 32  # the size of a quorum is not known beforehand, so leave room for at least this many sites
LONGEST_REPORT = 1 << 28  # bytes, after decompression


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


class ReportPart(SiteReport):
    """A part of a compressed report. Sites of other protocols read it as a report, and learn that versions differ."""

    text: str
    rest: int  # the length of the text that is still to come
    heard: str  # a hash of the parts that the sender has received


def parse_report(text: str) -> SiteReport:
    """Parse a report, or a part of one. Raise `ValidationError` if it is neither."""
    try:
        return ReportPart.model_validate_json(text)
    except ValidationError:
        return SiteReport.model_validate_json(text)


class ReportExchange:
    """Exchanges reports of any length.

    Parameters
    ----------
    meet : callable
        Sends a short report, and returns the reports of the next quorum.
    """

    def __init__(self, meet: Callable[[SiteReport], list[SiteReport]]) -> None:
        self._meet = meet
        self._allowed = ALL_REPORTS // FEWEST_SITES

    def exchange(self, report: SiteReport) -> list[SiteReport]:
        """Send this site's report, and return the whole reports of all sites."""
        text = report.model_dump_json().encode()
        if len(text) <= self._allowed:
            reports = self._attend(report)
            if not _parts_in(reports, report.protocol):
                return reports
        packed = b64encode(zlib.compress(text)).decode()
        while True:
            if whole := self._send_parts(report, packed):
                return whole

    def _attend(self, report: SiteReport) -> list[SiteReport]:
        reports = self._meet(report)
        self._allowed = ALL_REPORTS // max(len(reports), FEWEST_SITES)
        return reports

    def _send_parts(self, report: SiteReport, unsent: str) -> list[SiteReport] | None:
        """Return the whole reports, or None if the sites have to begin again."""
        sender = report.model_dump(include={"site", "replica", "protocol", "leaves"})
        received: dict[str, list[str]] = {}
        heard = ""
        while True:
            text = unsent[: self._allowed]
            unsent = unsent[len(text) :]
            reports = self._attend(ReportPart(**sender, text=text, rest=len(unsent), heard=heard))
            others = [r for r in reports if r.protocol != report.protocol]
            parts = [r for r in _parts_in(reports, report.protocol) if r.heard == heard]
            if len(parts) + len(others) < len(reports):
                return None
            for part in parts:
                received.setdefault(part.replica, []).append(part.text)
            if not any(part.rest for part in parts):
                return others + [whole for part in parts if (whole := _joined(received[part.replica]))]
            heard = short_hash(heard + repr(sorted((part.replica, part.text) for part in parts)))


def _parts_in(reports: Sequence[SiteReport], protocol: int) -> list[ReportPart]:
    return [r for r in reports if isinstance(r, ReportPart) and r.protocol == protocol]


def _joined(texts: Sequence[str]) -> SiteReport | None:
    """Return the report that the parts hold. None if it is invalid; every site then skips it."""
    try:
        return SiteReport.model_validate_json(
            zlib.decompressobj().decompress(b64decode("".join(texts)), LONGEST_REPORT)
        )
    except (ValueError, zlib.error):
        return None
